package kvstore_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Status and Shards report the inputs of a health check: shard count, replication targets,
// configuration age and read-only state.
func TestStatusReportsReplication(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const shards = 3
		c := servertest.StartAlone(t, shards)
		status := func() *kvdv1.StatusResponse {
			r, err := c.ClusterClient(0).Status(servertest.Context(t), &kvdv1.StatusRequest{})
			require.NoError(t, err)
			return r
		}
		replica := func() *kvdv1.ShardReplica {
			r, err := kvdv1.NewOperatorClient(c.Conns[0]).Shards(servertest.Context(t),
				&kvdv1.ShardsRequest{Shards: []uint32{1}})
			require.NoError(t, err)
			if len(r.GetReplicas()) == 0 {
				return nil // the replica may temporarily be on another node
			}
			return r.GetReplicas()[0]
		}
		st := status()
		require.Equal(t, []uint32{shards, 1, 3}, []uint32{
			st.GetShardCount(), st.GetReplication(), st.GetTargetReplication(),
		})
		require.Empty(t, st.GetReadOnlyReason())
		require.Empty(t, st.GetNoRoomReason())
		require.False(t, st.GetReadOnly())
		before := replica()

		began := time.Now()
		for range 2 {
			require.NoError(t, c.StartNode(c.AddNode(c.Nodes[0].Address())))
		}
		servertest.Within(t, time.Minute, "the shard to have three voters", func() bool {
			return status().GetReplication() == 3 && len(replica().GetVoters()) == 3
		})
		after := replica()
		require.Greater(t, after.GetConfigId(), before.GetConfigId())
		require.LessOrEqual(t, after.GetConfigAgeMs(), uint64(time.Since(began).Milliseconds()),
			"a configuration change must reset the age")
		servertest.Within(t, time.Minute, "the configuration age to increase", func() bool {
			now := replica()
			return now.GetConfigId() > after.GetConfigId() || now.GetConfigAgeMs() > after.GetConfigAgeMs()
		})

		c.StopNode(0)
		c.Configs[0].MinFreeDisk = 1 << 60
		require.NoError(t, c.StartNode(0))
		st = status()
		require.True(t, st.GetReadOnly())
		require.Equal(t, c.Nodes[0].Cluster.Disk.ReadOnlyReason(), st.GetReadOnlyReason())
		require.Contains(t, st.GetNoRoomReason(), "a new replica needs")
	})
}

func TestNamespaces(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2)
		ctx := servertest.Context(t)
		var leader int
		testutil.Eventually(t, "a meta group leader", func() bool {
			leader = slices.IndexFunc(c.Nodes, func(n *servertest.Node) bool { return n.Store.Host.Group(0).Status().Leading })
			return leader >= 0
		})
		other := kvdv1.NewClusterClient(c.Conns[(leader+1)%3])
		r, err := other.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{
			Name:         "data",
			Immutable:    true,
			DefaultTtlMs: 60_000,
			TwoSidedOnly: true,
		})
		require.NoError(t, err, "the request must be forwarded to the leader")
		ns := r.GetNamespace()
		require.True(t, ns.GetImmutable())
		require.False(t, ns.GetOneSided())
		require.NotNil(t, c.Nodes[(leader+1)%3].Cluster.Namespaces.ByID(ns.GetId()),
			"the namespace must be usable immediately")
		for i, n := range c.Nodes {
			require.NoError(t, n.Cluster.Meta.Await(ctx, func() bool { return n.Cluster.Namespaces.ByName("data") != nil }))
			all, err := kvdv1.NewClusterClient(c.Conns[i]).ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
			require.NoError(t, err)
			require.Len(t, all.GetNamespaces(), 2)
			_, err = kvdv1.NewClusterClient(c.Conns[i]).CreateNamespace(ctx,
				&kvdv1.CreateNamespaceRequest{Name: "data"})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_ALREADY_EXISTS)
		}
		for _, name := range []string{"", "A", "a b", "-a", "a-", "a/b", strings.Repeat("a", 64), "a\n", "ä"} {
			_, err := other.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: name})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, name)
		}
		for _, name := range []string{"a", "7", "a.b-c_d", strings.Repeat("a", 63)} {
			_, err := other.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: name})
			require.NoError(t, err, name)
		}
		// A follower rejects a request that was already forwarded instead of forwarding it again.
		_, err = other.CreateNamespace(metadata.AppendToOutgoingContext(ctx, meta.ForwardedKey, "1"),
			&kvdv1.CreateNamespaceRequest{Name: "b"})
		require.EqualValues(t, leader+1,
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_LEADER).GetLeaderNode())

		// The namespace's settings apply on whichever node handles the write.
		key := []byte("key")
		at := c.KVClient(c.LeaderOf(c.ShardOf(key)))
		w, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: ns.GetId(), Key: key, Value: []byte("v")})
		require.NoError(t, err)
		again, err := at.Put(ctx, &kvdv1.PutRequest{NamespaceId: ns.GetId(), Key: key, Value: []byte("v")})
		require.NoError(t, err)
		require.Equal(t, w.GetVersion(), again.GetVersion())
		again, err = at.Put(ctx, &kvdv1.PutRequest{NamespaceId: ns.GetId(), Key: key, Value: []byte("w")})
		require.NoError(t, err)
		require.Equal(t, conflict, again.GetOutcome())
		g, err := at.Get(ctx, &kvdv1.GetRequest{NamespaceId: ns.GetId(), Key: key})
		require.NoError(t, err)
		require.InDelta(t, time.Now().UnixMilli()+60_000, g.GetExpiresUnixMs(), 30_000)
		g, err = at.Get(ctx, &kvdv1.GetRequest{NamespaceId: 1, Key: key})
		require.NoError(t, err)
		require.False(t, g.GetFound(), "namespaces must not share keys")
	})
}
