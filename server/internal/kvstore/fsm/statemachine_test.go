package fsm

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// orderChecker is an Applier that checks what readers can observe during each apply and load.
type orderChecker struct {
	*Shard
	fixture *fixture
}

func (w orderChecker) ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (any, error) {
	t, before := w.fixture.t, w.AppliedIndex()
	meta, err := w.Store.Meta()
	require.NoError(t, err)
	require.Equal(t, before, meta.Applied, "engine is ahead of the arena")
	require.Equal(t, before, w.Record.Load().Applied, "control record is ahead of the arena")
	result, err := w.Shard.ApplyCommand(b, index, cmd)
	if op := cmd.GetPut(); op != nil {
		o, found := w.fixture.lookup(op.GetNamespaceId(), op.GetKey())
		require.Equal(t, layout.AnswerFound, found, "applied entry is missing from the arena")
		require.Equal(t, index, o.Version)
	}
	return result, err
}

func (w orderChecker) Load(meta engine.Meta) error {
	require.Less(w.fixture.t, w.Record.Load().Applied, meta.Applied, "control record is ahead of the arena")
	require.Less(w.fixture.t, w.AppliedIndex(), meta.Applied)
	require.GreaterOrEqual(w.fixture.t, w.MaxVisibleIndex(), meta.Applied, "engine is ahead of MaxVisibleIndex")
	return w.Shard.Load(meta)
}

// An entry's effect appears in the arena before the control record advances, the engine commits or
// the proposer gets its result.
func TestApplyOrder(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	r.shard.StateMachine.applier = orderChecker{r.shard, r}
	for range 20 {
		var entries []raft.Entry
		from := r.shard.AppliedIndex()
		for i := range uint64(10) {
			entries = append(entries, command(t, from+1+i, putCommand(1, put(1,
				fmt.Sprint("key", i%4), fmt.Sprint(i)))))
		}
		for i, res := range r.apply(entries...) {
			require.Equal(t, modelResult{applied, from + 1 + uint64(i)}, replicatedPart(res))
		}
		require.Equal(t, from+10, r.record.Load().Applied)
		require.Equal(t, from+10, r.shard.AppliedIndex())
		v, _, err := r.shard.Store.Get(1, []byte("key1"))
		require.NoError(t, err)
		require.Equal(t, from+10, v.Version)
	}
	to := newFixture(t, smallLimits, 16<<20)
	to.shard.StateMachine.applier = orderChecker{to.shard, to}
	r.send(to)
	require.Equal(t, r.shard.AppliedIndex(), to.record.Load().Applied)
}

// engineCloser is an Applier that closes the engine so that the batch fails to commit.
type engineCloser struct {
	*Shard
	fixture *fixture
}

func (w engineCloser) ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (any, error) {
	result, err := w.Shard.ApplyCommand(b, index, cmd)
	require.NoError(w.fixture.t, w.fixture.eng.Close())
	return result, err
}

// A failed commit advances MaxVisibleIndex but not AppliedIndex.
func TestFailedCommit(t *testing.T) {
	r := &fixture{t: t, fs: memfs.New(), limits: smallLimits, bytes: 16 << 20, shards: 1}
	r.open()
	defer func() { require.NoError(t, r.arena.Close()) }()
	r.shard.StateMachine.applier = engineCloser{r.shard, r}
	_, err := r.shard.Apply([]raft.Entry{command(t, 2, putCommand(1, put(1, "key", "v")))}, 2, 1)
	require.ErrorIs(t, err, engine.ErrClosed)
	require.EqualValues(t, 1, r.shard.AppliedIndex())
	require.EqualValues(t, 2, r.shard.MaxVisibleIndex())
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.Error(t, r.shard.WaitApplied(ctx, 2))
	require.Empty(t, r.shard.mu.waiters, "canceled waiter was not removed")
}

// Concurrent readers never see the engine or the control record ahead of the arena, and
// MaxVisibleIndex covers everything they read.
func TestApplyOrderConcurrent(t *testing.T) {
	r := newFixture(t, smallLimits, 16<<20)
	key := []byte("key")
	r.applyOne(putCommand(1, put(1, "key", "v")))
	var done atomic.Bool
	var readers errgroup.Group
	see := func(what string, read func() (uint64, error), at func() uint64) {
		readers.Go(func() error {
			for !done.Load() {
				seen, err := read()
				if err != nil {
					return err
				}
				if now := at(); now < seen {
					return fmt.Errorf("%s: index went back from %d to %d", what, seen, now)
				}
			}
			return nil
		})
	}
	inMemory := func() uint64 {
		loc, _ := r.shard.Space(1).Lookup(key)
		return loc.Version
	}
	inEngine := func() (uint64, error) {
		v, _, err := r.shard.Store.Get(1, key)
		return v.Version, err
	}
	see("engine, then arena", inEngine, inMemory)
	see("engine, then MaxVisibleIndex", inEngine, r.shard.MaxVisibleIndex)
	see("control record, then arena", func() (uint64, error) { return r.record.Load().Applied, nil }, inMemory)
	see("WaitApplied, then engine", func() (uint64, error) {
		next := r.shard.AppliedIndex() + 1
		return next, r.shard.WaitApplied(context.Background(), next)
	}, func() uint64 {
		v, _ := inEngine()
		return v
	})
	batches := 150
	if testing.Short() {
		batches = 20
	}
	for range batches {
		var entries []raft.Entry
		from := r.shard.AppliedIndex()
		for i := range uint64(50) {
			entries = append(entries, command(t, from+1+i, putCommand(1, put(1, "key", fmt.Sprint(i)))))
		}
		r.apply(entries...)
	}
	done.Store(true)
	r.applyOne(putCommand(1, put(1, "key", "last"))) // unblock WaitApplied
	require.NoError(t, readers.Wait())
}

// Raft may install one snapshot after a second has been received. Rejected snapshots must not
// accumulate.
func TestDeliverMultipleSnapshots(t *testing.T) {
	from, to := newFixture(t, smallLimits, 64<<20), newFixture(t, smallLimits, 64<<20)
	from.applyOne(putCommand(1, put(1, "k", "v")))
	first, firstName := from.deliver(to)
	from.applyOne(putCommand(1, put(1, "l", "w")))
	second, secondName := from.deliver(to)
	for _, s := range []struct {
		md   *raftpb.SnapshotMetadata
		name []byte
	}{{first, firstName}, {second, secondName}} {
		st, err := to.shard.InstallSnapshot(s.md, s.name)
		require.NoError(t, err)
		require.Equal(t, s.md.GetIndex(), st.Index)
		_, err = to.shard.InstallSnapshot(s.md, s.name)
		require.ErrorIs(t, err, errNotPending)
	}
	require.Equal(t, from.items(), to.items())
	from.deliver(to)
	require.Len(t, to.shard.mu.pending, 1)
	from.applyOne(putCommand(1, put(1, "m", "x")))
	for range 5 {
		_, name := from.deliver(to)
		to.shard.DropSnapshot(name)
		require.LessOrEqual(t, len(to.shard.mu.pending), MaxPending)
	}
	md, name := from.deliver(to)
	_, err := to.shard.InstallSnapshot(md, name)
	require.NoError(t, err)
	require.Empty(t, to.shard.mu.pending)
}

func TestApplyRejectsNewerFormat(t *testing.T) {
	r := newFixture(t, defaultWriterLimits, 1<<20)
	put := func(key string) *kvdv1.Command {
		return &kvdv1.Command{
			Op: &kvdv1.Command_Put{Put: &kvdv1.PutOp{NamespaceId: 1, Key: []byte(key), Value: []byte("v")}},
		}
	}
	r.applyOne(put("a"))
	at := r.shard.AppliedIndex()
	newer := put("c")
	newer.Format = compat.EntryFormat + 1
	_, err := r.shard.Apply([]raft.Entry{command(t, at+1, put("b")), command(t, at+2, newer)}, at+2, 1)
	require.ErrorIs(t, err, engine.ErrFormat)
	require.ErrorIs(t, err, compat.ErrVersion, "a local cache would discard its data after any other error")
	require.Equal(t, at, r.shard.AppliedIndex())
}
