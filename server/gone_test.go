package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/server/internal/lifecycle"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// slowly puts 4 MiB, in a cluster whose snapshots take about a minute for that.
func (c *testCluster) slowly() {
	c.t.Helper()
	for i := range 8 {
		_, err := c.put(fmt.Sprint("large-", i), strings.Repeat("x", 512<<10), nil)
		require.NoError(c.t, err)
	}
	_, err := c.put("key", "value", nil)
	require.NoError(c.t, err)
}

// rounds waits until whoever keeps has looked a few times.
func (c *testCluster) rounds(n int) {
	c.t.Helper()
	looks := func() (all []*keeper) {
		for _, n := range c.nodes {
			if n != nil {
				all = append(all, n.heard.Load())
			}
		}
		return all
	}
	for range n {
		seen := fmt.Sprint(looks())
		within(c.t, time.Minute, "the keeper looks again", func() bool { return fmt.Sprint(looks()) != seen })
	}
}

// leavesForAnother starts a cluster of one whose only shard is on its way to a second node;
// that leads group 0 already, and its replica has nothing yet.
func leavesForAnother(t *testing.T) (c *testCluster, by int) {
	c = newTestCluster(t, testConfigs(t, 1, 1))
	c.cfgs[0].NodeID, c.cfgs[0].Peers = 0, nil
	c.cfgs[0].SnapshotRate = 64 << 10
	require.NoError(t, c.start(0))
	eventually(t, "it leads", func() bool { return c.nodes[0].host.Group(0).Status().Leading })
	c.slowly()
	by = c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.members(0).GetMembers()[1].GetNode().GetState() == meta.Active })
	_, err := c.cluster(by).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 1})
	require.NoError(t, err)
	eventually(t, "the shard is on its way", func() bool {
		st := c.nodes[by].host.Group(0).Status()
		return c.nodes[by].shard(1) != nil && st.Leading && len(st.Conf.GetVoters()) == 1 && st.Conf.GetVoters()[0] == 2
	})
	require.Zero(t, c.nodes[by].shard(1).AppliedIndex(), "it has nothing yet")
	return c, by
}

// A node that leaves has the only copy of what is on its way. That it does not answer for a
// moment, or starts again, must not make it gone: it would be refused for good.
func TestNodeWithTheOnlyCopyIsNotGone(t *testing.T) {
	t.Parallel()
	t.Run("silent for a moment", func(t *testing.T) {
		c, by := leavesForAnother(t)
		c.nodes[0].life.Set(lifecycle.Hosting)
		c.rounds(3)
		c.nodes[0].life.Set(lifecycle.Serving)
		require.Equal(t, meta.Decommissioning, c.nodes[by].registry.Find(1).GetState())
	})
	t.Run("restarted", func(t *testing.T) {
		c, by := leavesForAnother(t)
		c.stopNode(0)
		c.rounds(3)
		require.Equal(t, meta.Decommissioning, c.nodes[by].registry.Find(1).GetState())
		c.cfgs[0].Bootstrap = false
		require.NoError(t, c.start(0))
		g, err := c.get("key")
		require.NoError(t, err)
		require.Equal(t, "value", string(g.GetValue()))
	})
}

// The same with three replicas, where three machines are replaced by three others.
func TestNodesWithTheOnlyCopiesAreNotGone(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1, func(cfg *Config) { cfg.SnapshotRate = 64 << 10 })
	c.slowly()
	for range 3 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	within(t, time.Minute, "all are active", func() bool { return c.nodes[0].registry.Eligible() == 6 })
	for id := uint64(1); id <= 3; id++ {
		_, err := c.cluster(3).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: id})
		require.NoError(t, err)
	}
	within(t, time.Minute, "the new ones decide, and the shard is on its way to them", func() bool {
		conf, begun := c.nodes[3].host.Group(0).Status().Conf, false
		for _, v := range conf.GetVoters() {
			if v <= 3 {
				return false
			}
		}
		for _, n := range c.nodes[3:] {
			begun = begun || n.shard(1) != nil
		}
		return begun && len(conf.GetVotersOutgoing()) == 0
	})
	for _, n := range c.nodes[:3] {
		n.life.Set(lifecycle.Hosting)
	}
	c.rounds(3)
	for _, n := range c.nodes[:3] {
		n.life.Set(lifecycle.Serving)
	}
	for id := uint64(1); id <= 3; id++ {
		require.Equal(t, meta.Decommissioning, c.nodes[3].registry.Find(id).GetState(), "node %d", id)
	}
}

// A replica that was just made answers nobody: at the levels that any replica may answer, what
// was put long ago would not be there.
func TestEmptyReplicaAnswersNoReads(t *testing.T) {
	t.Parallel()
	c, by := leavesForAnother(t)
	dial := func(level client.Consistency) *client.Client {
		cl, err := client.Dial(testContext(t), client.Config{
			Endpoints: []string{c.nodes[by].Address(), c.cfgs[0].ListenAddr}, Transport: client.TransportGRPC, Consistency: level, CallTimeout: 20 * time.Second,
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, cl.Close()) })
		return cl
	}
	stale := dial(client.Stale)
	for range 50 {
		v, err := stale.Get(testContext(t), []byte("key"))
		require.NoError(t, err)
		require.Equal(t, "value", string(v.Data))
		keys := 0
		for _, err := range stale.List(testContext(t), nil, client.ListConsistency(client.Stale)) {
			require.NoError(t, err)
			keys++
		}
		require.Equal(t, 9, keys)
	}
	// A new client while the only other replica is away.
	c.stopNode(0)
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	_, err := dial(client.Session).Get(ctx, []byte("key"))
	require.Error(t, err)
	require.False(t, errors.Is(err, client.ErrNotFound), "%v", err)
	require.Zero(t, c.nodes[by].shard(1).AppliedIndex())
}
