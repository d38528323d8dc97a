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

// staleAfter is how long a change can wait and still replace any object. After that, its job may have
// continued elsewhere and written newer ones.
const staleAfter = 10 * time.Minute

// isStale reports whether a change has waited too long. A time far in the future counts as well, since
// one of the two clocks is wrong.
func isStale(c *kvdv1.Change, now time.Time) bool {
	return now.Sub(time.UnixMilli(c.UnixMs)).Abs() > staleAfter
}

// A finding is what the origin has under a key whose change is about to be sent.
type observedObject struct {
	scope   layout.CacheScope
	change  *kvdv1.Change
	known   *kvdv1.OriginState // nil if the cluster knows of no object
	current origin.Object      // its Version is empty if there is none
	writeID string             // of current
}

// conflict returns an error that wraps origin.ErrConflict unless the change may replace what was found.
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
	case condition == kvdv1.Change_CONDITION_KNOWN_OR_GONE && o.change.Delete:
		because = "this delete follows a rename or copy of the earlier version, which was discarded"
	case condition == kvdv1.Change_CONDITION_KNOWN_OR_GONE:
		because = "this change appends to the earlier version"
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
	case own && version == seen: // the key's record was pruned after the writer had read it
		return true
	}
	m := o.scope.Manifest(layout.WrittenName(o.change.Key), o.current.Version, o.current.Size)
	return o.current.Version != "" && m.ID.ObjectVersion() == seen
}

// isOutside reports whether the origin has another program's object that the writer has not looked up.
func (o observedObject) isOutside() bool {
	if _, _, own := o.ownWrite(); own || o.current.Version == "" {
		return false
	}
	// A file system may have no place for a write's ID. A touch or a discard gives the object an index too.
	writtenOrSeen := o.known.GetIndex() != 0 || o.known.GetSeen() != 0
	return !writtenOrSeen || !o.isKnown()
}

// isFromLaterChange reports whether this cluster has already uploaded a newer value, which it can only
// have forgotten in a recovery. Log indexes repeat after one, and clocks differ, so both must agree.
func (o observedObject) isFromLaterChange() bool {
	version, unixMs, own := o.ownWrite()
	return own && version > o.change.Version && unixMs > o.change.UnixMs
}

// writeIDFormat joins a key's tag and a change's version and time. The time tells apart changes that get
// the same version before and after a recovery from quorum loss.
const writeIDFormat = "%x-%d-%d"

func formatWriteID(scope layout.CacheScope, c *kvdv1.Change) string {
	return fmt.Sprintf(writeIDFormat, keyTag(scope, c.Key), c.Version, c.UnixMs)
}

// ownWrite reports whether the object comes from a change of this key in this namespace, and from which.
func (o observedObject) ownWrite() (version uint64, unixMs int64, own bool) {
	var tag []byte
	_, err := fmt.Sscanf(o.writeID, writeIDFormat, &tag, &version, &unixMs)
	return version, unixMs, err == nil && bytes.Equal(tag, keyTag(o.scope, o.change.Key))
}

// keyTag identifies a written key, its namespace and the cluster. Hashing keeps the seed secret.
func keyTag(scope layout.CacheScope, key []byte) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %d %s", scope.Seed, scope.Namespace, layout.WrittenName(key)))
	return sum[:16]
}
