package fsm

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Rollback
//
// A rollback discards acknowledged changes, so no client that was open before it may make another
// change: it could be the completion marker of discarded files. The entry that discards the changes
// also stores its own index. Each put or delete of a write-back key carries the index of the latest
// rollback that its client knows of, and has no effect unless the two are equal. A change that was
// already on its way is thus refused as well. server/internal/state/timeline.go has the overview.

// auxRollback is the kind of the auxiliary record that maps a layout.WatermarkKey to a Timeline, of
// which only LastRollback is set.
const auxRollback = 'B'

func loadLastRollback(r stateReader, namespace uint32) (uint64, error) {
	timeline := &kvdv1.Timeline{}
	err := loadRecord(r, auxRollback, layout.WatermarkKey(namespace), timeline)
	return timeline.GetLastRollback(), err
}

// LastRollback returns the log index of the namespace's latest rollback, or zero.
func (q Queue) LastRollback() (uint64, error) { return loadLastRollback(q.shard.Store, q.namespace) }

// rollBack discards all queued changes of op's namespace and fences its clients. It does nothing if
// a queued change has a log index below from. An empty queue does not prevent it, because earlier
// steps of the entry discard the changes whose uploads had begun.
func (s *Shard) rollBack(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp, from uint64) error {
	var older bool
	err := scanChanges(b, auxChange, op.GetNamespaceId(), 0, func(oldest *kvdv1.Change) bool {
		older = oldest.Index < from
		return false
	})
	if err != nil || older {
		return err
	}
	if err := s.discardAll(b, index, op); err != nil {
		return err
	}
	return putRecord(b, auxRollback, layout.WatermarkKey(op.GetNamespaceId()), &kvdv1.Timeline{LastRollback: index})
}

// discardAll discards all queued changes of op's namespace. One log entry discards them all, so
// that a crash cannot leave some of them to be uploaded.
func (s *Shard) discardAll(b *engine.Batch, index uint64, op *kvdv1.WriteBackOp) error {
	var queued []uint64
	err := scanChanges(b, auxChange, op.GetNamespaceId(), 0, func(c *kvdv1.Change) bool {
		queued = append(queued, c.Index)
		return true
	})
	if err != nil {
		return err
	}
	for _, change := range queued {
		discard := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_DISCARD, Index: change}
		if err := s.applyStep(b, index, op, discard); err != nil {
			return err
		}
	}
	return nil
}

// timelineWrite is a put or delete that says which rollback its client knows of.
type timelineWrite interface {
	lockedWrite
	GetKey() []byte
	GetLastRollback() uint64
}

// unlessRefused calls write and returns its result, unless op's namespace has been rolled back
// since its client was opened, or the client may have lost its file locks.
func unlessRefused(b *engine.Batch, op timelineWrite, write func() (WriteResult, error)) (WriteResult, error) {
	if layout.IsWriteBackKey(op.GetKey()) {
		lastRollback, err := loadLastRollback(b, op.GetNamespaceId())
		if err != nil {
			return WriteResult{}, err
		}
		if op.GetLastRollback() != lastRollback {
			return WriteResult{Outcome: kvdv1.WriteOutcome_WRITE_OUTCOME_ROLLED_BACK}, nil
		}
	}
	return unlessFenced(b, op, write)
}
