package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func withBalancing(cfg *server.Config)     { cfg.DisableBalancing = false }
func withFastReplace(cfg *server.Config)   { cfg.ReplaceAfter = 2 * time.Second }
func withSlowSnapshots(cfg *server.Config) { cfg.SnapshotRate = 64 << 10 }

func stateOf(c *servertest.Cluster, id uint64) kvdv1.NodeState {
	return c.MetaLeader().Cluster.Registry.Find(id).GetState()
}

func drain(c *servertest.Cluster, via int, req *kvdv1.DrainRequest) error {
	_, err := c.ClusterClient(via).Drain(servertest.Context(c.T), req)
	return err
}

func decommission(c *servertest.Cluster, via int, id uint64) error {
	_, err := c.ClusterClient(via).Decommission(servertest.Context(c.T), &kvdv1.DecommissionRequest{NodeId: id})
	return err
}

// awaitPlacement waits until every shard is on exactly the given nodes.
func awaitPlacement(c *servertest.Cluster, nodes ...uint64) {
	c.T.Helper()
	testutil.Eventually(c.T, fmt.Sprint("all shards are on nodes ", nodes), func() bool {
		return c.AllShards(c.Configs[0].Shards, func(v []uint64) bool { return slices.Equal(v, nodes) })
	})
}

func awaitVoterIDs(c *servertest.Cluster, nodes ...uint64) {
	c.T.Helper()
	testutil.Eventually(c.T, fmt.Sprint("the meta voters are ", nodes), func() bool {
		return slices.Equal(c.MetaVoters(), nodes)
	})
}

// leaderCount returns the number of shards that the node at index i leads.
func leaderCount(c *servertest.Cluster, i int) (n int) {
	for _, r := range c.Nodes[i].Replicas() {
		if r.ServedTerm() != 0 {
			n++
		}
	}
	return n
}

// putBulk stores "value" under "key", plus the given number of MiB of filler data. With
// withSlowSnapshots, each MiB takes 16 seconds to move.
func putBulk(c *servertest.Cluster, mib int) {
	c.T.Helper()
	for i := range 2 * mib {
		_, err := c.Put(fmt.Sprint("large-", i), strings.Repeat("x", 512<<10), nil)
		require.NoError(c.T, err)
	}
	_, err := c.Put("key", "value", nil)
	require.NoError(c.T, err)
}

func requireGet(c *servertest.Cluster, key, want string) {
	c.T.Helper()
	resp, err := c.Get(key)
	require.NoError(c.T, err)
	require.Equal(c.T, want, string(resp.GetValue()))
}

func TestDrainAndDecommissionUnderLoad(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.StartAlone(t, 4)
	addNodes(c, 3)
	testutil.Eventually(t, "three replicas per shard are spread over four nodes", func() bool {
		return c.AllShards(4, func(v []uint64) bool { return len(v) == 3 }) &&
			!slices.ContainsFunc(c.Nodes, func(n *servertest.Node) bool { return len(n.Replicas()) == 0 })
	})
	l := startLoad(c, 2)
	require.NoError(t, drain(c, 1, &kvdv1.DrainRequest{NodeId: 2}))
	testutil.Eventually(t, "node 2 is empty", func() bool {
		m := memberStatus(c, 2)
		return m.GetReplicas() == 0 && m.GetLeaders() == 0 && len(c.Nodes[1].Replicas()) == 0
	})
	awaitPlacement(c, 1, 3, 4)
	servertest.RequireInvalidArgument(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 3}))
	require.Equal(t, meta.Active, stateOf(c, 3))

	require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
	testutil.Eventually(t, "replicas return to node 2", func() bool { return memberStatus(c, 2).GetReplicas() >= 2 })

	require.NoError(t, decommission(c, 3, 1))
	testutil.Eventually(t, "node 1 stops itself", func() bool { return len(c.Nodes[0].Fatal()) > 0 })
	require.ErrorIs(t, <-c.Nodes[0].Fatal(), server.ErrRefused)
	c.StopNode(0)
	require.Equal(t, meta.Removed, memberStatus(c, 1).GetNode().GetState())
	l.end()
	awaitPlacement(c, 2, 3, 4)
	require.ErrorIs(t, c.StartNode(0), server.ErrRefused)
	servertest.RequireInvalidArgument(t, decommission(c, 2, 4))
}

func TestDrainLeadersOnly(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 3)
		servertest.RequireInvalidArgument(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2}))
		c.LeadMeta(1)
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true}))
		testutil.Eventually(t, "node 2 leads no group", func() bool {
			return c.MetaLeader() != c.Nodes[1] && leaderCount(c, 0)+leaderCount(c, 2) == 3
		})
		require.Zero(t, memberStatus(c, 2).GetLeaders())
		require.EqualValues(t, 3, memberStatus(c, 2).GetReplicas())
		require.Equal(t, []uint64{1, 2, 3}, c.MetaVoters())
		awaitPlacement(c, 1, 2, 3)
	})
}

func TestInvalidStateChanges(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		_, err := c.Nodes[0].Cluster.Meta.ProposeNode(servertest.Context(t), joinOp(5, servertest.FreeAddrs(t, 1)[0]))
		require.NoError(t, err)
		for _, req := range []*kvdv1.DrainRequest{
			{NodeId: 1}, {NodeId: 1, LeadersOnly: true}, {NodeId: 2, Undo: true},
		} {
			servertest.RequireInvalidArgument(t, drain(c, 0, req))
		}
		servertest.RequireInvalidArgument(t, decommission(c, 0, 1))
		servertest.RequireInvalidArgument(t, decommission(c, 0, 7))
		require.Equal(t, meta.Active, stateOf(c, 1))
		require.Equal(t, meta.Joining, stateOf(c, 2))
	})
}

func TestConcurrentDrainsLeaveEnoughNodes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 4, 2)
		errs := make([]error, 3)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { errs[i] = drain(c, i, &kvdv1.DrainRequest{NodeId: uint64(i) + 2}) })
		}
		wg.Wait()
		errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
		require.Len(t, errs, 2)
		for _, err := range errs {
			servertest.RequireInvalidArgument(t, err)
		}
	})
}

func TestReadOnlyNodeGetsNoLeaders(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 3, withBalancing)
		balanced := func() bool { return leaderCount(c, 0) == 1 && leaderCount(c, 1) == 1 && leaderCount(c, 2) == 1 }
		testutil.Eventually(t, "leaders are balanced", balanced)
		restart := func(minFreeDisk uint64) {
			c.StopNode(2)
			c.Configs[2].MinFreeDisk = minFreeDisk
			require.NoError(t, c.StartNode(2))
		}
		restart(1 << 62)
		testutil.Eventually(t, "nodes 1 and 2 lead all shards", func() bool {
			return leaderCount(c, 0)+leaderCount(c, 1) == 3
		})
		for round := range uint32(4) {
			c.AwaitSchedulerRounds(1)
			require.Zero(t, leaderCount(c, 2))
			key := c.KeyOf(round%3+1, 3)
			_, err := c.Put(key, fmt.Sprint(round), nil)
			require.NoError(t, err)
			requireGet(c, key, fmt.Sprint(round))
		}
		awaitPlacement(c, 1, 2, 3)
		restart(1)
		testutil.Eventually(t, "leaders are balanced again", balanced)
	})
}

// A leader whose disk fills up gives up leadership without waiting for a slow replica move to
// finish.
func TestFullLeaderOfMovingShard(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		disks := map[uint64]*servertest.FakeDisk{}
		c := servertest.Start(t, 3, 1, withSlowSnapshots,
			func(cfg *server.Config) { disks[servertest.FounderID(cfg)] = servertest.UseFakeDisk(cfg, 1<<40) })
		putBulk(c, 4)
		leader := c.LeaderOf(1)
		addNodes(c, 1)
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: uint64((leader+1)%3 + 1)}))
		moving := func() bool { return slices.Contains(c.Nodes[leader].Replica(1).Raft.Status().Conf.GetLearners(), 4) }
		testutil.Eventually(t, "the move starts", moving)
		disks[uint64(leader+1)].Free.Store(1 << 20)
		testutil.Eventually(t, "the leader is read-only", func() bool {
			return c.Nodes[leader].Cluster.Disk.ReadOnlyReason() != ""
		})
		testutil.Eventually(t, "a new leader accepts writes", func() bool {
			_, err := c.Put("key", "again", nil)
			return err == nil
		})
		require.True(t, moving())
	})
}

func TestStoppingNodeGetsNoLeaders(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 12, withBalancing)
		testutil.Eventually(t, "leaders are balanced", func() bool {
			return leaderCount(c, 0) == 4 && leaderCount(c, 1) == 4 && leaderCount(c, 2) == 4
		})
		c.LeadMeta(0)
		n := c.Nodes[1]
		<-n.Life.Proposals.Close() // reject new proposals, as Node.Stop does
		n.Store.Replicas.TransferLeadership(servertest.Context(t), nil)
		for range 500 {
			require.Zero(t, leaderCount(c, 1))
			time.Sleep(10 * time.Millisecond)
		}
	})
}

// A node that is behind in one shard is made the leader of none, either by the scheduler or by a node
// that stops. The test needs real time, because the stalled applier waits for a mutex.
func TestNodeThatIsCatchingUpGetsNoLeaders(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	const shards = 6
	c := servertest.Start(t, 3, shards, withBalancing)
	testutil.Eventually(t, "leaders are balanced", func() bool {
		return leaderCount(c, 0) == 2 && leaderCount(c, 1) == 2 && leaderCount(c, 2) == 2
	})
	const slow = 0 // the lowest ID, which wins a tie between equally long logs
	stalled := uint32(1)
	for c.LeaderOf(stalled) == slow {
		stalled++
	}
	resume := c.Stall(slow, stalled)
	key := c.KeyOf(stalled, shards)
	for range 2 * raft.MaxFollowerLag {
		_, err := c.Put(key, "value", nil)
		require.NoError(t, err)
	}
	testutil.Eventually(t, "the backlog is noticed", func() bool {
		return len(c.Nodes[1].Cluster.Controller.CatchingUp(servertest.Context(t))) == 1
	})
	require.ErrorContains(t, c.Nodes[slow].CheckReady(servertest.Context(t)), "catching up")

	c.Nodes[slow].Store.Replicas.TransferLeadership(servertest.Context(t), nil)
	metaLeader := c.MetaLeader().Cluster.Controller
	for range 2 {
		last := metaLeader.LastRound()
		testutil.Eventually(t, "the scheduler runs", func() bool { return metaLeader.LastRound().After(last) })
	}
	require.Zero(t, leaderCount(c, slow))
	c.StopNode(1)
	require.Zero(t, leaderCount(c, slow))

	resume()
	testutil.Eventually(t, "the node gets its share", func() bool { return leaderCount(c, slow) == shards/2 })
}

func TestDeadNodeIsReplaced(t *testing.T) {
	run := func(t *testing.T, c *servertest.Cluster) {
		c.StopNode(2)
		awaitPlacement(c, 1, 2, 4)
		require.Equal(t, meta.Active, stateOf(c, 3), "a dead node remains a member")
		require.NoError(t, c.StartNode(2))
		testutil.Eventually(t, "node 3 deletes its stale replicas", func() bool { return len(c.Nodes[2].Replicas()) == 0 })
	}
	t.Run("idle", func(t *testing.T) {
		servertest.Virtual(t, func(t *testing.T) { run(t, servertest.Start(t, 4, 4, withFastReplace)) })
	})
	t.Run("under load", func(t *testing.T) {
		testutil.Slow(t)
		c := servertest.Start(t, 4, 2, withFastReplace)
		l := startLoad(c, 1)
		run(t, c)
		l.end()
	})
}

// A dead node is replaced even if all other nodes have restarted since it died and so have no
// record of when it was last seen.
func TestNodeDeadBeforeRestartIsReplaced(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2, withFastReplace)
		c.Stop()
		for i, err := range c.StartNodes(0, 1) {
			require.NoError(t, err, "node %d", i+1)
		}
		addNodes(c, 1)
		awaitPlacement(c, 1, 2, 4)
	})
}

func TestDecommissionDeadNode(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2, func(cfg *server.Config) { cfg.Zone = fmt.Sprint("zone-", servertest.FounderID(cfg)) })
		putBulk(c, 0)
		c.StopNode(2)
		servertest.RequireInvalidArgument(t, decommission(c, 0, 3))
		addNodes(c, 1)
		require.Equal(t, "zone-3", memberStatus(c, 3).GetNode().GetZone())
		require.NoError(t, decommission(c, 0, 3))
		awaitPlacement(c, 1, 2, 4)
		awaitVoterIDs(c, 1, 2, 4)
		testutil.Eventually(t, "node 3 is removed", func() bool { return stateOf(c, 3) == meta.Removed })
		requireGet(c, "key", "value")
	})
}

// startMovingOnlyReplica returns a cluster whose only replica is slowly moving from node 1, which
// is being decommissioned, to node 2, which is already the only meta voter.
func startMovingOnlyReplica(t *testing.T) *servertest.Cluster {
	c := servertest.Start(t, 1, 1, withSlowSnapshots)
	putBulk(c, 4)
	addNodes(c, 1)
	require.NoError(t, decommission(c, 1, 1))
	awaitVoterIDs(c, 2)
	testutil.Eventually(t, "the move starts", func() bool { return c.Nodes[1].Replica(1) != nil })
	require.Zero(t, c.Nodes[1].Replica(1).AppliedIndex())
	return c
}

// Decommissioning cannot be undone, so it must wait for an unreachable node that holds the only
// replica of a shard.
func TestDecommissionWaitsForOnlyReplica(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := startMovingOnlyReplica(t)
		c.Nodes[0].Life.Set(lifecycle.Hosting) // makes the node reject the scheduler's polls
		c.AwaitSchedulerRounds(3)
		c.Nodes[0].Life.Set(lifecycle.Serving)
		require.Equal(t, meta.Decommissioning, stateOf(c, 1))

		c.StopNode(0)
		c.AwaitSchedulerRounds(3)
		require.Equal(t, meta.Decommissioning, stateOf(c, 1))
		require.NoError(t, c.StartNode(0))
		requireGet(c, "key", "value")
	})
}

// All three nodes that hold a shard are decommissioned at once. They must not be removed before the
// shard has moved, even if they stop responding to the scheduler's polls.
func TestDecommissionWaitsForAllReplicas(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1, withSlowSnapshots)
		putBulk(c, 4)
		addNodes(c, 3)
		for id := uint64(1); id <= 3; id++ {
			require.NoError(t, decommission(c, 3, id))
		}
		awaitVoterIDs(c, 4, 5, 6)
		testutil.Eventually(t, "the move starts", func() bool {
			return slices.ContainsFunc(c.Nodes[3:], func(n *servertest.Node) bool { return n.Replica(1) != nil })
		})
		for _, n := range c.Nodes[:3] {
			n.Life.Set(lifecycle.Hosting)
		}
		c.AwaitSchedulerRounds(3)
		for _, n := range c.Nodes[:3] {
			n.Life.Set(lifecycle.Serving)
			require.Equal(t, meta.Decommissioning, stateOf(c, n.Cluster.Members.NodeID()))
		}
	})
}

func TestRebalance(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 6, func(cfg *server.Config) { cfg.ReplaceAfter = 8 * time.Second })
		rebalance := func(dryRun bool) *kvdv1.RebalanceResponse {
			resp, err := c.ClusterClient(0).Rebalance(servertest.Context(t), &kvdv1.RebalanceRequest{DryRun: dryRun})
			require.NoError(t, err)
			return resp
		}
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true}))
		testutil.Eventually(t, "node 2 leads no group", func() bool {
			return leaderCount(c, 0)+leaderCount(c, 2) == 6 && c.MetaLeader() != c.Nodes[1]
		})
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
		// The new leaders need a tick to learn that node 2 has caught up.
		testutil.Eventually(t, "moves are planned", func() bool { return len(rebalance(true).GetMoves()) > 0 })
		for _, m := range rebalance(true).GetMoves() {
			require.True(t, m.GetLeader(), "replicas are already balanced: %v", m)
		}
		c.AwaitSchedulerRounds(2)
		require.Zero(t, leaderCount(c, 1), "a dry run does not start balancing")
		rebalance(false)
		testutil.Eventually(t, "leaders return to node 2", func() bool { return leaderCount(c, 1) == 2 })

		c.StopNode(1)
		for _, m := range rebalance(true).GetMoves() {
			require.NotEqual(t, uint64(2), m.GetAdd(), "planned a move to an unreachable node: %v", m)
		}
		testutil.Eventually(t, "the dead node is reported", func() bool { return len(rebalance(true).GetProblems()) > 0 })
	})
}

func TestTransferLeader(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		transfer := func(to int) error {
			req := &kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(to + 1)}
			_, err := c.ClusterClient(c.LeaderOf(1)).TransferLeader(servertest.Context(t), req)
			return err
		}
		to := (c.LeaderOf(1) + 1) % 3
		require.NoError(t, transfer(to))
		require.Equal(t, to, c.LeaderOf(1))
		servertest.RequireInvalidArgument(t, transfer(8))
	})
}

// requireMetaCommits checks that the meta group can commit, by creating a namespace through the
// node at index i.
func requireMetaCommits(c *servertest.Cluster, i int) {
	c.T.Helper()
	_, err := c.ClusterClient(i).CreateNamespace(servertest.Context(c.T), &kvdv1.CreateNamespaceRequest{Name: "probe"})
	require.NoError(c.T, err)
}

// After a dead voter is replaced, the meta group survives the loss of another.
func TestDeadMetaVoterIsReplaced(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 4, 1, withFastReplace)
		awaitVoterIDs(c, 1, 2, 3)
		c.StopNode(1)
		awaitVoterIDs(c, 1, 3, 4)
		c.StopNode(2)
		requireMetaCommits(c, 3)
		require.NoError(t, c.StartNode(1))
		require.NoError(t, c.StartNode(2))
		testutil.Eventually(t, "node 2 catches up", func() bool {
			return c.Nodes[1].Cluster.Namespaces.ByName("probe") != nil
		})
		testutil.Eventually(t, "there are three voters", func() bool { return len(c.MetaVoters()) == 3 })
	})
}

func TestDrainedNodesLoseMetaVotes(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		c.SetNodeState(2, meta.Draining)
		c.SetNodeState(3, meta.Draining)
		awaitVoterIDs(c, 1)
		c.StopNode(1)
		c.StopNode(2)
		requireMetaCommits(c, 0)
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
	})
}

func TestDrainOnlyMetaVoter(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 1)
		addNodes(c, 1)
		require.Equal(t, []uint64{1}, c.MetaVoters())
		require.NoError(t, drain(c, 0, &kvdv1.DrainRequest{NodeId: 1}))
		awaitVoterIDs(c, 2)
		awaitPlacement(c, 2)
		c.StopNode(0)
		requireMetaCommits(c, 1)
	})
}

// An empty replica must not serve stale reads: it would report existing keys as missing.
func TestEmptyReplicaServesNoReads(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := startMovingOnlyReplica(t)
		dial := func(consistency kvd.Consistency) *core.Client {
			cl, err := core.Dial(servertest.Context(t), core.Config{Config: kvd.Config{
				Endpoints: []string{c.Nodes[1].Address(), c.Configs[0].ListenAddr}, Dialer: servertest.Dial,
				Transport: kvd.TransportGRPC, Consistency: consistency, CallTimeout: 20 * time.Second,
			}})
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, cl.Close()) })
			return cl
		}
		stale := dial(kvd.Stale)
		for range 50 {
			v, err := stale.Get(servertest.Context(t), []byte("key"))
			require.NoError(t, err)
			require.Equal(t, "value", string(v.Data))
			keys := 0
			for _, err := range stale.List(servertest.Context(t), nil, core.ListConsistency(kvd.Stale)) {
				require.NoError(t, err)
				keys++
			}
			require.Equal(t, 9, keys)
		}
		// With the only complete replica down, a new client gets an error instead of "not found".
		c.StopNode(0)
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		_, err := dial(kvd.Stale).Get(ctx, []byte("key"))
		require.Error(t, err)
		require.False(t, errors.Is(err, kvd.ErrNotFound), "%v", err)
		require.Zero(t, c.Nodes[1].Replica(1).AppliedIndex())
	})
}

// During a rolling restart, the second node is not safe to stop while the first receives a
// snapshot.
func TestNodeIsUnsafeToStopDuringPeerCatchUp(t *testing.T) {
	testutil.Slow(t)
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1, func(cfg *server.Config) {
			cfg.SnapshotRate, cfg.LogRetainEntries, cfg.LogRetainBytes = 64<<10, 4, 4<<10
		})
		leader := c.LeaderOf(1)
		first, second := (leader+1)%3, (leader+2)%3
		c.StopNode(first)
		putBulk(c, 4)
		g := c.Nodes[leader].Replica(1).Raft
		testutil.Eventually(t, "the log is truncated", func() bool {
			require.NoError(t, errors.Join(c.Nodes[leader].Store.Engine.Flush(), c.Nodes[second].Store.Engine.Flush()))
			_, err := c.Put("small", "x", nil)
			require.NoError(t, err)
			return g.Status().FirstIndex > 9 && c.Nodes[second].Replica(1).Raft.Status().FirstIndex > 9
		})
		require.NoError(t, c.StartNode(first))
		testutil.Eventually(t, "the restarted node is receiving a snapshot", func() bool {
			for _, f := range slices.Concat(g.Status().Followers, c.Nodes[second].Replica(1).Raft.Status().Followers) {
				if uint64(f.Node) == uint64(first+1) && f.Snapshot {
					return true
				}
			}
			return false
		})
		adm, err := admin.Dial(kvd.Config{Endpoints: []string{c.Nodes[leader].Address()}, Dialer: servertest.Dial})
		require.NoError(t, err)
		defer func() { require.NoError(t, adm.Close()) }()
		// Check whether the node is safe to stop right after the leadership transfer, as kvctl
		// drain does.
		testutil.Eventually(t, "leadership is transferred", func() bool {
			_, err := c.Nodes[leader].Cluster.Controller.TransferLeader(servertest.Context(t),
				&kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(second + 1)})
			return err == nil || c.Nodes[second].Replica(1).ServedTerm() != 0
		})
		leader, second = second, leader
		s, err := adm.Report(servertest.Context(t))
		require.NoError(t, err)
		_, soon := health.QuorumWithout(s, uint64(second+1))

		c.StopNode(second)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_, err = c.KVClient(leader).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("after"), Value: []byte("x")})
		require.Error(t, err, "the shard has no quorum for writes")
		require.Contains(t, soon, uint32(1), "the health check did not predict the outage")
	})
}

// A wrong shard map cannot cause data loss: only the shard's leader can confirm a replica's
// removal.
func TestWrongShardMapDeletesNoReplica(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2)
		op := &kvdv1.ShardOp{Reports: []*kvdv1.ShardReport{{Shard: 1, ConfigId: 1 << 40, Voters: []uint64{7}}}}
		leader, cmd := c.MetaLeader(), &kvdv1.Command{Op: &kvdv1.Command_Shard{Shard: op}}
		_, _, err := proposal.Submit(servertest.Context(t), leader.Life, 0, leader.Store.Host.Group(0), cmd)
		require.NoError(t, err)
		for _, n := range c.Nodes {
			testutil.Eventually(t, "the report is applied", func() bool {
				return n.Cluster.ShardMap.Observed(1).GetConfigId() == 1<<40
			})
			r := n.Replica(1)
			require.NotNil(t, r)
			if !r.Raft.Status().Leading {
				require.Error(t, n.Store.Reconciler.Step(servertest.Context(t), r))
				require.Same(t, r, n.Replica(1))
			}
		}
		awaitPlacement(c, 1, 2, 3)
	})
}

func memberStatus(c *servertest.Cluster, id uint64) *kvdv1.MemberStatus {
	for i, n := range c.Nodes {
		if n != nil {
			for _, m := range c.Members(i).GetMembers() {
				if m.GetNode().GetNodeId() == id {
					return m
				}
			}
		}
	}
	return nil
}

func joinOp(incarnation uint64, addr string) *kvdv1.NodeOp {
	return &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: &kvdv1.NodeRecord{Incarnation: incarnation, Address: addr}}}
}

func TestSchedulerWarnsOfFailedMoves(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		log := &servertest.LogBuffer{}
		c := servertest.Start(t, 3, 1, withFastReplace, func(cfg *server.Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		})
		c.LeadMeta(0)
		spare := c.AddNode(c.Configs[0].ListenAddr)
		c.MustStart(spare)
		testutil.Eventually(t, "the spare node is active", func() bool {
			return stateOf(c, c.Nodes[spare].Cluster.Members.NodeID()) == meta.Active
		})

		// The leader must replace the stopped node's replica, but cannot propose the move.
		<-c.Nodes[0].Life.Proposals.Close()
		c.StopNode(2)
		testutil.Eventually(t, "the failure is logged", func() bool { return log.Count("failed to schedule") > 0 })
	})
}
