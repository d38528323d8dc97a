package replica

import (
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

const testShards = 8

// fixture is the Manager of node 1 in a two-node cluster with a replication factor of 1, so it
// starts with the odd-numbered shards. Raft runs but has no network.
type fixture struct {
	*Manager
	raft.Transport // SendSnapshot is never called
	t              *testing.T
	fs             vfs.FS
	clock          *clock.Manual
	identity       datadir.Identity
	full           string
	stop           func()
}

func (f *fixture) CheckPeer(*kvdv1.Identity, uint64) error       { return nil }
func (f *fixture) Send(raft.NodeID, []raft.GroupMessage)         {}
func (f *fixture) SendHeartbeat(raft.NodeID, raft.NodeHeartbeat) {}
func (f *fixture) FullReason() string                            { return f.full }

type nopApplier struct{ fsm.Applier }

func (nopApplier) Load(engine.Meta) error { return nil }

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, fs: vfs.NewMem(), clock: clock.NewManual(time.Unix(1, 0)), stop: func() {}}
	f.identity = datadir.Identity{NodeID: 1, Spec: &kvdv1.ClusterSpec{
		HashSeed:    1,
		Shards:      testShards,
		Replication: 1,
		Nodes:       []*kvdv1.NodeRecord{{NodeId: 1}, {NodeId: 2}},
	}}
	t.Cleanup(func() { f.stop() })
	require.NoError(t, f.restart())
	f.identity.Opened = true
	return f
}

// restart reopens everything from f.fs and returns the result of Manager.Open.
func (f *fixture) restart() error {
	f.stop()
	log := slog.New(slog.DiscardHandler)
	e, err := engine.Open(engine.Config{Dir: "data", FS: f.fs, CacheBytes: 1 << 20, DisableWALPrefill: true})
	require.NoError(f.t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: testShards, Slots: 64, LimitBytes: 16 << 20})
	require.NoError(f.t, err)
	host, err := raft.NewHost(raft.Config{
		NodeID:       1,
		Log:          NewLogStore(e),
		Transport:    f,
		Logger:       log,
		TickInterval: 20 * time.Millisecond,
	})
	require.NoError(f.t, err)
	life := lifecycle.New(log)
	life.Set(lifecycle.Ready)
	m, err := Open(Config{
		FS:       f.fs,
		Dir:      "data",
		OnChange: func() {},
		OnRemove: func() {},
		Identity: &f.identity,
		Engine:   e,
		Arena:    a,
		Host:     host,
		Meta:     fsm.New(0, e.Group(0), nopApplier{}),
		Members:  f,
		Disk:     f,
		Life:     life,
		Clock:    f.clock,
		Logger:   log,
	})
	f.Manager = m
	f.stop = func() {
		require.NoError(f.t, host.Close())
		if m != nil {
			require.NoError(f.t, m.Close())
		}
		require.NoError(f.t, errors.Join(a.Close(), e.Close()))
	}
	host.Start()
	return err
}

func (f *fixture) create(shard uint32, term, configID uint64) error {
	_, err := f.Replica(f.t.Context(), &kvdv1.ReplicaRequest{
		Shard:    shard,
		Term:     term,
		ConfigId: configID,
		Create:   true,
	})
	return err
}

func TestOpen(t *testing.T) {
	f := newFixture(t)
	for range 3 {
		require.Len(t, f.All(), testShards/2)
		for i, r := range f.All() {
			require.EqualValues(t, 2*i+1, r.Number)
			require.EqualValues(t, i, r.Record.Slot()-f.Get(1).Record.Slot(), "records must be in shard order")
		}
		require.NoError(t, f.restart())
	}
	for id, want := range map[raft.GroupID]bool{0: true, 1: true, 2: false, 1<<32 | 1: false} {
		_, sm := f.Group(id)
		require.Equal(t, want, sm != nil, "group %d", id)
	}
}

func TestCreate(t *testing.T) {
	const shard, otherShard = 2, 4
	const term, config = 10, 5
	f := newFixture(t)
	require.NoError(t, f.create(shard, term, config))
	first := f.Get(shard)
	require.Zero(t, first.AppliedIndex())
	require.EqualValues(t, term, first.Raft.Status().Term)

	require.NoError(t, f.create(shard, term, config))
	require.Same(t, first, f.Get(shard), "a retry must reuse the replica")
	require.NoError(t, f.create(shard, term, config+1))
	require.NotSame(t, first, f.Get(shard), "a later configuration must replace the replica")
	require.True(t, first.Retired())

	for name, err := range map[string]error{
		"stale term":          f.create(shard, term-1, config+2),
		"stale configuration": f.create(1, term, 0),
		"meta group":          f.create(0, term, config+2),
		"unknown shard":       f.create(testShards+1, term, config+2),
	} {
		require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, rpcerr.ReasonOf(err), name)
	}

	f.full = "disk full"
	detail := rpcerr.DetailOf(f.create(otherShard, term, config))
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, detail.GetReason())
	require.NotZero(t, detail.GetRetryAfterMs())
	require.Nil(t, f.Get(otherShard))
}

// A replica whose creation or removal was interrupted is deleted at startup, but its term survives.
func TestOpenAfterCrash(t *testing.T) {
	for _, interrupted := range []state{stateCreating, stateRemoving} {
		f := newFixture(t)
		require.NoError(t, f.setStateLocked(3, interrupted))
		term := f.Get(3).Raft.Status().Term
		require.NotZero(t, term)
		require.NoError(t, f.restart())

		require.Nil(t, f.Get(3))
		require.NotZero(t, f.Get(1).AppliedIndex())
		c, err := loadInventory(f.fs, "data")
		require.NoError(t, err)
		require.Equal(t, inventory{1: stateOpen, 5: stateOpen, 7: stateOpen}, c)
		log, err := f.cfg.Engine.OpenLog(3)
		require.NoError(t, err)
		require.Zero(t, log.Last)
		require.NoError(t, f.create(3, term-1, 1))
		require.GreaterOrEqual(t, f.Get(3).Raft.Status().Term, term)
	}
}
