package fsm

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// StateMachine implements raft.StateMachine for one group. Its exported fields are read-only.
type StateMachine struct {
	ID      uint64
	Store   *engine.Group
	applier Applier
	// Record is the replica's control record. It is nil for the meta group.
	Record *arena.Record
	// onChange is called when the group's leader or Raft membership changes. It must not block.
	onChange func()

	// applyMu serializes everything that changes the replica: applying entries, installing a
	// snapshot and loading an evicted value back into memory.
	applyMu sync.Mutex
	meta    engine.Meta // guarded by applyMu
	// applyingTerm is the term of the entry that is being applied. Guarded by applyMu.
	applyingTerm uint64

	applied atomic.Uint64 // lower bound on the Raft log index that reads of Store observe
	// maxVisible is an upper bound on the Raft log index that reads of Store observe. A read can see
	// a batch of entries as soon as it is written to Store, which is before the applied index
	// advances, so maxVisible advances before that write.
	maxVisible atomic.Uint64

	prepared atomic.Pointer[preparedState] // snapshot for comparing replicas; nil once taken or expired
	watches  watchTable

	mu struct {
		sync.Mutex
		waiters map[chan struct{}]uint64 // each channel is closed once its log index is applied
		token   uint64
		pending []pendingSnapshot // Raft snapshots received but not yet installed; oldest first
		closed  bool
	}
}

// An Applier interprets the commands of a group.
type Applier interface {
	// Load rebuilds in-memory state from the engine, at startup and after a snapshot is installed.
	Load(meta engine.Meta) error
	// Validate returns engine.ErrCorrupt if Load would reject the snapshot item.
	Validate(it engine.Item) error
	// ApplyCommand updates in-memory state immediately and adds the command's writes to b. It must
	// be deterministic. An error stops the replica.
	ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (result any, err error)
}

// New returns the state machine of the Raft group with the given ID. Its state is loaded from the
// engine later, when Raft calls Open.
func New(id uint64, store *engine.Group, applier Applier) *StateMachine {
	m := &StateMachine{ID: id, Store: store, applier: applier}
	m.mu.waiters = map[chan struct{}]uint64{}
	return m
}

// Pause blocks all state changes until the returned function is called. Tests use it to simulate a
// slow replica.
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

// reloadLocked loads the state from the engine and makes it visible to readers.
func (m *StateMachine) reloadLocked() (raft.AppliedState, error) {
	meta, err := m.Store.Meta()
	if err != nil {
		return raft.AppliedState{}, fmt.Errorf("read metadata of group %d: %w", m.ID, err)
	}
	if meta.Conf == nil {
		return raft.AppliedState{}, fmt.Errorf("%w: group %d has no Raft configuration; its state store is empty",
			engine.ErrCorrupt, m.ID)
	}
	state := raft.AppliedState{Index: meta.Applied, Term: meta.AppliedTerm, ConfigID: meta.ConfigID, Conf: meta.Conf}
	if err := m.applier.Load(meta); err != nil {
		if m.ID == 0 {
			// When a shard's data fails to load, its Raft state is returned with the error, so that
			// the replica can still vote. Group 0 holds the cluster's metadata and must not start
			// without its data, so return an empty Raft state for it.
			state = raft.AppliedState{}
		}
		return state, fmt.Errorf("load the state of group %d: %w", m.ID, err)
	}
	m.meta = meta
	if m.Record != nil {
		m.Record.SetConfigID(meta.ConfigID)
		m.Record.SetApplied(meta.Applied)
	}
	m.maxVisible.Store(meta.Applied)
	m.publishApplied(meta.Applied)
	return state, nil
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
	m.watches.notifyAll()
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
	meta.Applied = index
	meta.AppliedTerm = term
	meta.ConfigID = index
	meta.Conf = conf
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
		if err := protoalias.Unmarshal(e.Data, cmd); err != nil {
			b.Discard()
			return nil, fmt.Errorf("%w: decode entry %d of group %d: %w", engine.ErrCorrupt, e.Index, m.ID, err)
		}
		if f := cmd.GetFormat(); f > compat.EntryFormat {
			b.Discard()
			return nil, fmt.Errorf("%w: entry %d of group %d has the %w format %d, newest supported is %d; upgrade kvd",
				engine.ErrFormat, e.Index, m.ID, compat.ErrVersion, f, compat.EntryFormat)
		}
		if cmd.GetPrepareHash() != nil {
			if err := m.prepareHashLocked(b, e); err != nil {
				return nil, err
			}
			b = m.Store.NewBatch()
			continue
		}
		m.applyingTerm = e.Term
		b.SetEntry(e.Index, e.Term, e.Data)
		r, err := m.applier.ApplyCommand(b, e.Index, cmd)
		if err != nil {
			b.Discard()
			return nil, fmt.Errorf("apply entry %d of group %d: %w", e.Index, m.ID, err)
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

// commitLocked writes to disk a batch of log entries whose effects are already visible in memory.
// It advances the applied index for clients that read memory directly before the disk write, and
// the applied index for gRPC reads after it. Otherwise a client could see a write through gRPC and
// then miss it in a direct read.
func (m *StateMachine) commitLocked(b *engine.Batch, meta engine.Meta) error {
	if err := cmp.Or(recordTermEnd(b, m.meta, meta), b.SetMeta(meta)); err != nil {
		b.Discard()
		return fmt.Errorf("write metadata of group %d: %w", m.ID, err)
	}
	if m.Record != nil {
		m.Record.SetApplied(meta.Applied)
	}
	m.maxVisible.Store(meta.Applied)
	if err := b.Commit(); err != nil {
		return fmt.Errorf("commit the applied state of group %d at index %d: %w", m.ID, meta.Applied, err)
	}
	// The Keys and Bytes fields of m.meta are not kept current. Read them from Store.Meta.
	m.meta = meta
	m.publishApplied(meta.Applied)
	m.watches.flush()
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

// AppliedIndex returns a log index such that later reads of Store see all entries up to it.
func (m *StateMachine) AppliedIndex() uint64 { return m.applied.Load() }

// MaxVisibleIndex returns an upper bound on the log index of any write that an earlier read of
// Store could have seen. AppliedIndex may be lower, because it advances only after the engine
// commits.
func (m *StateMachine) MaxVisibleIndex() uint64 { return m.maxVisible.Load() }

// ServedTerm returns the term in which this replica serves as leader, or 0. It must be called only
// for shards, because m.Record is nil for the meta group.
func (m *StateMachine) ServedTerm() uint64 { return m.Record.Load().ServedTerm }

// WaitApplied blocks until reads of Store see all entries up to the given index, or until ctx is
// done.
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

// pairBytes estimates the storage overhead of one key-value pair.
const pairBytes = 48

// StateBytes implements raft.StateMachine. It ignores metadata such as the expiry index and
// deduplication state, which is small.
func (m *StateMachine) StateBytes() (uint64, error) {
	meta, err := m.Store.Meta()
	return meta.Bytes + pairBytes*meta.Keys, err
}
