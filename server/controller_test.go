package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/test/testutil"
)

func withBalancing(cfg *Config)     { cfg.DisableBalancing = false }
func withFastReplace(cfg *Config)   { cfg.ReplaceAfter = 2 * time.Second }
func withSlowSnapshots(cfg *Config) { cfg.SnapshotRate = 64 << 10 }

func (c *testCluster) stateOf(id uint64) kvdv1.NodeState {
	return c.metaLeader().cluster.Registry.Find(id).GetState()
}

func (c *testCluster) drain(via int, req *kvdv1.DrainRequest) error {
	_, err := c.cluster(via).Drain(testContext(c.t), req)
	return err
}

func (c *testCluster) decommission(via int, id uint64) error {
	_, err := c.cluster(via).Decommission(testContext(c.t), &kvdv1.DecommissionRequest{NodeId: id})
	return err
}

// awaitPlacement waits until every shard is on exactly the given nodes.
func (c *testCluster) awaitPlacement(nodes ...uint64) {
	c.t.Helper()
	eventually(c.t, fmt.Sprint("all shards are on nodes ", nodes), func() bool {
		return c.spread(c.cfgs[0].Shards, func(v []uint64) bool { return slices.Equal(v, nodes) })
	})
}

func (c *testCluster) awaitVoterIDs(nodes ...uint64) {
	c.t.Helper()
	eventually(c.t, fmt.Sprint("the meta voters are ", nodes), func() bool { return slices.Equal(c.voters(), nodes) })
}

// leaderCount returns the number of shards that the node at index i leads.
func (c *testCluster) leaderCount(i int) (n int) {
	for _, r := range c.nodes[i].localShards() {
		if r.ServedTerm() != 0 {
			n++
		}
	}
	return n
}

// rounds waits until the replica scheduler has run n more times.
func (c *testCluster) rounds(n int) {
	c.t.Helper()
	for range n {
		now := time.Now()
		eventually(c.t, "the scheduler runs", func() bool { return c.metaLeader().cluster.Controller.LastRound().After(now) })
	}
}

// putBulk stores "value" under "key", plus the given number of MiB of filler data. With
// withSlowSnapshots, each MiB takes 16 seconds to move.
func (c *testCluster) putBulk(mib int) {
	c.t.Helper()
	for i := range 2 * mib {
		_, err := c.put(fmt.Sprint("large-", i), strings.Repeat("x", 512<<10), nil)
		require.NoError(c.t, err)
	}
	_, err := c.put("key", "value", nil)
	require.NoError(c.t, err)
}

func (c *testCluster) requireGet(key, want string) {
	c.t.Helper()
	resp, err := c.get(key)
	require.NoError(c.t, err)
	require.Equal(c.t, want, string(resp.GetValue()))
}

func requireInvalidArgument(t testing.TB, err error) {
	t.Helper()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
}

func TestDrainAndDecommissionUnderLoad(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startAlone(t, 4)
	c.addNodes(3)
	eventually(t, "three replicas per shard are spread over four nodes", func() bool {
		return c.spread(4, func(v []uint64) bool { return len(v) == 3 }) &&
			!slices.ContainsFunc(c.nodes, func(n *Node) bool { return len(n.localShards()) == 0 })
	})
	l := c.startLoad(2)
	require.NoError(t, c.drain(1, &kvdv1.DrainRequest{NodeId: 2}))
	eventually(t, "node 2 is empty", func() bool {
		m := c.member(2)
		return m.GetReplicas() == 0 && m.GetLeaders() == 0 && len(c.nodes[1].localShards()) == 0
	})
	c.awaitPlacement(1, 3, 4)
	requireInvalidArgument(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 3}))
	require.Equal(t, meta.Active, c.stateOf(3))

	require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
	eventually(t, "replicas return to node 2", func() bool { return c.member(2).GetReplicas() >= 2 })

	require.NoError(t, c.decommission(3, 1))
	eventually(t, "node 1 stops itself", func() bool { return len(c.nodes[0].Fatal()) > 0 })
	require.ErrorIs(t, <-c.nodes[0].Fatal(), ErrRefused)
	c.stopNode(0)
	require.Equal(t, meta.Removed, c.member(1).GetNode().GetState())
	l.end()
	c.awaitPlacement(2, 3, 4)
	require.ErrorIs(t, c.start(0), ErrRefused)
	requireInvalidArgument(t, c.decommission(2, 4))
}

func TestDrainLeadersOnly(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 3)
		requireInvalidArgument(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2}))
		c.leadMeta(1)
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true}))
		eventually(t, "node 2 leads no group", func() bool {
			return c.metaLeader() != c.nodes[1] && c.leaderCount(0)+c.leaderCount(2) == 3
		})
		require.Zero(t, c.member(2).GetLeaders())
		require.EqualValues(t, 3, c.member(2).GetReplicas())
		require.Equal(t, []uint64{1, 2, 3}, c.voters())
		c.awaitPlacement(1, 2, 3)
	})
}

func TestInvalidStateChanges(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		_, err := c.nodes[0].cluster.Meta.ProposeNode(testContext(t), joinOp(5, freeAddrs(t, 1)[0]))
		require.NoError(t, err)
		for _, req := range []*kvdv1.DrainRequest{
			{NodeId: 1}, {NodeId: 1, LeadersOnly: true}, {NodeId: 2, Undo: true},
		} {
			requireInvalidArgument(t, c.drain(0, req))
		}
		requireInvalidArgument(t, c.decommission(0, 1))
		requireInvalidArgument(t, c.decommission(0, 7))
		require.Equal(t, meta.Active, c.stateOf(1))
		require.Equal(t, meta.Joining, c.stateOf(2))
	})
}

func TestConcurrentDrainsLeaveEnoughNodes(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 4, 2)
		errs := make([]error, 3)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { errs[i] = c.drain(i, &kvdv1.DrainRequest{NodeId: uint64(i) + 2}) })
		}
		wg.Wait()
		errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
		require.Len(t, errs, 2)
		for _, err := range errs {
			requireInvalidArgument(t, err)
		}
	})
}

func TestReadOnlyNodeGetsNoLeaders(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 3, withBalancing)
		balanced := func() bool { return c.leaderCount(0) == 1 && c.leaderCount(1) == 1 && c.leaderCount(2) == 1 }
		eventually(t, "leaders are balanced", balanced)
		restart := func(minFreeDisk uint64) {
			c.stopNode(2)
			c.cfgs[2].MinFreeDisk = minFreeDisk
			require.NoError(t, c.start(2))
		}
		restart(1 << 62)
		eventually(t, "nodes 1 and 2 lead all shards", func() bool { return c.leaderCount(0)+c.leaderCount(1) == 3 })
		for round := range uint32(4) {
			c.rounds(1)
			require.Zero(t, c.leaderCount(2))
			key := c.keyOf(round%3+1, 3)
			_, err := c.put(key, fmt.Sprint(round), nil)
			require.NoError(t, err)
			c.requireGet(key, fmt.Sprint(round))
		}
		c.awaitPlacement(1, 2, 3)
		restart(1)
		eventually(t, "leaders are balanced again", balanced)
	})
}

// A leader whose disk fills up gives up leadership without waiting for a slow replica move to
// finish.
func TestFullLeaderOfMovingShard(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		disks := map[uint64]*fakeDisk{}
		c := startCluster(t, 3, 1, withSlowSnapshots,
			func(cfg *Config) { disks[founderID(cfg)] = withFakeDisk(cfg, 1<<40) })
		c.putBulk(4)
		leader := c.leaderOf(1)
		c.addNodes(1)
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: uint64((leader+1)%3 + 1)}))
		moving := func() bool { return slices.Contains(c.nodes[leader].shard(1).Raft.Status().Conf.GetLearners(), 4) }
		eventually(t, "the move starts", moving)
		disks[uint64(leader+1)].free.Store(1 << 20)
		eventually(t, "the leader is read-only", func() bool { return c.nodes[leader].cluster.Disk.ReadOnlyReason() != "" })
		eventually(t, "a new leader accepts writes", func() bool {
			_, err := c.put("key", "again", nil)
			return err == nil
		})
		require.True(t, moving())
	})
}

func TestStoppingNodeGetsNoLeaders(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 12, withBalancing)
		eventually(t, "leaders are balanced", func() bool {
			return c.leaderCount(0) == 4 && c.leaderCount(1) == 4 && c.leaderCount(2) == 4
		})
		c.leadMeta(0)
		n := c.nodes[1]
		<-n.life.Proposals.Close() // reject new proposals, as Node.Stop does
		n.store.Replicas.TransferLeadership(testContext(t), nil)
		for range 500 {
			require.Zero(t, c.leaderCount(1))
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
	c := startCluster(t, 3, shards, withBalancing)
	eventually(t, "leaders are balanced", func() bool {
		return c.leaderCount(0) == 2 && c.leaderCount(1) == 2 && c.leaderCount(2) == 2
	})
	const slow = 0 // the lowest ID, which wins a tie between equally long logs
	stalled := uint32(1)
	for c.leaderOf(stalled) == slow {
		stalled++
	}
	resume := c.stall(slow, stalled)
	key := c.keyOf(stalled, shards)
	for range 2 * raft.MaxFollowerLag {
		_, err := c.put(key, "value", nil)
		require.NoError(t, err)
	}
	eventually(t, "the backlog is noticed", func() bool {
		return len(c.nodes[1].cluster.Controller.CatchingUp(testContext(t))) == 1
	})
	require.ErrorContains(t, c.nodes[slow].CheckReady(testContext(t)), "catching up")

	c.nodes[slow].store.Replicas.TransferLeadership(testContext(t), nil)
	metaLeader := c.metaLeader().cluster.Controller
	for range 2 {
		last := metaLeader.LastRound()
		eventually(t, "the scheduler runs", func() bool { return metaLeader.LastRound().After(last) })
	}
	require.Zero(t, c.leaderCount(slow))
	c.stopNode(1)
	require.Zero(t, c.leaderCount(slow))

	resume()
	eventually(t, "the node gets its share", func() bool { return c.leaderCount(slow) == shards/2 })
}

func TestDeadNodeIsReplaced(t *testing.T) {
	run := func(t *testing.T, c *testCluster) {
		c.stopNode(2)
		c.awaitPlacement(1, 2, 4)
		require.Equal(t, meta.Active, c.stateOf(3), "a dead node remains a member")
		require.NoError(t, c.start(2))
		eventually(t, "node 3 deletes its stale replicas", func() bool { return len(c.nodes[2].localShards()) == 0 })
	}
	t.Run("idle", func(t *testing.T) {
		virtual(t, func(t *testing.T) { run(t, startCluster(t, 4, 4, withFastReplace)) })
	})
	t.Run("under load", func(t *testing.T) {
		testutil.Slow(t)
		c := startCluster(t, 4, 2, withFastReplace)
		l := c.startLoad(1)
		run(t, c)
		l.end()
	})
}

// A dead node is replaced even if all other nodes have restarted since it died and so have no
// record of when it was last seen.
func TestNodeDeadBeforeRestartIsReplaced(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 2, withFastReplace)
		c.stop()
		for i, err := range c.startAll(0, 1) {
			require.NoError(t, err, "node %d", i+1)
		}
		c.addNodes(1)
		c.awaitPlacement(1, 2, 4)
	})
}

func TestDecommissionDeadNode(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 2, func(cfg *Config) { cfg.Zone = fmt.Sprint("zone-", founderID(cfg)) })
		c.putBulk(0)
		c.stopNode(2)
		requireInvalidArgument(t, c.decommission(0, 3))
		c.addNodes(1)
		require.Equal(t, "zone-3", c.member(3).GetNode().GetZone())
		require.NoError(t, c.decommission(0, 3))
		c.awaitPlacement(1, 2, 4)
		c.awaitVoterIDs(1, 2, 4)
		eventually(t, "node 3 is removed", func() bool { return c.stateOf(3) == meta.Removed })
		c.requireGet("key", "value")
	})
}

// startMovingOnlyReplica returns a cluster whose only replica is slowly moving from node 1, which
// is being decommissioned, to node 2, which is already the only meta voter.
func startMovingOnlyReplica(t *testing.T) *testCluster {
	c := startCluster(t, 1, 1, withSlowSnapshots)
	c.putBulk(4)
	c.addNodes(1)
	require.NoError(t, c.decommission(1, 1))
	c.awaitVoterIDs(2)
	eventually(t, "the move starts", func() bool { return c.nodes[1].shard(1) != nil })
	require.Zero(t, c.nodes[1].shard(1).AppliedIndex())
	return c
}

// Decommissioning cannot be undone, so it must wait for an unreachable node that holds the only
// replica of a shard.
func TestDecommissionWaitsForOnlyReplica(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startMovingOnlyReplica(t)
		c.nodes[0].life.Set(lifecycle.Hosting) // makes the node reject the scheduler's polls
		c.rounds(3)
		c.nodes[0].life.Set(lifecycle.Serving)
		require.Equal(t, meta.Decommissioning, c.stateOf(1))

		c.stopNode(0)
		c.rounds(3)
		require.Equal(t, meta.Decommissioning, c.stateOf(1))
		require.NoError(t, c.start(0))
		c.requireGet("key", "value")
	})
}

// All three nodes that hold a shard are decommissioned at once. They must not be removed before the
// shard has moved, even if they stop responding to the scheduler's polls.
func TestDecommissionWaitsForAllReplicas(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1, withSlowSnapshots)
		c.putBulk(4)
		c.addNodes(3)
		for id := uint64(1); id <= 3; id++ {
			require.NoError(t, c.decommission(3, id))
		}
		c.awaitVoterIDs(4, 5, 6)
		eventually(t, "the move starts", func() bool {
			return slices.ContainsFunc(c.nodes[3:], func(n *Node) bool { return n.shard(1) != nil })
		})
		for _, n := range c.nodes[:3] {
			n.life.Set(lifecycle.Hosting)
		}
		c.rounds(3)
		for _, n := range c.nodes[:3] {
			n.life.Set(lifecycle.Serving)
			require.Equal(t, meta.Decommissioning, c.stateOf(n.cluster.Members.NodeID()))
		}
	})
}

func TestRebalance(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 6, func(cfg *Config) { cfg.ReplaceAfter = 8 * time.Second })
		rebalance := func(dryRun bool) *kvdv1.RebalanceResponse {
			resp, err := c.cluster(0).Rebalance(testContext(t), &kvdv1.RebalanceRequest{DryRun: dryRun})
			require.NoError(t, err)
			return resp
		}
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true}))
		eventually(t, "node 2 leads no group", func() bool {
			return c.leaderCount(0)+c.leaderCount(2) == 6 && c.metaLeader() != c.nodes[1]
		})
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
		// The new leaders need a tick to learn that node 2 has caught up.
		eventually(t, "moves are planned", func() bool { return len(rebalance(true).GetMoves()) > 0 })
		for _, m := range rebalance(true).GetMoves() {
			require.True(t, m.GetLeader(), "replicas are already balanced: %v", m)
		}
		c.rounds(2)
		require.Zero(t, c.leaderCount(1), "a dry run does not start balancing")
		rebalance(false)
		eventually(t, "leaders return to node 2", func() bool { return c.leaderCount(1) == 2 })

		c.stopNode(1)
		for _, m := range rebalance(true).GetMoves() {
			require.NotEqual(t, uint64(2), m.GetAdd(), "planned a move to an unreachable node: %v", m)
		}
		eventually(t, "the dead node is reported", func() bool { return len(rebalance(true).GetProblems()) > 0 })
	})
}

func TestTransferLeader(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		transfer := func(to int) error {
			req := &kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(to + 1)}
			_, err := c.cluster(c.leaderOf(1)).TransferLeader(testContext(t), req)
			return err
		}
		to := (c.leaderOf(1) + 1) % 3
		require.NoError(t, transfer(to))
		require.Equal(t, to, c.leaderOf(1))
		requireInvalidArgument(t, transfer(8))
	})
}

// requireMetaCommits checks that the meta group can commit, by creating a namespace through the
// node at index i.
func (c *testCluster) requireMetaCommits(i int) {
	c.t.Helper()
	_, err := c.cluster(i).CreateNamespace(testContext(c.t), &kvdv1.CreateNamespaceRequest{Name: "probe"})
	require.NoError(c.t, err)
}

// After a dead voter is replaced, the meta group survives the loss of another.
func TestDeadMetaVoterIsReplaced(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 4, 1, withFastReplace)
		c.awaitVoterIDs(1, 2, 3)
		c.stopNode(1)
		c.awaitVoterIDs(1, 3, 4)
		c.stopNode(2)
		c.requireMetaCommits(3)
		require.NoError(t, c.start(1))
		require.NoError(t, c.start(2))
		eventually(t, "node 2 catches up", func() bool { return c.nodes[1].cluster.Namespaces.ByName("probe") != nil })
		eventually(t, "there are three voters", func() bool { return len(c.voters()) == 3 })
	})
}

func TestDrainedNodesLoseMetaVotes(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		c.setNodeState(2, meta.Draining)
		c.setNodeState(3, meta.Draining)
		c.awaitVoterIDs(1)
		c.stopNode(1)
		c.stopNode(2)
		c.requireMetaCommits(0)
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 2, Undo: true}))
	})
}

func TestDrainOnlyMetaVoter(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAlone(t, 1)
		c.addNodes(1)
		require.Equal(t, []uint64{1}, c.voters())
		require.NoError(t, c.drain(0, &kvdv1.DrainRequest{NodeId: 1}))
		c.awaitVoterIDs(2)
		c.awaitPlacement(2)
		c.stopNode(0)
		c.requireMetaCommits(1)
	})
}

// An empty replica must not serve stale reads: it would report existing keys as missing.
func TestEmptyReplicaServesNoReads(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startMovingOnlyReplica(t)
		dial := func(consistency kvd.Consistency) *core.Client {
			cl, err := core.Dial(testContext(t), core.Config{Config: kvd.Config{
				Endpoints: []string{c.nodes[1].Address(), c.cfgs[0].ListenAddr}, Dialer: testDial,
				Transport: kvd.TransportGRPC, Consistency: consistency, CallTimeout: 20 * time.Second,
			}})
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, cl.Close()) })
			return cl
		}
		stale := dial(kvd.Stale)
		for range 50 {
			v, err := stale.Get(testContext(t), []byte("key"))
			require.NoError(t, err)
			require.Equal(t, "value", string(v.Data))
			keys := 0
			for _, err := range stale.List(testContext(t), nil, core.ListConsistency(kvd.Stale)) {
				require.NoError(t, err)
				keys++
			}
			require.Equal(t, 9, keys)
		}
		// With the only complete replica down, a new client gets an error instead of "not found".
		c.stopNode(0)
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		_, err := dial(kvd.Stale).Get(ctx, []byte("key"))
		require.Error(t, err)
		require.False(t, errors.Is(err, kvd.ErrNotFound), "%v", err)
		require.Zero(t, c.nodes[1].shard(1).AppliedIndex())
	})
}

// During a rolling restart, the second node is not safe to stop while the first receives a
// snapshot.
func TestNodeIsUnsafeToStopDuringPeerCatchUp(t *testing.T) {
	testutil.Slow(t)
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1, func(cfg *Config) {
			cfg.SnapshotRate, cfg.LogRetainEntries, cfg.LogRetainBytes = 64<<10, 4, 4<<10
		})
		leader := c.leaderOf(1)
		first, second := (leader+1)%3, (leader+2)%3
		c.stopNode(first)
		c.putBulk(4)
		g := c.nodes[leader].shard(1).Raft
		eventually(t, "the log is truncated", func() bool {
			require.NoError(t, errors.Join(c.nodes[leader].store.Engine.Flush(), c.nodes[second].store.Engine.Flush()))
			_, err := c.put("small", "x", nil)
			require.NoError(t, err)
			return g.Status().FirstIndex > 9 && c.nodes[second].shard(1).Raft.Status().FirstIndex > 9
		})
		require.NoError(t, c.start(first))
		eventually(t, "the restarted node is receiving a snapshot", func() bool {
			for _, f := range slices.Concat(g.Status().Followers, c.nodes[second].shard(1).Raft.Status().Followers) {
				if uint64(f.Node) == uint64(first+1) && f.Snapshot {
					return true
				}
			}
			return false
		})
		adm, err := admin.Dial(kvd.Config{Endpoints: []string{c.nodes[leader].Address()}, Dialer: testDial})
		require.NoError(t, err)
		defer func() { require.NoError(t, adm.Close()) }()
		// Check whether the node is safe to stop right after the leadership transfer, as kvctl
		// drain does.
		eventually(t, "leadership is transferred", func() bool {
			_, err := c.nodes[leader].cluster.Controller.TransferLeader(testContext(t),
				&kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(second + 1)})
			return err == nil || c.nodes[second].shard(1).ServedTerm() != 0
		})
		leader, second = second, leader
		s, err := adm.Report(testContext(t))
		require.NoError(t, err)
		_, soon := health.QuorumWithout(s, uint64(second+1))

		c.stopNode(second)
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_, err = c.kv(leader).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("after"), Value: []byte("x")})
		require.Error(t, err, "the shard has no quorum for writes")
		require.Contains(t, soon, uint32(1), "the health check did not predict the outage")
	})
}

// A wrong shard map cannot cause data loss: only the shard's leader can confirm a replica's
// removal.
func TestWrongShardMapDeletesNoReplica(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 2)
		op := &kvdv1.ShardOp{Reports: []*kvdv1.ShardReport{{Shard: 1, ConfigId: 1 << 40, Voters: []uint64{7}}}}
		leader, cmd := c.metaLeader(), &kvdv1.Command{Op: &kvdv1.Command_Shard{Shard: op}}
		_, _, err := proposal.Submit(testContext(t), leader.life, 0, leader.store.Host.Group(0), cmd)
		require.NoError(t, err)
		for _, n := range c.nodes {
			eventually(t, "the report is applied", func() bool { return n.cluster.ShardMap.Observed(1).GetConfigId() == 1<<40 })
			r := n.shard(1)
			require.NotNil(t, r)
			if !r.Raft.Status().Leading {
				require.Error(t, n.store.Reconciler.Step(testContext(t), r))
				require.Same(t, r, n.shard(1))
			}
		}
		c.awaitPlacement(1, 2, 3)
	})
}
