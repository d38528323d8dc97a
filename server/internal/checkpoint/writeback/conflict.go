package writeback

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// # Conflicts
//
// Other programs can change the origin while a change is queued. Like a direct writer, a change
// normally replaces whatever object it finds. That would be wrong in three cases, which are
// conflicts:
//
//   - The writer relied on the earlier version, through a condition, an append or an edit, and the
//     origin now has another. The delete that ends a rename is dropped instead (task.delete).
//   - The change is stale, which means older than staleAfter, and the origin has an object that the
//     cluster does not know.
//   - The object comes from a later change of this cluster, which a recovery from quorum loss has
//     forgotten.
//
// For example, a cluster loses its connection to the bucket with "latest" still queued. The job is
// requeued on another cluster, and writes a newer "latest". When the first cluster reconnects an
// hour later, its change is stale and finds an unknown object, so it stops instead of undoing the
// job's progress.
//
// The steps are:
//
//  1. While a change is not yet stale, uploader.learn records in the background which object the
//     origin has under its key. No upload waits for that, and the origin's clock is never
//     consulted.
//  2. Before each request, task.attempt passes the origin's current object to
//     observedObject.conflict. The request is conditional on that object. A store that ignores
//     conditions can lose a write that another program makes between the two.
//  3. After a conflict, the task keeps retrying, and later changes wait. A conflict is not stored,
//     so a new leader finds it by itself, and it ends if the other program's change is undone.
//  4. An operator calls Service.Resolve. Overwriting removes the change's condition. Discarding
//     drops the key's changes and lets later ones proceed, even though they may mark a checkpoint
//     as complete that now lacks a file.
//
// Treating every outside change as a conflict would be simpler, but a bucket's lifecycle rules
// would then stop the uploads while saves kept succeeding.

// staleAfter is how long a write or delete can stay queued for upload and still replace an object
// in the origin that this cluster has not seen before. After that, the training job may have moved
// to another cluster and written that object, so replacing it could undo the job's progress.
const staleAfter = 10 * time.Minute

// isStale reports whether a change has been queued for longer than staleAfter. A change dated that
// far in the future is stale as well, since one of the two clocks is wrong.
func isStale(c *kvdv1.Change, now time.Time) bool {
	return now.Sub(time.UnixMilli(c.UnixMs)).Abs() > staleAfter
}

// An observedObject is what the uploader has found in the origin under the key of a queued write or
// delete that it is about to send, together with what the cluster expected to find.
type observedObject struct {
	scope   layout.CacheScope
	change  *kvdv1.Change
	known   *kvdv1.OriginState // what the cluster last knew about the key in the origin, or nil
	current origin.Object      // the object in the origin; its Version is empty if there is none
	// writeID comes from current's metadata. If kvd uploaded the object, it identifies the client's
	// write that produced it.
	writeID string
}

// conflict returns nil if the queued write or delete may replace the object that was found in the
// origin. Otherwise it returns an error that wraps origin.ErrConflict.
func (o observedObject) conflict(now time.Time) error {
	var because string
	switch condition := o.change.Condition; {
	case condition == kvdv1.Change_CONDITION_NONE:
		return nil
	case o.isFromLaterChange():
		return fmt.Errorf("%w, or by a later change that a recovery has lost", origin.ErrConflict)
	case o.isKnown():
		return nil
	case condition == kvdv1.Change_CONDITION_KNOWN:
		because = "this change has a condition"
	case o.current.Version == "":
		return nil
	case condition == kvdv1.Change_CONDITION_KNOWN_OR_GONE:
		because = "this change derives from the earlier version"
	case isStale(o.change, now):
		because = fmt.Sprintf("this change has waited for more than %.0f minutes", staleAfter.Minutes())
	default:
		return nil
	}
	return fmt.Errorf("%w, and %s", &origin.ConflictError{Current: o.current, WriteID: o.writeID}, because)
}

// isKnown reports whether the origin has what the cluster expected.
func (o observedObject) isKnown() bool {
	seen := o.known.GetSeen()
	version, _, own := o.ownWrite()
	switch {
	case o.known == nil && own:
		return true
	case seen == 0:
		return o.current.Version == string(o.known.GetVersion())
	case own && version == seen:
		// The client based its write on the key's value with version seen, and the metadata of the
		// origin's object shows that this cluster uploaded exactly that value. The object is
		// therefore the expected one, although the cluster has since removed its record of that
		// upload.
		return true
	}
	m := o.scope.Manifest(layout.WriteBackName(o.change.Key), o.current.Version, o.current.Size)
	return o.current.Version != "" && m.ID.ObjectVersion() == seen
}

// isOutside reports whether the origin's object was written by a program other than this cluster,
// and is not the version that the client saw before it made the queued change. The uploader logs
// and counts the replacement of such an object.
func (o observedObject) isOutside() bool {
	if _, _, own := o.ownWrite(); own || o.current.Version == "" {
		return false
	}
	// The object's metadata does not name this cluster as its writer, but an origin that is a file
	// system may be unable to store that metadata. The object therefore does not count as another
	// program's if it matches the cluster's record of the key (o.known), provided that the cluster
	// has served the recorded object as the key's value (Index is set) or the client has seen it
	// (Seen is set).
	writtenOrSeen := o.known.GetIndex() != 0 || o.known.GetSeen() != 0
	return !writtenOrSeen || !o.isKnown()
}

// isFromLaterChange reports whether this cluster uploaded the origin's object for a write that is
// newer than o.change. That is possible only if a recovery from quorum loss has restored an older
// upload queue. Both the version and the time of that write must be later, because neither is
// reliable alone: versions are Raft log indexes, which repeat after a recovery, and clocks differ
// between nodes.
func (o observedObject) isFromLaterChange() bool {
	version, unixMs, own := o.ownWrite()
	return own && version > o.change.Version && unixMs > o.change.UnixMs
}

// writeIDFormat is the format of a write ID, which is stored with each uploaded object and names
// the change that wrote it. It joins the result of keyTag with the change's version and time. The
// time distinguishes changes that get the same version before and after a recovery from quorum
// loss.
const writeIDFormat = "%x-%d-%d"

func formatWriteID(scope layout.CacheScope, c *kvdv1.Change) string {
	return fmt.Sprintf(writeIDFormat, keyTag(scope, c.Key), c.Version, c.UnixMs)
}

// ownWrite reports whether this cluster uploaded the origin's object, for this key and namespace.
// If so, it also returns the version and time of the write that was uploaded.
func (o observedObject) ownWrite() (version uint64, unixMs int64, own bool) {
	var tag []byte
	_, err := fmt.Sscanf(o.writeID, writeIDFormat, &tag, &version, &unixMs)
	return version, unixMs, err == nil && bytes.Equal(tag, keyTag(o.scope, o.change.Key))
}

// keyTag returns a tag that is unique to a key, its namespace and the cluster. It is a hash, so
// that the origin does not learn the cluster's secret seed.
func keyTag(scope layout.CacheScope, key []byte) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %d %s", scope.Seed, scope.Namespace, layout.WriteBackName(key)))
	return sum[:16]
}
