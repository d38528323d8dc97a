package kvstore_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fillDisk makes the simulated disk of n full until the returned function is called.
func fillDisk(t *testing.T, n *servertest.Node) (restore func()) {
	setFree := func(bytes uint64) {
		n.Config.FS.(*servertest.FakeDisk).Free.Store(bytes)
		_, err := n.Cluster.Disk.Refresh()
		require.NoError(t, err)
	}
	setFree(0)
	return func() { setFree(1 << 40) }
}

// A node that is low on disk space receives no new replicas until space is freed.
func TestFullDiskRejectsReplica(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		joiner := c.AddNode(c.Nodes[0].Address())
		disk := servertest.UseFakeDisk(&c.Configs[joiner], servertest.MinFreeDisk+1)
		require.NoError(t, c.StartNode(joiner))
		testutil.Eventually(t, "the new node is active", func() bool {
			return c.Members(0).GetMembers()[1].GetNode().GetState() == meta.Active
		})
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		c.SetNodeState(1, meta.Draining)
		n := c.Nodes[joiner]
		st := c.Nodes[0].Replica(1).Raft.Status()
		err = recreateReplica(t.Context(), c.Nodes[0], n, 1, st.Term)
		require.NotZero(t, servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
		require.ErrorContains(t, err, c.Configs[joiner].DataDir)
		for range 3 {
			c.AwaitSchedulerRounds(1)
			require.Nil(t, n.Replica(1))
			require.Equal(t, []uint64{1}, c.ReplicasOf(1))
			require.NotContains(t, c.Nodes[0].Cluster.ShardMap.Desired(1), uint64(2))
		}
		disk.Free.Store(1 << 40)
		servertest.Within(t, time.Minute, "the shard moves", func() bool {
			return slices.Equal(c.ReplicasOf(1), []uint64{2})
		})
		g, err := c.Get("key")
		require.NoError(t, err)
		require.Equal(t, "value", string(g.GetValue()))
	})
}

// Pending moves to a node low on disk must not block the draining of another node.
func TestFullDiskDoesNotBlockDrain(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.New(t, servertest.FounderConfigs(t, 1, 8))
		c.Configs[0].Replication = 1 // so that one node with free space can take all shards
		require.NoError(t, c.StartNode(0))
		c.MetaLeader()
		_, err := c.Put("key", "value", nil)
		require.NoError(t, err)
		full := c.AddNode(c.Nodes[0].Address())
		disk := servertest.UseFakeDisk(&c.Configs[full], servertest.MinFreeDisk+1)
		require.NoError(t, c.StartNode(full))
		active := func(i int) {
			testutil.Eventually(t, "the new node is active", func() bool {
				m := c.Members(0).GetMembers()
				return len(m) > i && m[i].GetNode().GetState() == meta.Active
			})
		}
		active(full)
		// Simulate moves scheduled just before the disk filled.
		op := &kvdv1.ShardOp{}
		for number := uint32(1); number <= controller.MaxMoves; number++ {
			op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: number, Nodes: []uint64{2}})
		}
		n := c.Nodes[0]
		_, _, err = proposal.Submit(servertest.Context(t), n.Life, 0, n.Store.Host.Group(0), &kvdv1.Command{
			LeaderUnixMs: time.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op},
		})
		require.NoError(t, err)

		other := c.AddNode(n.Address())
		require.NoError(t, c.StartNode(other))
		active(other)
		c.SetNodeState(1, meta.Draining)
		servertest.Within(t, time.Minute, "all shards move to node 3", func() bool {
			return len(c.Nodes[other].Replicas()) == 8 && len(n.Replicas()) == 0
		})
		require.Empty(t, c.Nodes[full].Replicas())

		disk.Free.Store(1 << 40)
		servertest.Within(t, time.Minute, "node 2 gets its share of the shards", func() bool {
			return len(c.Nodes[full].Replicas()) >= 3
		})
	})
}

// Leadership moves away from a read-only node so that writes can continue.
func TestFullDiskShedsLeadership(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		disks := map[uint64]*servertest.FakeDisk{}
		c := servertest.Start(t, 3, 3, func(cfg *server.Config) {
			disks[servertest.FounderID(cfg)] = servertest.UseFakeDisk(cfg, 1<<40)
		})
		lead, key := c.LeaderOf(1), c.KeyOf(1, 3)
		_, err := c.Put(key, "value", nil)
		require.NoError(t, err)
		disks[uint64(lead+1)].Free.Store(1 << 20)
		testutil.Eventually(t, "the leader becomes read-only", func() bool {
			return c.Nodes[lead].Cluster.Disk.ReadOnlyReason() != ""
		})
		servertest.Within(t, time.Minute, "a new leader accepts writes", func() bool {
			_, err := c.Put(key, "again", nil)
			return err == nil
		})
		now := c.LeaderOf(1)
		require.NotEqual(t, lead, now)
		_, err = c.ClusterClient(now).TransferLeader(servertest.Context(t), &kvdv1.TransferLeaderRequest{
			Shard: 1, ToNode: uint64(lead + 1),
		})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED)
		require.ErrorContains(t, err, fmt.Sprintf("node %d", lead+1))
	})
}

// A put whose chunks and commit meet a full leader succeeds once leadership has moved.
func TestPutOutlastsFullLeader(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 3, func(cfg *server.Config) { servertest.UseFakeDisk(cfg, 1<<40) })
		sdk, err := core.Dial(t.Context(), core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()}, Dialer: servertest.Dial, Transport: kvd.TransportGRPC,
		}})
		require.NoError(t, err)
		defer func() { require.NoError(t, sdk.Close()) }()
		for _, size := range []int{10, 4 << 20} {
			restore := fillDisk(t, c.Nodes[c.LeaderOf(1)])
			_, err = sdk.Put(t.Context(), []byte(c.KeyOf(1, 3)), servertest.RandomValue(size))
			require.NoError(t, err)
			restore()
		}
		for _, n := range c.Nodes {
			fillDisk(t, n)
		}
		_, err = sdk.Put(t.Context(), []byte(c.KeyOf(1, 3)), servertest.RandomValue(4<<20))
		require.ErrorIs(t, err, kvd.ErrReadOnly)
	})
}

// Because deletes reclaim disk space, a node accepts them until its free space falls to half of
// MinFreeDisk.
func TestFullDiskAllowsDeletes(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	var disk *servertest.FakeDisk
	c := servertest.Start(t, 1, 1, func(cfg *server.Config) { disk = servertest.UseFakeDisk(cfg, 1<<40) })
	_, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	cl, err := core.Dial(servertest.Context(t), core.Config{Config: kvd.Config{
		Endpoints: []string{c.Nodes[0].Address()}, CallTimeout: 20 * time.Second,
	}})
	require.NoError(t, err)
	defer func() { require.NoError(t, cl.Close()) }()
	setFree := func(left uint64) {
		disk.Free.Store(left)
		testutil.Eventually(t, "the node detects the low disk space", func() bool {
			return c.Nodes[0].Cluster.Disk.ReadOnlyReason() != "" &&
				c.Nodes[0].Cluster.Disk.Critical() == (left < servertest.MinFreeDisk/2)
		})
	}
	setFree(servertest.MinFreeDisk - 1)
	_, err = cl.Put(servertest.Context(t), []byte("key"), []byte("other"))
	require.ErrorIs(t, err, kvd.ErrReadOnly)
	_, err = cl.Delete(servertest.Context(t), []byte("key"))
	require.NoError(t, err)
	setFree(servertest.MinFreeDisk/2 - 1)
	_, err = cl.Delete(servertest.Context(t), []byte("key"))
	require.ErrorIs(t, err, kvd.ErrReadOnly)
}

// Deleting the values that filled the disk frees their disk space, even in shards that receive no
// further writes.
func TestFullDiskRecoversAfterDeletes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const capacity, shards = 4 << 20, 8
		c := servertest.Start(t, 1, shards, func(cfg *server.Config) {
			servertest.UseFakeDisk(cfg, servertest.MinFreeDisk*3/2+capacity)
		})
		n, value := c.Nodes[0], strings.Repeat("v", 1<<20)
		var keys []string
		for n.Cluster.Disk.ReadOnlyReason() == "" {
			key := fmt.Sprint("key-", len(keys))
			_, err := c.Put(key, value, nil)
			require.NoError(t, err)
			keys = append(keys, key)
		}
		require.Len(t, keys, (servertest.MinFreeDisk/2+capacity)>>20,
			"each value is stored once and the limit applies at once")
		time.Sleep(time.Minute)
		for _, key := range keys {
			_, err := c.KVClient(0).Delete(t.Context(), &kvdv1.DeleteRequest{NamespaceId: 1, Key: []byte(key)})
			require.NoError(t, err)
		}
		servertest.Within(t, 10*time.Second, "the space returns", func() bool {
			return n.Store.Engine.Metrics().ValueBytes == 0 && n.Cluster.Disk.ReadOnlyReason() == ""
		})
		_, err := c.Put("key", value, nil)
		require.NoError(t, err)
	})
}

// Leaders do not know how much space their followers have.
func TestSmallFollowerRecoversAfterDeletes(t *testing.T) {
	testutil.Slow(t)
	const room = 6 << 20
	servertest.Virtual(t, func(t *testing.T) {
		c := damageFixture{Cluster: servertest.Start(t, 3, 2, func(cfg *server.Config) {
			cfg.DisableBalancing = false
			cfg.ChunkGrace = time.Second
			if servertest.FounderID(cfg) == 3 {
				servertest.UseFakeDisk(cfg, servertest.MinFreeDisk/2+room)
			}
		})}
		c.cfg = core.Config{Config: kvd.Config{
			Endpoints: []string{c.Nodes[0].Address()},
			Dialer:    servertest.Dial,
			Transport: kvd.TransportGRPC,
		}}
		sdk, err := core.Dial(t.Context(), c.cfg)
		require.NoError(t, err)
		defer func() { require.NoError(t, sdk.Close()) }()
		small := c.Nodes[2]
		caughtUp := func() bool {
			for _, r := range small.Store.Replicas.All() {
				leader := c.Nodes[c.LeaderOf(r.Number)]
				if r.AppliedIndex() < leader.Store.Replicas.Get(r.Number).AppliedIndex() {
					return false
				}
			}
			return true
		}
		testutil.Eventually(t, "the other nodes lead", func() bool { return c.LeaderOf(1) != 2 && c.LeaderOf(2) != 2 })
		// This disk never has room for a snapshot that is larger than the replica. Chunks go to random
		// shards, and those of one could fill it while the other replica has nothing to free.
		keys := []string{c.KeyOf(1, 2), c.KeyOf(2, 2)}
		for _, key := range keys {
			_, err := sdk.Put(t.Context(), []byte(key), servertest.RandomValue(64<<10))
			require.NoError(t, err)
		}
		testutil.Eventually(t, "both replicas have data", caughtUp)
		for i := range 14 {
			_, err := sdk.Put(t.Context(), fmt.Append(nil, i), servertest.RandomValue(2<<20))
			require.NoError(t, err)
			keys = append(keys, fmt.Sprint(i))
		}
		require.False(t, small.Cluster.Disk.HasTemporarySpace(2<<20))
		require.True(t, small.Cluster.Disk.HasTemporarySpace(0), "the node must keep space to recover with")
		require.Contains(t, fmt.Sprint(c.awaitHealth(health.Degraded, health.DiskSpace)), c.Configs[2].DataDir)

		for _, key := range keys {
			_, err := sdk.Delete(t.Context(), []byte(key))
			require.NoError(t, err)
		}
		servertest.Within(t, 2*time.Minute, "the node catches up and frees its disk", func() bool {
			<-time.After(time.Second)
			return caughtUp() && small.Cluster.Disk.HasTemporarySpace(room/2)
		})
	})
}

func TestHealthNamesFullDiskOfStoppedNode(t *testing.T) {
	withDamage(t, func(t *testing.T, c damageFixture) {
		c.StopNode(2)
		stop, err := server.ReportFullDisk(c.Configs[2], 64<<20)
		require.NoError(t, err)
		require.Contains(t, fmt.Sprint(c.awaitHealth(health.Degraded, health.DiskSpace)), c.Configs[2].DataDir)
		slices.Reverse(c.cfg.Endpoints)
		c.requireValue("x", "old")
		stop()
		c.MustStart(2)
		c.awaitHealth(health.Healthy, "")
	})
}

// recreateReplica sends the request by which a leader replaces a replica with an empty one.
func recreateReplica(ctx context.Context, from, to *servertest.Node, shard uint32, term uint64) error {
	_, err := to.Store.Replicas.Replica(ctx, &kvdv1.ReplicaRequest{
		From:          from.Cluster.Members.Self(),
		ToIncarnation: to.Cluster.Members.Self().GetIncarnation(),
		Shard:         shard,
		Term:          term,
		ConfigId:      1,
		Create:        true,
	})
	return err
}
