package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
)

// MaxStaged is the maximum number of snapshots of a group that may await installation. Several can
// accumulate when the leader times out and sends another. The receiver must enforce the limit
// before a transfer starts, because a snapshot that Raft has accepted cannot be discarded.
const MaxStaged = 3

var errNotStaged = errors.New("snapshot data has not been received and staged on disk")

type stagedSnapshot struct {
	token   uint64
	index   uint64
	dropped bool // rejected by Raft; awaiting deletion
	*engine.Staging
}

// Stage takes ownership of a received snapshot and returns the token that identifies it to
// InstallSnapshot and DropSnapshot. After Close, it deletes the snapshot and returns false.
func (m *StateMachine) Stage(s *engine.Staging, index uint64) ([]byte, bool) {
	applied := m.AppliedIndex()
	m.mu.Lock()
	m.mu.token++
	token := m.mu.token
	m.mu.staged = append(m.mu.staged, stagedSnapshot{token: token, index: index, Staging: s})
	closed := m.mu.closed
	drop := m.unstageLocked(func(s stagedSnapshot) bool {
		return closed || s.dropped || s.token != token && s.index <= applied
	})
	m.mu.Unlock()
	_ = abort(drop)
	return binary.LittleEndian.AppendUint64(nil, token), !closed
}

// NumStaged returns the number of snapshots awaiting installation.
func (m *StateMachine) NumStaged() (n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.mu.staged {
		if !s.dropped {
			n++
		}
	}
	return n
}

// unstageLocked removes and returns the staged snapshots that match f.
func (m *StateMachine) unstageLocked(f func(s stagedSnapshot) bool) (out []stagedSnapshot) {
	var keep []stagedSnapshot
	for _, s := range m.mu.staged {
		if f(s) {
			out = append(out, s)
		} else {
			keep = append(keep, s)
		}
	}
	m.mu.staged = keep
	return out
}

// abort deletes the snapshots' files. Files that it fails to delete are removed at the next start.
func abort(staged []stagedSnapshot) error {
	var errs []error
	for _, s := range staged {
		errs = append(errs, s.Abort())
	}
	return errors.Join(errs...)
}

// DropSnapshot implements raft.StateMachine. It must not block, so it only marks the snapshot, and
// SweepStaged deletes it later.
func (m *StateMachine) DropSnapshot(data []byte) {
	token := stagedToken(data)
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range m.mu.staged {
		if m.mu.staged[i].token == token {
			m.mu.staged[i].dropped = true
		}
	}
}

// SweepStaged deletes the snapshots that Raft rejected and releases an expired checkpoint.
func (m *StateMachine) SweepStaged() error {
	m.dropCheckpoint(false)
	m.mu.Lock()
	drop := m.unstageLocked(func(s stagedSnapshot) bool { return s.dropped })
	m.mu.Unlock()
	return abort(drop)
}

// stagedToken decodes a token returned by Stage. It returns 0 if the token is malformed.
func stagedToken(name []byte) uint64 {
	if len(name) != 8 {
		return 0
	}
	return binary.LittleEndian.Uint64(name)
}

// takeStaged removes the named snapshot from those awaiting installation and returns it, or nil if
// it is not among them. It deletes older snapshots, which will never be used because Raft installs
// snapshots in order.
func (m *StateMachine) takeStaged(name []byte) *engine.Staging {
	token := stagedToken(name)
	m.mu.Lock()
	out := m.unstageLocked(func(s stagedSnapshot) bool { return s.token <= token })
	m.mu.Unlock()
	var found *engine.Staging
	if n := len(out); n > 0 && out[n-1].token == token {
		found, out = out[n-1].Staging, out[:n-1]
	}
	_ = abort(out)
	return found
}

// Close deletes all staged snapshots and makes Stage reject new ones.
func (m *StateMachine) Close() error {
	m.dropCheckpoint(true)
	m.mu.Lock()
	staged := m.mu.staged
	m.mu.staged, m.mu.closed = nil, true
	m.mu.Unlock()
	return abort(staged)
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

// InstallSnapshot implements raft.StateMachine. Arena readers see the old state until the new state
// is published atomically. The replica does not serve as leader in the meantime.
func (m *StateMachine) InstallSnapshot(meta *raftpb.SnapshotMetadata, data []byte) (raft.AppliedState, error) {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	chaos.RunLater(m)
	s := m.takeStaged(data)
	if s == nil {
		return raft.AppliedState{}, fmt.Errorf("install snapshot of group %d at index %d: %w",
			m.ID, meta.GetIndex(), errNotStaged)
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
