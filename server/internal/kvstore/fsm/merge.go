package fsm

import (
	"bytes"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/engine"
)

// Logs, and the merging of changes
//
// Jobs append to log files and rewrite status files every few seconds. Each commit of such a file
// queues a change for the origin (see writeback.go), and the origin can only replace whole objects.
// Uploading every version would put minutes of logs ahead of a checkpoint, and during an outage of
// the origin the queue would grow without bound. Three mechanisms prevent that.
//
// First, the client marks the put of an appended file as a log. Package writeback defers the upload
// of a log, and puts of other keys do not wait for it. Deletes and flushes do wait. A change that
// is not a log is called ordered. ("Log" here never means the Raft log.)
//
// Second, successive puts of a key are merged. The earlier change takes the value of the later one,
// which leaves the queue. The earlier change keeps its position, so that a flush which waits for it
// still does. It also keeps its condition, because that describes the object that the origin has
// now.
//
// Third, versions of a log that cannot be merged share their bytes. Large versions share chunks. An
// inline version is not stored at all if the next version begins with it: its change is marked
// IsPrefix, and Queue.Data cuts it from the later value.
//
// # Steps
//
//  1. When a key that has queued changes is written, enqueueAfter merges the new change into the
//     key's last one if canMerge allows it. Otherwise it adds the change to the key's list.
//  2. Just before the uploader reads the value of a key's first change, it commits a step that
//     freezes the change. Shard.freeze first merges the later changes that have become mergeable,
//     because the changes between them have left the queue. A small value that was put on the
//     condition of absence is frozen from the start.
//  3. Nothing is merged into a frozen change. The key's next write starts a new change, so a file
//     that is rewritten without pause is still uploaded.
//
// # Example
//
// While the uploader is still busy with earlier changes, a job writes status (version 1), status
// (2), model, and status (3). Version 2 is merged into the change of version 1. Version 3 is not,
// because the origin would then get a status that announces the model before it gets the model. If
// the job had written only logs between versions 2 and 3, they would be merged.
//
// # Rules
//
//   - Two changes are merged only if their writers have declared the same directory, and all
//     changes between them in overlapping directories (order.go) are logs. The origin then skips a
//     state of the key, but sees no ordered changes out of order.
//   - A frozen change keeps its value, because the origin may already have a part of it.
//   - Deletes are not merged, and a put that copies another key is not merged into an earlier
//     change. Each must wait for other changes, which may lie between the two.
//   - A change with a stub keeps its value, because the stubs of other keys may depend on the
//     object that it will create (see servercopy.go).
//   - A log and an ordered change are not merged, because the result would have to be both deferred
//     and waited for.
//
// Because puts do not wait for logs, a completion marker in the origin does not imply that earlier
// logs are there too.
//
// # Rejected alternative
//
// The uploader could skip superseded versions by itself, and leave the state machine simple. But
// the queue would keep every version until the uploader reached it, so an outage of the origin
// would use up the namespace's dirty limit and block the job's writes.

// enqueueAfter queues c when its key already has changes, of which last is the newest. If the
// origin need not see last's value, c is merged into last. Otherwise c is queued after last, and
// last's value is preserved for its upload, because the key is about to be overwritten. data is the
// key's new value.
func (s *Shard) enqueueAfter(b *engine.Batch, namespace uint32, last, c *kvdv1.Change, data []byte) error {
	old, _, err := b.Get(namespace, c.Key)
	if err != nil {
		return err
	}
	// The key normally still holds the value of its newest change, last. The exception is a value
	// that was lost when the shard was recovered from a loss of quorum.
	hasLast := old.Version == last.Version
	extends := hasLast && c.Log && isInline(c) && isInline(last) && bytes.HasPrefix(data, old.Data)
	// An earlier change of a log (Change.Log) may store no bytes of its own, and upload a prefix of
	// last's inline value instead. Merging c into last replaces that value. For a log, merge only
	// if the new value begins with the old one, because otherwise the earlier change would upload
	// the wrong bytes.
	if s.canMerge(namespace, last, c) && (extends || !last.Log || !isInline(last)) {
		return s.merge(b, namespace, last, c)
	}
	last.Next = c.Index
	last.IsPrefix = extends
	if hasLast && !last.Delete && !extends {
		if err := b.PutAux(auxSuperseded, changeKey(namespace, last.Version), old.Data); err != nil {
			return err
		}
	}
	return errors.Join(
		s.saveChange(b, namespace, c),
		s.saveChange(b, namespace, last),
		updateKeyChanges(b, c.Key, func(ends *kvdv1.KeyChanges) { ends.Last = c.Index }),
	)
}

func isInline(c *kvdv1.Change) bool { return !c.Delete && len(c.ValueId) == 0 && len(c.Stub) == 0 }

// freeze fixes the value that c, a key's oldest change, will send to the origin. It first merges as
// many of the key's later changes into c as it can, so that the origin gets the newest value
// possible.
func (s *Shard) freeze(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	for c.Next != 0 {
		next, err := loadChange(b, auxChange, namespace, c.Next)
		if err != nil {
			return err
		}
		if next == nil {
			// The key's next change was lost when the shard was recovered from a loss of quorum, so
			// there is nothing more to merge.
			break
		}
		if !s.canMerge(namespace, c, next) {
			break
		}
		if err := errors.Join(s.merge(b, namespace, c, next), s.deleteChange(b, namespace, next)); err != nil {
			return err
		}
	}
	c.Frozen = true
	return s.saveChange(b, namespace, c)
}

// canMerge reports whether c can upload the value of next, the following change of the same key, in
// place of its own. That moves next ahead of the changes of other keys that are queued between the
// two. It is allowed only if all of those are to logs, whose upload order is not guaranteed.
func (s *Shard) canMerge(namespace uint32, c, next *kvdv1.Change) bool {
	// Merging moves next forward to c's position in the upload queue. A delete, or a copy from
	// another key, cannot move, because it may have to wait for writes that are queued in between.
	// c cannot take another value if its upload may have begun (Frozen), or if it is a server-side
	// copy (Stub), because later copies may need the object that it creates.
	if c.Frozen || len(c.Stub) > 0 || c.Delete || next.Delete || len(next.SourceKey) > 0 || c.Log != next.Log {
		return false
	}
	if !bytes.Equal(c.Directory, next.Directory) {
		return false
	}
	separated := s.Queue(namespace).hasOrderedBetween(string(c.Directory), c.Index, next.Index)
	return !separated || chaos.Broken(chaos.MergedAcross)
}

// FollowsDirectly reports whether next, the following change of c's key, is the next ordered change of c's
// directory. The origin may then skip the state that c gives the key, as it does after a merge.
func (q Queue) FollowsDirectly(c, next *kvdv1.Change) bool {
	if next.Log || !bytes.Equal(c.Directory, next.Directory) {
		return false
	}
	return !q.hasOrderedBetween(string(c.Directory), c.Index, next.Index)
}

// merge makes c upload the value of next, the following change of the same key, and saves c. If
// next is already stored in the upload queue, the caller must delete it.
func (s *Shard) merge(b *engine.Batch, namespace uint32, c, next *kvdv1.Change) error {
	if err := s.releaseData(b, namespace, c); err != nil {
		return err
	}
	c.Version = next.Version
	c.Generation = next.Generation
	c.Size = next.Size
	c.Attributes = next.Attributes
	c.ValueId = next.ValueId
	c.Chunks = next.Chunks
	c.BaseBytes = min(c.BaseBytes, next.BaseBytes)
	c.IsPrefix = next.IsPrefix
	c.SourceKey = nil
	c.SourceIndex = 0
	c.Opened = 0
	c.After = max(c.After, min(next.After, c.Index-1))
	c.Next = next.Next
	if c.Next == 0 {
		if err := updateKeyChanges(b, c.Key, func(ends *kvdv1.KeyChanges) { ends.Last = c.Index }); err != nil {
			return err
		}
	}
	return s.saveChange(b, namespace, c)
}
