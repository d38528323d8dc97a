package writeback

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Conflicts
//
// Other programs can change the origin while a change is queued. Like a direct writer, a change
// normally replaces whatever object it finds. That would be wrong in four cases, which are
// conflicts:
//
//   - The writer relied on the earlier version, through a condition, an append or an edit, and the
//     origin now has another. As an exception, if the change is the delete of a renamed file's old
//     name, it is dropped without a conflict (task.delete).
//   - The change is stale, which means older than staleAfter, and the origin has an object that the
//     cluster does not know.
//   - The object comes from a later change. A recovery from quorum loss can restore a queue from
//     before that change, and even from before a successor cluster made it.
//   - The object is another kvd writer's, and is not known to precede the change (precedence.go).
//
// For example, a cluster loses its connection to the bucket with "latest" still queued. The job is
// requeued on another cluster, and writes a newer "latest". When the first cluster reconnects an
// hour later, its change is stale and finds an unknown object, so it stops instead of undoing the
// job's progress.
//
// The steps are:
//
//  1. While a change is not yet stale, uploader.learn records in the background which object the
//     origin has under its key. No upload waits for that.
//  2. Before each request, task.attempt passes the origin's current object to
//     observedObject.conflict. The request is conditional on that object. A store that ignores
//     conditions can lose a write that another program makes between the inspection and the
//     request.
//  3. After a conflict, the task keeps retrying, and later changes wait. A conflict is not stored,
//     so a new leader finds it by itself, and it ends if the other program's change is undone.
//  4. An operator calls Service.Resolve. Overwriting removes the change's condition. Discarding
//     drops the key's changes and lets later ones proceed, even though they may mark a checkpoint
//     as complete that now lacks a file.
//
// Treating every outside change as a conflict would be simpler, but a bucket's lifecycle rules
// would then stop the uploads while saves kept succeeding.
//
// # Outdated changes
//
// "kvd recover" can bring back a queue after another cluster has held the lease on uploading, and
// so may have changed the origin. The changes in that queue are called outdated, whatever their
// age. Inspecting the key of such a change cannot show whether it is still safe to upload. For
// example, the queue has only the marker of step 1, and the other cluster has deleted that step's
// files as incomplete. The marker's key is absent as expected, yet it must not be uploaded.
//
// Each outdated change is therefore a conflict, unless the origin already has its result. An
// operator either overwrites it, or rolls the namespace back as after a loss (loss.go).

var errOutdated = errors.New("kvd recover has brought this change back after another cluster used the origin")

// isOutdated reports whether a change is outdated, and no operator has allowed its upload.
// minGeneration is the result of Cluster.MinUploadGeneration.
func isOutdated(c *kvdv1.Change, minGeneration uint64) bool {
	return c.Generation < minGeneration && c.Condition != kvdv1.Change_CONDITION_NONE
}

// staleAfter is how long a change can stay queued for upload and still replace an object in the
// origin that this cluster has not seen before. After that, the training job may have moved to
// another cluster and written that object, so replacing it could undo the job's progress.
const staleAfter = 10 * time.Minute

// isStale reports whether a change has been queued for longer than staleAfter. A change dated that
// far in the future is stale as well, since one of the two clocks is wrong.
func isStale(c *kvdv1.Change, now time.Time) bool {
	return now.Sub(time.UnixMilli(c.UnixMs)).Abs() > staleAfter
}

// An observedObject is what the uploader has found in the origin under the key of a change that it
// is about to send, together with what the cluster expected to find.
type observedObject struct {
	scope   layout.CacheScope
	change  *kvdv1.Change
	known   *kvdv1.OriginState // what the cluster last knew about the key in the origin, or nil
	current origin.Object      // the object in the origin; its Version is empty if there is none
	// writeID comes from current's metadata. If kvd uploaded the object, it identifies the client's
	// write that produced it.
	writeID string
}

// conflict returns nil if the change may replace the object that was found in the origin. Otherwise
// it returns an error that wraps origin.ErrConflict.
func (o observedObject) conflict(now time.Time) error {
	var because string
	switch condition := o.change.Condition; {
	case condition == kvdv1.Change_CONDITION_NONE:
		return nil
	case o.isFromLaterChange():
		return fmt.Errorf("%w, or by a later change that this cluster does not know of", origin.ErrConflict)
	case o.isKnown():
		return nil
	case condition == kvdv1.Change_CONDITION_KNOWN && o.change.Delete:
		because = "this delete has a condition (if the new object is a completion marker that you need, first copy " +
			"its checkpoint within the origin, because deletes of its files may be waiting for this one)"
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
	write, related := o.relatedWrite()
	switch {
	case o.known == nil && related:
		// This cluster or a related one has uploaded the object. The method conflict has already
		// checked that the object is not from a later change, so it is safe to replace.
		return true
	case seen == 0:
		return o.current.Version == string(o.known.GetVersion())
	case related && write.Generation == o.change.Generation && write.Version == seen:
		// The client based its write on the key's value with version seen, and the metadata of the
		// origin's object shows that this cluster uploaded exactly that value. The object is
		// therefore the expected one, although the cluster has since removed its record of that
		// upload.
		return true
	}
	m := o.scope.Manifest(layout.WriteBackName(o.change.Key), o.current.Version, o.current.Size)
	return o.current.Version != "" && m.ObjectVersion() == seen
}

// isOutside reports whether the origin's object was written by a program other than this cluster
// and its predecessors, and is not the version that the client saw before it made the queued
// change. The uploader logs and counts the replacement of such an object.
func (o observedObject) isOutside() bool {
	if _, related := o.relatedWrite(); related || o.current.Version == "" {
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

// isFromLaterChange reports whether the origin's object was uploaded for a write that is newer than
// o.change. Versions are Raft log indexes, which start over in a successor and repeat after a
// recovery, so they order only the writes of one generation.
func (o observedObject) isFromLaterChange() bool {
	write, related := o.relatedWrite()
	order := cmp.Or(cmp.Compare(write.Generation, o.change.Generation), cmp.Compare(write.Version, o.change.Version))
	return related && order > 0
}

// writeIDOf returns the ID of a change's write.
func writeIDOf(scope layout.CacheScope, c *kvdv1.Change) origin.ClusterWriteID {
	return origin.ClusterWriteID{
		Tag:        keyTag(scope, c.Key),
		Generation: c.Generation,
		Version:    c.Version,
		UnixMs:     c.UnixMs,
	}
}

// relatedWrite reports whether this cluster, a predecessor or a successor uploaded the origin's
// object, for this key and namespace. If so, it also returns the ID of that write.
func (o observedObject) relatedWrite() (write origin.ClusterWriteID, related bool) {
	id, ok := origin.ParseClusterWriteID(o.writeID)
	return id, ok && bytes.Equal(id.Tag, keyTag(o.scope, o.change.Key))
}

// keyTag returns a tag that is unique to a key, its namespace and the clusters that descend from
// one another. It begins with their clusterTag.
func keyTag(scope layout.CacheScope, key []byte) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %d %s", scope.Seed, scope.Namespace, layout.WriteBackName(key)))
	return append(clusterTag(scope), sum[:8]...)
}

// clusterTag returns a tag that is unique to the clusters that descend from one another. It is a
// hash, so that the origin does not learn their secret seed.
func clusterTag(scope layout.CacheScope) []byte {
	sum := sha256.Sum256(fmt.Append(nil, scope.Seed))
	return sum[:8]
}
