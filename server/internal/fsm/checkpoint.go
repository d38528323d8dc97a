package fsm

import (
	"time"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// checkpointTTL limits how long a checkpoint holds memory and disk space if TakeCheckpoint is never
// called.
const checkpointTTL = 30 * time.Second

// A checkpoint is a snapshot of a group's state at a PrepareHashOp log entry. It lets replicas be
// compared at the same index.
type checkpoint struct {
	*engine.Snapshot
	expires time.Time
}

// checkpointLocked commits b, which holds the writes of the log entries before e, and keeps a
// snapshot of the resulting state for TakeCheckpoint.
func (m *StateMachine) checkpointLocked(b *engine.Batch, e raft.Entry) error {
	meta := m.meta
	meta.Applied, meta.AppliedTerm = e.Index, e.Term
	if err := m.commitLocked(b, meta); err != nil {
		return err
	}
	s, err := m.Store.OpenSnapshot()
	if err != nil {
		return err
	}
	m.dropCheckpoint(true)
	m.checkpoint.Store(&checkpoint{s, time.Now().Add(checkpointTTL)})
	return nil
}

// TakeCheckpoint returns the state as of the PrepareHashOp at the given log index, which must have
// been applied. The caller must close it. It returns nil if the checkpoint was already returned,
// was replaced by a newer one or has expired, or if the replica skipped the entry by installing a
// snapshot.
func (m *StateMachine) TakeCheckpoint(index uint64) *engine.Snapshot {
	// Wait for a running Apply, which advances the applied index before it stores the checkpoint.
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	if c := m.checkpoint.Load(); c != nil && c.Meta().Applied == index && m.checkpoint.CompareAndSwap(c, nil) {
		return c.Snapshot
	}
	return nil
}

// dropCheckpoint releases the checkpoint if it has expired or if the force parameter is true.
func (m *StateMachine) dropCheckpoint(force bool) {
	if c := m.checkpoint.Load(); c != nil && (force || time.Now().After(c.expires)) && m.checkpoint.CompareAndSwap(c, nil) {
		_ = c.Close() // nothing was read, so there is no error to report
	}
}
