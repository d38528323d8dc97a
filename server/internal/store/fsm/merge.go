package fsm

import (
	"bytes"
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/storage/engine"
)

// Merging gives a change the value of its key's next change, which leaves the queue. The earlier change
// keeps its position, so a flush that waits for it still does, and its condition, because it is the one
// that meets what the origin has. The origin then skips a state, but sees none out of order.

// follow queues c, whose key is about to store data, after last, that key's last queued change.
func (s *Shard) enqueueAfter(b *engine.Batch, namespace uint32, last, c *kvdv1.Change, data []byte) error {
	old, _, err := b.Get(namespace, c.Key)
	if err != nil {
		return err
	}
	hasLast := old.Version == last.Version // unless a recovery has lost that value
	extends := hasLast && c.Log && isInline(c) && isInline(last) && bytes.HasPrefix(data, old.Data)
	merge, err := canMerge(b, namespace, last, c)
	if err != nil {
		return err
	}
	// The change before an inline log may rely on being its prefix.
	if merge && (extends || !last.Log || !isInline(last)) {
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

// seal fixes the value of a key's first change. Before that, it merges the changes that were kept apart
// from it only by others that have left the queue since.
func (s *Shard) freeze(b *engine.Batch, namespace uint32, c *kvdv1.Change) error {
	for c.Next != 0 {
		next, err := loadChange(b, auxChange, namespace, c.Next)
		if err != nil {
			return err
		}
		if next == nil { // a recovery has lost it
			break
		}
		merge, err := canMerge(b, namespace, c, next)
		if err != nil {
			return err
		}
		if !merge {
			break
		}
		if err := errors.Join(s.merge(b, namespace, c, next), s.deleteChange(b, namespace, next)); err != nil {
			return err
		}
	}
	c.Sealed = true
	return s.saveChange(b, namespace, c)
}

// canMerge reports whether c can take the value of next, its key's next change.
func canMerge(b *engine.Batch, namespace uint32, c, next *kvdv1.Change) (bool, error) {
	// A delete or a copy waits for changes that may lie between the two. Other keys can rely on a stub.
	if c.Sealed || len(c.Stub) > 0 || c.Delete || next.Delete || len(next.SourceKey) > 0 || c.Log != next.Log {
		return false, nil
	}
	adjacent := true
	err := scanChanges(b, auxChange, namespace, c.Index+1, func(other *kvdv1.Change) bool {
		if other.Index >= next.Index {
			return false
		}
		adjacent = other.Log
		return adjacent
	})
	return adjacent || chaos.Broken(chaos.MergedAcross), err
}

// merge gives c the value of next, and saves it. The caller must delete next if it has been saved.
func (s *Shard) merge(b *engine.Batch, namespace uint32, c, next *kvdv1.Change) error {
	if err := s.releaseData(b, namespace, c); err != nil {
		return err
	}
	c.Version = next.Version
	c.Size = next.Size
	c.Attributes = next.Attributes
	c.ValueId = next.ValueId
	c.Chunks = next.Chunks
	c.IsPrefix = next.IsPrefix
	c.SourceKey = nil
	c.SourceIndex = 0
	c.After = max(c.After, min(next.After, c.Index-1))
	c.Next = next.Next
	if c.Next == 0 {
		if err := updateKeyChanges(b, c.Key, func(ends *kvdv1.KeyChanges) { ends.Last = c.Index }); err != nil {
			return err
		}
	}
	return s.saveChange(b, namespace, c)
}
