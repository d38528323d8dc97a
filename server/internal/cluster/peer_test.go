package cluster_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A Raft stream with a wrong identity or an invalid message fails without harming the node.
func TestInvalidRaftStream(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		sender, incarnation := c.Nodes[0].Cluster.Members.Self, c.Nodes[1].Cluster.Members.Self().GetIncarnation()
		open := func(from *kvdv1.Identity, incarnation uint64, messages ...*kvdv1.GroupMessage) error {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			s, err := kvdv1.NewPeerClient(c.Conns[1]).Raft(ctx)
			require.NoError(t, err)
			_ = s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: incarnation})
			if len(messages) > 0 {
				_ = s.Send(&kvdv1.RaftBatch{Messages: messages})
			}
			_, err = s.CloseAndRecv()
			return err
		}
		require.NoError(t, open(sender(), incarnation), "a valid peer is accepted")
		wrong := func(change func(*kvdv1.Identity)) *kvdv1.Identity {
			id := sender()
			change(id)
			return id
		}
		for name, id := range map[string]*kvdv1.Identity{
			"missing":     nil,
			"cluster":     wrong(func(id *kvdv1.Identity) { id.ClusterId = "other" }),
			"incarnation": wrong(func(id *kvdv1.Identity) { id.Incarnation++ }),
			"node":        wrong(func(id *kvdv1.Identity) { id.NodeId = 9 }),
		} {
			servertest.RequireReason(t, open(id, incarnation), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, name)
		}
		servertest.RequireReason(t, open(sender(), incarnation+1), kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)

		message := func(group uint64, m *raftpb.Message) *kvdv1.GroupMessage {
			b, err := proto.Marshal(m)
			require.NoError(t, err)
			return &kvdv1.GroupMessage{Group: group, Message: b}
		}
		raftMsg := func(kind raftpb.MessageType, from, to uint64) *raftpb.Message {
			return &raftpb.Message{Type: kind.Enum(), From: &from, To: &to, Term: proto.Uint64(1)}
		}
		for name, m := range map[string]*kvdv1.GroupMessage{
			"garbage":         {Group: 1, Message: []byte{0xff}},
			"empty":           nil,
			"snapshot":        message(1, raftMsg(raftpb.MessageType_MsgSnap, 1, 2)),
			"wrong sender":    message(1, raftMsg(raftpb.MessageType_MsgHeartbeat, 3, 2)),
			"wrong recipient": message(1, raftMsg(raftpb.MessageType_MsgHeartbeat, 1, 3)),
		} {
			require.Equal(t, codes.InvalidArgument, status.Code(open(sender(), incarnation, m)), name)
		}
		// The receiver ignores node-local Raft message types and messages for unknown groups.
		for _, kind := range []raftpb.MessageType{
			raftpb.MessageType_MsgHup, raftpb.MessageType_MsgBeat, raftpb.MessageType_MsgProp,
			raftpb.MessageType_MsgStorageApply, raftpb.MessageType_MsgUnreachable, 99,
		} {
			require.NoError(t, open(sender(), incarnation,
				message(1, raftMsg(kind, 1, 2)), message(1<<40, raftMsg(kind, 1, 2)), message(0, raftMsg(kind, 1, 2))))
		}
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		for _, n := range c.Nodes {
			require.Empty(t, n.Life.Fatal())
		}
	})
}

// startForeignCluster starts a cluster whose node 3 listens at addr. Its shards have moved, so
// their configuration IDs are higher than those of a new cluster.
func startForeignCluster(t *testing.T, addr string, shards uint32) *servertest.Cluster {
	c := servertest.New(t, servertest.FounderConfigs(t, 1, shards))
	c.Configs[0].Replication = 1
	require.NoError(t, c.StartNode(0))
	for range 2 {
		i := c.AddNode(c.Nodes[0].Address())
		if i == 2 {
			c.Configs[i].ListenAddr = addr
		}
		require.NoError(t, c.StartNode(i))
	}
	require.Equal(t, uint64(3), c.Nodes[2].Cluster.Members.NodeID())
	testutil.Eventually(t, "replicas are balanced", func() bool {
		for _, n := range c.Nodes {
			if len(n.Replicas()) != int(shards)/3 {
				return false
			}
		}
		return c.AllShards(shards, func(v []uint64) bool { return len(v) == 1 })
	})
	return c
}

// A node of another cluster takes over the address of a stopped member and has the same node ID.
func TestForeignNodeAtMemberAddress(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 6
		c := servertest.Start(t, 3, shards)
		for number := uint32(1); number <= shards; number++ {
			_, err := c.Put(c.KeyOf(number, shards), "kept", nil)
			require.NoError(t, err)
		}
		addr := c.Nodes[2].Address()
		c.StopNode(2)
		other := startForeignCluster(t, addr, shards)

		// The scheduler ignores replica reports from the other cluster's node.
		c.AwaitSchedulerRounds(2)
		leader := c.MetaLeader()
		require.NotZero(t, memberStatus(c, 1).GetBytes())
		require.Zero(t, memberStatus(c, 3).GetBytes())
		require.Zero(t, memberStatus(c, 3).GetLeaders())
		for number := uint32(1); number <= shards; number++ {
			require.ElementsMatch(t, []uint64{1, 2, 3}, leader.Cluster.ShardMap.Observed(number).GetVoters(), "shard %d", number)
		}

		// Another cluster's node now listens at node 3's address. It must reject requests meant for
		// node 3.
		conn := leader.Cluster.Peers.ConnTo(3)
		_, err := kvdv1.NewClusterClient(conn).CreateNamespace(servertest.Context(t),
			&kvdv1.CreateNamespaceRequest{Name: "ours"})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
		require.ErrorContains(t, err, other.Nodes[2].ClusterID())
		_, err = kvdv1.NewClusterClient(conn).Drain(servertest.Context(t), &kvdv1.DrainRequest{NodeId: 3, LeadersOnly: true})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)
		require.Equal(t, meta.Active, memberStatus(other, 3).GetNode().GetState())
		names, err := other.ClusterClient(2).ListNamespaces(servertest.Context(t), &kvdv1.ListNamespacesRequest{})
		require.NoError(t, err)
		for _, ns := range names.GetNamespaces() {
			require.NotEqual(t, "ours", ns.GetName())
		}

		// Members reject peer RPCs with a wrong sender or recipient.
		rpc := kvdv1.NewPeerClient(c.Conns[slices.Index(c.Nodes, leader)])
		to := leader.Cluster.Members.Identity().Incarnation()
		for _, from := range []*kvdv1.Identity{
			nil, other.Nodes[2].Cluster.Members.Self(), {ClusterId: leader.ClusterID(), NodeId: 3, Incarnation: 1},
		} {
			_, err = rpc.GetReplicaStats(servertest.Context(t),
				&kvdv1.GetReplicaStatsRequest{From: from, ToIncarnation: to})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
			_, err = rpc.Configuration(servertest.Context(t),
				&kvdv1.ConfigurationRequest{From: from, ToIncarnation: to, Shard: 1})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
		}
		_, err = rpc.GetReplicaStats(servertest.Context(t),
			&kvdv1.GetReplicaStatsRequest{From: leader.Cluster.Members.Self(), ToIncarnation: to + 1})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_WRONG_CLUSTER)
		for _, n := range c.Nodes[:2] {
			require.Len(t, n.Replicas(), shards)
		}
		for number := uint32(1); number <= shards; number++ {
			requireGet(c, c.KeyOf(number, shards), "kept")
		}
	})
}
