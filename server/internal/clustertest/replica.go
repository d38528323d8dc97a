package clustertest

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// StartReplica returns the only replica of a real shard 1, once it leads. It shares nothing with a
// Cluster.
func StartReplica(t testing.TB) *replica.Replica {
	const shard, node, term = 1, 1, 0
	eng, memory := openStorage(t)
	b := eng.Group(shard).NewBatch()
	require.NoError(t, b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, Conf: &raftpb.ConfState{Voters: []uint64{node}}}))
	require.NoError(t, b.Commit())
	record, err := memory.NewRecord(shard, node, term)
	require.NoError(t, err)
	r := &replica.Replica{Shard: fsm.NewShard(fsm.ShardConfig{
		Number:    shard,
		HashSeed:  1,
		NumShards: 1,
		Store:     eng.Group(shard),
		Arena:     memory,
		Record:    record,
		OnChange:  func() {},
	})}
	host, err := raft.NewHost(raft.Config{
		NodeID:    node,
		Log:       replica.NewLogStore(eng),
		Transport: noPeers{},
		Logger:    slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, host.Close()) })
	r.Raft, err = host.AddGroup(raft.GroupConfig{ID: shard, StateMachine: r.StateMachine})
	require.NoError(t, err)
	host.Start()
	testutil.Eventually(t, "leadership", func() bool { return r.ServedTerm() != 0 })
	return r
}

// noPeers is the transport of a group with one member, which sends nothing.
type noPeers struct{ raft.Transport }
