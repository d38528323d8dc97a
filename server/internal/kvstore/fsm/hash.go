package fsm

import (
	"time"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// preparedTTL limits how long a snapshot that was taken for comparing replicas holds memory and
// disk space if TakePrepared is never called.
const preparedTTL = 30 * time.Second

// A preparedState is a snapshot of a group's state at a PrepareHashOp log entry. It lets replicas
// be compared at the same index.
type preparedState struct {
	*engine.Snapshot
	expires time.Time
}

// prepareHashLocked commits b, which holds the writes of the log entries before e, and keeps a
// snapshot of the resulting state for TakePrepared.
func (m *StateMachine) prepareHashLocked(b *engine.Batch, e raft.Entry) error {
	meta := m.meta
	meta.Applied, meta.AppliedTerm = e.Index, e.Term
	if err := m.commitLocked(b, meta); err != nil {
		return err
	}
	s, err := m.Store.OpenSnapshot()
	if err != nil {
		return err
	}
	m.dropPrepared(true)
	m.prepared.Store(&preparedState{s, time.Now().Add(preparedTTL)})
	return nil
}

// TakePrepared returns the state as of the PrepareHashOp at the given log index, which must have
// been applied. The caller must close it. It returns nil if the prepared state was already
// returned, was replaced by a newer one or has expired, or if the replica skipped the entry by
// installing a snapshot.
func (m *StateMachine) TakePrepared(index uint64) *engine.Snapshot {
	// Apply advances the applied index before it stores the snapshot in m.prepared. Take the lock
	// to wait for Apply to finish, or a caller that has just seen the index could find no snapshot.
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	if c := m.prepared.Load(); c != nil && c.Meta().Applied == index && m.prepared.CompareAndSwap(c, nil) {
		return c.Snapshot
	}
	return nil
}

// dropPrepared closes the snapshot that was kept for comparing replicas, if it has expired or if
// force is true.
func (m *StateMachine) dropPrepared(force bool) {
	if c := m.prepared.Load(); c != nil && (force || time.Now().After(c.expires)) && m.prepared.CompareAndSwap(c, nil) {
		_ = c.Close() // nothing was read, so there is no error to report
	}
}
