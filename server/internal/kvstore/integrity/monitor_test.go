package integrity

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fixture is the Monitor of node 1 in cluster "c". Nodes 1 to 3 vote in the meta group, and the
// test chooses the voters of shard 1. Raft is never started.
type fixture struct {
	*Monitor
	raft.Transport
	host    *raft.Host
	shard   *replica.Replica // nil once removed
	peers   map[uint64]*kvdv1.HelloResponse
	offline uint64 // a node that answers Hello but has no Raft connection
}

func (f *fixture) Self() *kvdv1.Identity {
	return &kvdv1.Identity{ClusterId: "c", NodeId: 1}
}
func (f *fixture) Connected(id uint64) bool                                 { return id != f.offline }
func (f *fixture) HelloAll(context.Context) map[uint64]*kvdv1.HelloResponse { return f.peers }
func (f *fixture) All() []*replica.Replica                                  { return []*replica.Replica{f.shard} }
func (f *fixture) Get(n uint32) *replica.Replica {
	return map[uint32]*replica.Replica{1: f.shard}[n]
}
func (f *fixture) Group(id raft.GroupID) (*raft.Group, *fsm.StateMachine) {
	return f.host.Group(id), nil
}

type nopApplier struct{ fsm.Applier }

func (nopApplier) Load(engine.Meta) error { return nil }

// newFixture keeps only the Monitor's files in fs, so reusing fs simulates a restart.
func newFixture(t *testing.T, fs vfs.FS, shard *raftpb.ConfState) *fixture {
	f, log := &fixture{}, slog.New(slog.DiscardHandler)
	e, err := engine.Open(engine.Config{Dir: "data", FS: vfs.NewMem(), CacheBytes: 1 << 20, DisableWALPrefill: true})
	require.NoError(t, err)
	a, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: 1, Slots: 64, LimitBytes: 16 << 20})
	require.NoError(t, err)
	f.host, err = raft.NewHost(raft.Config{NodeID: 1, Log: replica.NewLogStore(e), Transport: f, Logger: log})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(f.host.Close(), a.Close(), e.Close())) })
	add := func(sm *fsm.StateMachine, conf *raftpb.ConfState) *raft.Group {
		b := sm.Store.NewBatch()
		require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: conf}))
		require.NoError(t, b.Commit())
		g, err := f.host.AddGroup(raft.GroupConfig{ID: raft.GroupID(sm.ID), StateMachine: sm})
		require.NoError(t, err)
		return g
	}
	add(fsm.New(0, e.Group(0), nopApplier{}), voters(1, 2, 3))
	record, err := a.NewRecord(1, 1, 0)
	require.NoError(t, err)
	s := fsm.NewShard(fsm.ShardConfig{
		Number:    1,
		HashSeed:  1,
		NumShards: 1,
		Store:     e.Group(1),
		Arena:     a,
		Record:    record,
		OnChange:  func() {},
	})
	f.shard = &replica.Replica{Shard: s, Raft: add(s.StateMachine, shard)}
	life := lifecycle.New(log)
	f.Monitor, err = Open(Config{
		FS:       fs,
		Dir:      "/",
		Engine:   e,
		Alarm:    NewAlarm(life, nil),
		Members:  f,
		Replicas: f,
		Life:     life,
		Logger:   log,
		Metrics:  prometheus.NewRegistry(),
	})
	require.NoError(t, err)
	return f
}

func voters(ids ...uint64) *raftpb.ConfState { return &raftpb.ConfState{Voters: ids} }

func TestCorruptionStopsNodeUnlessNeeded(t *testing.T) {
	joint := &raftpb.ConfState{Voters: []uint64{1, 2, 3}, VotersOutgoing: []uint64{1, 2, 4}}
	for name, tc := range map[string]struct {
		shard                    *raftpb.ConfState
		silent, damaged, offline uint64
		halted, stops            bool
	}{
		"healthy peers":          {shard: joint, stops: true},
		"silent peer":            {shard: voters(1, 2, 4), silent: 4},
		"damaged peer":           {shard: voters(1, 2, 4), damaged: 4},
		"disconnected peer":      {shard: voters(1, 2, 4), offline: 4},
		"three of five remain":   {shard: voters(1, 2, 3, 4, 5), silent: 4, stops: true},
		"two of four remain":     {shard: voters(1, 2, 3, 4), silent: 4},
		"outgoing voters":        {shard: joint, silent: 4},
		"needed by meta group":   {shard: voters(1, 4, 5), silent: 2},
		"holds diverged replica": {shard: voters(1, 2, 3), halted: true},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newFixture(t, vfs.NewMem(), tc.shard)
				f.peers, f.offline = map[uint64]*kvdv1.HelloResponse{}, tc.offline
				for id := uint64(2); id <= 5; id++ {
					f.peers[id] = &kvdv1.HelloResponse{Damaged: id == tc.damaged}
				}
				delete(f.peers, tc.silent)
				if tc.halted {
					require.NoError(t, f.halt(1, "diverged"))
				}
				f.cfg.Alarm.Raise(engine.ErrCorrupt)
				f.cfg.Alarm.Raise(engine.ErrCorrupt) // must not block
				require.ErrorIs(t, f.cfg.Life.Damage(), engine.ErrCorrupt)
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				f.Run(ctx)
				require.Equal(t, tc.stops, errors.Is(f.cfg.Life.Err(), engine.ErrCorrupt))
				require.Equal(t, tc.stops, ctx.Err() == nil, "Run must keep waiting while the node is needed")
			})
		})
	}
}

func TestHaltLastsUntilReplicaIsRemoved(t *testing.T) {
	fs := vfs.NewMem()
	f := newFixture(t, fs, voters(1, 2, 3))
	require.NoError(t, errors.Join(f.halt(0, "diverged"), f.halt(1, "diverged")))
	f.ForgetRemoved()

	f = newFixture(t, fs, voters(1, 2, 3))
	require.Error(t, f.shard.Raft.Status().Halted)
	require.True(t, f.shard.Retired(), "a halted replica must not serve one-sided reads")
	f.shard = nil
	f.ForgetRemoved()

	f = newFixture(t, fs, voters(1, 2, 3))
	require.NoError(t, f.shard.Raft.Status().Halted)
	require.Error(t, f.host.Group(0).Status().Halted, "the meta group is never removed")
}
