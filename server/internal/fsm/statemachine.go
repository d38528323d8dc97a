package fsm

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// StateMachine is what the state machines of all groups share: where the group's durable
// state lies, up to which index it is applied, and the snapshot that was received
// last. What a group's entries mean is the content's business.
type StateMachine struct {
	ID      uint64
	Store   *engine.Group
	applier Applier
	// Record is the group's control record; nil for group 0, which nobody reads
	// one-sidedly.
	Record *arena.Record
	// onChange is told that who leads, or the configuration, is about to change; nil:
	// nobody wants to know. It must not block.
	onChange func()

	// applyMu serializes everything that changes the state: applying, installing a
	// snapshot, taking a value back into memory.
	applyMu sync.Mutex
	meta    engine.Meta // guarded by applyMu

	applied atomic.Uint64 // what readers of the engine see at least
	// maxVisible is what they may see at most: it is raised before the engine shows more.
	// Invariant: applied <= revealed.
	maxVisible atomic.Uint64

	mu struct {
		sync.Mutex
		waiters map[chan struct{}]uint64 // closed when applied reaches the index
		token   uint64
		staged  []stagedSnapshot // received, not yet installed; oldest first
		closed  bool
	}
}

// Applier is what the entries of a group mean.
type Applier interface {
	// Load builds what is kept outside of the engine, from the engine.
	Load(meta engine.Meta) error
	// Validate refuses, by ErrCorrupt, an item of a received snapshot that load could not
	// take.
	Validate(it engine.Item) error
	// ApplyCommand shows the command to one-sided readers at once and adds it to the batch.
	ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (result any, err error)
}

// entryFormat is the newest command format that this version can apply.
const entryFormat = 0

// New returns the state machine of group id. Raft calls Open to load its state from store.
func New(id uint64, store *engine.Group, applier Applier) *StateMachine {
	m := &StateMachine{ID: id, Store: store, applier: applier}
	m.mu.waiters = map[chan struct{}]uint64{}
	return m
}

// Pause blocks all state changes until resume is called. Tests use it to simulate a slow replica.
func (m *StateMachine) Pause() (resume func()) {
	m.applyMu.Lock()
	return sync.OnceFunc(m.applyMu.Unlock)
}

var _ raft.StateMachine = (*StateMachine)(nil)

// Open implements raft.StateMachine.
func (m *StateMachine) Open() (raft.AppliedState, error) {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	return m.reloadLocked()
}

// reloadLocked takes the state from the engine and shows it.
func (m *StateMachine) reloadLocked() (raft.AppliedState, error) {
	meta, err := m.Store.Meta()
	if err != nil {
		return raft.AppliedState{}, fmt.Errorf("server: group %d: %w", m.ID, err)
	}
	if meta.Conf == nil {
		return raft.AppliedState{}, fmt.Errorf("%w: group %d has no configuration: the state store is not that of this cluster, or was emptied", engine.ErrCorrupt, m.ID)
	}
	if err := m.applier.Load(meta); err != nil {
		return raft.AppliedState{}, fmt.Errorf("server: load group %d: %w", m.ID, err)
	}
	m.meta = meta
	if m.Record != nil {
		m.Record.SetConfigID(meta.ConfigID)
		m.Record.SetApplied(meta.Applied)
	}
	m.maxVisible.Store(meta.Applied)
	m.publishApplied(meta.Applied)
	return raft.AppliedState{Index: meta.Applied, Term: meta.AppliedTerm, ConfigID: meta.ConfigID, Conf: meta.Conf}, nil
}

// SetTerm implements raft.StateMachine.
func (m *StateMachine) SetTerm(term uint64) {
	if m.Record != nil {
		m.Record.SetTerm(term)
	}
}

// SetServing implements raft.StateMachine.
func (m *StateMachine) SetServing(term uint64) {
	if m.Record != nil {
		m.Record.SetServedTerm(term)
	}
	m.notifyChange()
}

// BeginConfig implements raft.StateMachine.
func (m *StateMachine) BeginConfig(index uint64) {
	if m.Record != nil {
		m.Record.SetConfigID(index)
	}
	m.notifyChange()
}

func (m *StateMachine) notifyChange() {
	if m.onChange != nil {
		m.onChange()
	}
}

// ApplyConfig implements raft.StateMachine.
func (m *StateMachine) ApplyConfig(index, term uint64, conf *raftpb.ConfState) error {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	if index <= m.meta.Applied {
		return nil
	}
	b := m.Store.NewBatch()
	meta := m.meta
	meta.Applied, meta.AppliedTerm, meta.ConfigID, meta.Conf = index, term, index, conf
	return m.commitLocked(b, meta)
}

// Apply implements raft.StateMachine.
func (m *StateMachine) Apply(entries []raft.Entry, through, throughTerm uint64) ([]any, error) {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	chaos.RunLater(m)
	results := make([]any, len(entries))
	if through <= m.meta.Applied {
		return results, nil
	}
	b := m.Store.NewBatch()
	for i, e := range entries {
		if e.Index <= m.meta.Applied {
			continue
		}
		cmd := &kvdv1.Command{}
		if err := proto.Unmarshal(e.Data, cmd); err != nil {
			b.Discard()
			return nil, fmt.Errorf("%w: entry %d of group %d can not be decoded: %w", engine.ErrCorrupt, e.Index, m.ID, err)
		}
		if f := cmd.GetFormat(); f > entryFormat {
			b.Discard()
			return nil, fmt.Errorf("%w: entry %d of group %d has format %d, this kvd knows %d: start the newer kvd that its writer runs", engine.ErrFormat, e.Index, m.ID, f, entryFormat)
		}
		r, err := m.applier.ApplyCommand(b, e.Index, cmd)
		if err != nil {
			b.Discard()
			return nil, fmt.Errorf("server: apply entry %d of group %d: %w", e.Index, m.ID, err)
		}
		results[i] = r
	}
	meta := m.meta
	meta.Applied, meta.AppliedTerm = through, throughTerm
	if err := m.commitLocked(b, meta); err != nil {
		return nil, err
	}
	return results, nil
}

// commitLocked ends an apply: the arena already shows the entries, so the applied
// word is stored, and then the engine shows them too.
func (m *StateMachine) commitLocked(b *engine.Batch, meta engine.Meta) error {
	if err := b.SetMeta(meta); err != nil {
		b.Discard()
		return fmt.Errorf("server: group %d: %w", m.ID, err)
	}
	if m.Record != nil {
		m.Record.SetApplied(meta.Applied)
	}
	m.maxVisible.Store(meta.Applied)
	if err := b.Commit(); err != nil {
		return fmt.Errorf("server: commit group %d at index %d: %w", m.ID, meta.Applied, err)
	}
	m.meta = meta // its counts are the engine's business
	m.publishApplied(meta.Applied)
	return nil
}

func (m *StateMachine) publishApplied(index uint64) {
	m.applied.Store(index)
	m.mu.Lock()
	for c, want := range m.mu.waiters {
		if want <= index {
			close(c)
			delete(m.mu.waiters, c)
		}
	}
	m.mu.Unlock()
}

func (m *StateMachine) AppliedIndex() uint64 { return m.applied.Load() }

// MaxVisibleIndex, asked after a read of the engine, is not below anything that the
// read saw. AppliedIndex may be: the engine shows a batch before it is counted.
func (m *StateMachine) MaxVisibleIndex() uint64 { return m.maxVisible.Load() }

// ServedTerm is the term that this replica leads and serves, or 0.
func (m *StateMachine) ServedTerm() uint64 { return m.Record.Load().ServedTerm }

// WaitApplied returns once the engine shows the index.
func (m *StateMachine) WaitApplied(ctx context.Context, index uint64) error {
	if m.applied.Load() >= index {
		return nil
	}
	c := make(chan struct{})
	m.mu.Lock()
	if m.applied.Load() >= index {
		m.mu.Unlock()
		return nil
	}
	m.mu.waiters[c] = index
	m.mu.Unlock()
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		m.mu.Lock()
		delete(m.mu.waiters, c)
		m.mu.Unlock()
		return ctx.Err()
	}
}

// DurableApplied implements raft.StateMachine.
func (m *StateMachine) DurableApplied() (uint64, error) { return m.Store.DurableApplied() }

// pairBytes is about what a pair takes beside key and value in a snapshot and in tables.
const pairBytes = 48

// StateBytes implements raft.StateMachine. Writers and group 0's content are not counted:
// they are small.
func (m *StateMachine) StateBytes() (uint64, error) {
	meta, err := m.Store.Meta()
	return meta.Bytes + pairBytes*meta.Keys, err
}

// MaxStaged snapshots of a group are kept at once: a leader that does not hear of the first
// in time sends another meanwhile. More are refused before they come: Raft installs each that
// it took, in order, and can not do without one of them.
const MaxStaged = 3

type stagedSnapshot struct {
	token   uint64
	index   uint64
	dropped bool // Raft does not want it
	*engine.Staging
}

// Stage keeps a received snapshot at the index until Raft asks to install it, and
// returns what names it; false: the replica has left, and nothing is kept.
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

// NumStaged is how many received snapshots are still to be installed.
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

// unstageLocked takes out what f chooses.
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

// abort deletes files; those of which it can not go with the next start.
func abort(staged []stagedSnapshot) error {
	var errs []error
	for _, s := range staged {
		errs = append(errs, s.Abort())
	}
	return errors.Join(errs...)
}

// DropSnapshot implements raft.StateMachine. Deleting takes a while, so SweepStaged does it.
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

// SweepStaged deletes what will not be installed.
func (m *StateMachine) SweepStaged() error {
	m.mu.Lock()
	drop := m.unstageLocked(func(s stagedSnapshot) bool { return s.dropped })
	m.mu.Unlock()
	return abort(drop)
}

// stagedToken is what names it, as stage returned it; 0: something else.
func stagedToken(name []byte) uint64 {
	if len(name) != 8 {
		return 0
	}
	return binary.LittleEndian.Uint64(name)
}

// takeStaged returns the snapshot of that name, nil where there is none. Older ones
// will not be asked for any more: Raft installs in order.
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

// ValidateItem returns engine.ErrCorrupt if a raw snapshot item from a peer could not be loaded.
func (m *StateMachine) ValidateItem(key, value []byte) error {
	if it, ok := engine.DecodeItem(key, value); ok {
		return m.applier.Validate(it)
	}
	return nil
}

// InstallSnapshot implements raft.StateMachine. Readers of the arena go on seeing the
// old content until all of the new one is shown at once; this replica does not serve
// meanwhile.
func (m *StateMachine) InstallSnapshot(meta *raftpb.SnapshotMetadata, data []byte) (raft.AppliedState, error) {
	m.applyMu.Lock()
	defer m.applyMu.Unlock()
	chaos.RunLater(m)
	s := m.takeStaged(data)
	if s == nil {
		return raft.AppliedState{}, fmt.Errorf("server: group %d: snapshot at index %d was not received here", m.ID, meta.GetIndex())
	}
	m.maxVisible.Store(max(m.maxVisible.Load(), meta.GetIndex()))
	got, err := s.Install()
	if err != nil {
		return raft.AppliedState{}, errors.Join(fmt.Errorf("server: install snapshot of group %d: %w", m.ID, err), s.Abort())
	}
	if got.Applied != meta.GetIndex() || got.AppliedTerm != meta.GetTerm() {
		return raft.AppliedState{}, fmt.Errorf("%w: snapshot of group %d holds index %d of term %d, its message says %d of term %d", engine.ErrCorrupt, m.ID, got.Applied, got.AppliedTerm, meta.GetIndex(), meta.GetTerm())
	}
	return m.reloadLocked()
}
