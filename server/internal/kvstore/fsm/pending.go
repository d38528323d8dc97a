package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// MaxPending is the maximum number of snapshots of a group that may await installation. Several can
// accumulate when the leader times out and sends another. The receiver must enforce the limit
// before a transfer starts, because a snapshot that Raft has accepted cannot be discarded.
const MaxPending = 3

var errNotPending = errors.New("snapshot data has not been received")

type pendingSnapshot struct {
	token   uint64
	index   uint64
	dropped bool // rejected by Raft; awaiting deletion
	*engine.Incoming
}

// AddPending takes ownership of a received snapshot and returns the token that identifies it to
// InstallSnapshot and DropSnapshot. After Close, it deletes the snapshot and returns false.
func (m *StateMachine) AddPending(s *engine.Incoming, index uint64) ([]byte, bool) {
	applied := m.AppliedIndex()
	m.mu.Lock()
	m.mu.token++
	token := m.mu.token
	m.mu.pending = append(m.mu.pending, pendingSnapshot{token: token, index: index, Incoming: s})
	closed := m.mu.closed
	drop := m.removePendingLocked(func(s pendingSnapshot) bool {
		return closed || s.dropped || (s.token != token && s.index <= applied)
	})
	m.mu.Unlock()
	_ = abort(drop)
	return binary.LittleEndian.AppendUint64(nil, token), !closed
}

// NumPending returns the number of received Raft snapshots that await installation.
func (m *StateMachine) NumPending() (n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.mu.pending {
		if !s.dropped {
			n++
		}
	}
	return n
}

// removePendingLocked removes and returns the pending snapshots that match f.
func (m *StateMachine) removePendingLocked(f func(s pendingSnapshot) bool) (out []pendingSnapshot) {
	var keep []pendingSnapshot
	for _, s := range m.mu.pending {
		if f(s) {
			out = append(out, s)
		} else {
			keep = append(keep, s)
		}
	}
	m.mu.pending = keep
	return out
}

// abort deletes the snapshots' files. Files that it fails to delete are removed at the next start.
func abort(pending []pendingSnapshot) error {
	var errs []error
	for _, s := range pending {
		errs = append(errs, s.Abort())
	}
	return errors.Join(errs...)
}

// DropSnapshot implements raft.StateMachine. It discards a received Raft snapshot that will not be
// installed. Because it must not block, it only flags the snapshot for SweepPending to delete.
func (m *StateMachine) DropSnapshot(data []byte) {
	token := pendingToken(data)
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range m.mu.pending {
		if m.mu.pending[i].token == token {
			m.mu.pending[i].dropped = true
		}
	}
}

// SweepPending deletes the received snapshots that Raft rejected. It also closes the snapshot that
// was kept for comparing replicas, if that has expired.
func (m *StateMachine) SweepPending() error {
	m.dropPrepared(false)
	m.mu.Lock()
	drop := m.removePendingLocked(func(s pendingSnapshot) bool { return s.dropped })
	m.mu.Unlock()
	return abort(drop)
}

// pendingToken decodes a token returned by AddPending. It returns 0 if the token is malformed.
func pendingToken(name []byte) uint64 {
	if len(name) != 8 {
		return 0
	}
	return binary.LittleEndian.Uint64(name)
}

// takePending removes the named snapshot from those awaiting installation and returns it, or nil if
// it is not among them. It deletes older snapshots, which will never be used because Raft installs
// snapshots in order.
func (m *StateMachine) takePending(name []byte) *engine.Incoming {
	token := pendingToken(name)
	m.mu.Lock()
	out := m.removePendingLocked(func(s pendingSnapshot) bool { return s.token <= token })
	m.mu.Unlock()
	var found *engine.Incoming
	if n := len(out); n > 0 && out[n-1].token == token {
		found, out = out[n-1].Incoming, out[:n-1]
	}
	_ = abort(out)
	return found
}

// Close deletes all pending snapshots and makes AddPending reject new ones.
func (m *StateMachine) Close() error {
	m.dropPrepared(true)
	m.mu.Lock()
	pending := m.mu.pending
	m.mu.pending, m.mu.closed = nil, true
	m.mu.Unlock()
	return abort(pending)
}

// Closed reports whether Close has been called.
func (m *StateMachine) Closed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.closed
}

// ValidateItem returns engine.ErrCorrupt if a raw snapshot item from a peer is invalid, so that
// loading it later would fail.
func (m *StateMachine) ValidateItem(key, value []byte) error {
	if it, ok := engine.DecodeItem(key, value); ok {
		return m.applier.Validate(it)
	}
	return nil
}

// InstallSnapshot implements raft.StateMachine. Clients that read this node's memory see the old
// keys until the snapshot's keys replace them atomically. The replica does not serve as leader in
// the meantime.
func (m *StateMachine) InstallSnapshot(meta *raftpb.SnapshotMetadata, data []byte) (raft.AppliedState, error) {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	chaos.RunLater(m)
	s := m.takePending(data)
	if s == nil {
		return raft.AppliedState{}, fmt.Errorf("install snapshot of group %d at index %d: %w",
			m.ID, meta.GetIndex(), errNotPending)
	}
	m.maxVisible.Store(max(m.maxVisible.Load(), meta.GetIndex()))
	got, err := s.Install()
	if err != nil {
		return raft.AppliedState{}, errors.Join(fmt.Errorf("install snapshot of group %d: %w", m.ID, err), s.Abort())
	}
	if got.Applied != meta.GetIndex() || got.AppliedTerm != meta.GetTerm() {
		return raft.AppliedState{}, fmt.Errorf("%w: snapshot of group %d has index %d and term %d, want %d and %d",
			engine.ErrCorrupt, m.ID, got.Applied, got.AppliedTerm, meta.GetIndex(), meta.GetTerm())
	}
	return m.reloadLocked()
}
