package server

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
)

func (c *testCluster) stateOf(id uint64) kvdv1.NodeState { return c.member(id).GetNode().GetState() }

// A cluster that was made of three loses one for good: another joins, the lost one is
// decommissioned, and all is as before.
func TestLostNodeOfStaticCluster(t *testing.T) {
	t.Parallel()
	const shards = 2
	c := startCluster(t, 3, shards, func(cfg *Config) { cfg.Zone = fmt.Sprint("zone-", cfg.NodeID) })
	_, err := c.put("key", "value", nil)
	require.NoError(t, err)
	c.stopNode(2)
	c.leaderOf(1)
	_, err = c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 3})
	require.ErrorContains(t, err, "let another join first")
	require.False(t, c.nodes[0].registry.Written())
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	require.Equal(t, uint64(4), c.nodes[by].id())
	require.Equal(t, "zone-3", c.member(3).GetNode().GetZone(), "it said so when it lived")
	within(t, time.Minute, "it is active", func() bool { return c.stateOf(4) == meta.Active })
	_, err = c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 3})
	require.NoError(t, err)
	within(t, time.Minute, "three that live have all of it", func() bool {
		return c.spread(shards, func(v []uint64) bool { return slices.Equal(v, []uint64{1, 2, 4}) }) &&
			c.stateOf(3) == meta.Removed && slices.Equal(c.voters(), []uint64{1, 2, 4})
	})
	g, err := c.get("key")
	require.NoError(t, err)
	require.Equal(t, "value", string(g.GetValue()))
}

// Who started after a node was lost never heard what it understands, and waits for as long
// as it takes to be sure of the loss.
func TestLostNodeThatWasNeverHeard(t *testing.T) {
	t.Parallel()
	const shards = 2
	c := startCluster(t, 3, shards)
	for i := range c.nodes {
		c.stopNode(i)
	}
	for i := range c.cfgs[:2] {
		c.cfgs[i].ReplaceAfter = 2 * time.Second
	}
	for i, err := range c.startAll(0, 1) {
		require.NoError(t, err, "node %d", i+1)
	}
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	within(t, time.Minute, "it is replaced as well", func() bool {
		return c.spread(shards, func(v []uint64) bool { return slices.Equal(v, []uint64{1, 2, 4}) })
	})
}

// The node that is to leave is no obstacle to that, whatever is known of it. It is one to
// everything else.
func TestLostNodeIsDecommissioned(t *testing.T) {
	t.Parallel()
	const shards = 4
	c := startCluster(t, 4, shards)
	c.stopNode(3)
	c.leadMeta(0)
	_, err := c.cluster(0).Drain(testContext(t), &kvdv1.DrainRequest{NodeId: 2, LeadersOnly: true})
	require.ErrorContains(t, err, "node 4 at "+c.cfgs[3].ListenAddr+" does not answer, and whether its version can be in a cluster that grows is not known")
	require.False(t, c.nodes[0].registry.Written())
	_, err = c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 4})
	require.NoError(t, err)
	within(t, time.Minute, "it is gone, and nothing is where it was", func() bool {
		return c.spread(shards, func(v []uint64) bool { return slices.Equal(v, []uint64{1, 2, 3}) }) && c.stateOf(4) == meta.Removed
	})
}

// A cluster that was made of four is left as it is while all are there, so that an older
// version can take over. A node that is lost is replaced by itself; back again it lets go.
func TestLostNodeOfStaticClusterIsReplaced(t *testing.T) {
	t.Parallel()
	const shards = 4
	c := startCluster(t, 4, shards, func(cfg *Config) { cfg.ReplaceAfter = 2 * time.Second })
	c.leadMeta(0)
	for _, heard := range []bool{true, false} {
		k := &keeper{since: time.Now().Add(-time.Hour), heard: map[uint64]time.Time{}}
		if !heard {
			k.since = time.Now().Add(time.Hour) // streams before that do not count
			k.heard[2] = time.Now().Add(-time.Hour)
		}
		busy, err := c.nodes[0].keepStatic(testContext(t), k)
		require.NoError(t, err)
		require.False(t, busy)
		require.WithinDuration(t, time.Now(), k.heard[2], time.Minute, "a node that has no stream here is asked")
	}
	for _, n := range c.nodes {
		require.False(t, n.registry.Written())
	}
	const dead = 3
	c.stopNode(dead - 1)
	within(t, time.Minute, "it is replaced", func() bool {
		return c.spread(shards, func(v []uint64) bool { return slices.Equal(v, []uint64{1, 2, 4}) })
	})
	require.Equal(t, meta.Active, c.stateOf(dead), "nobody said that it is to leave")
	require.NoError(t, c.start(dead-1))
	within(t, time.Minute, "it lets go of what it had", func() bool {
		for _, sh := range c.nodes[dead-1].localShards() {
			if at := c.replicasOf(sh.Number); at == nil || !slices.Contains(at, dead) {
				return false
			}
		}
		return c.nodes[dead-1].registry.Written()
	})
}

// Where there is no room for what a lost node had, nothing is begun for its sake.
func TestLostNodeWithoutRoom(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1, func(cfg *Config) { cfg.ReplaceAfter = 500 * time.Millisecond })
	c.stopNode(2)
	within(t, time.Minute, "it is taken for lost", func() bool { return c.nodes[0].lost.has(3) || c.nodes[1].lost.has(3) })
	c.leadMeta(0)
	k := &keeper{since: time.Now().Add(-time.Hour), heard: map[uint64]time.Time{2: time.Now()}}
	busy, err := c.nodes[0].keepStatic(context.Background(), k)
	require.NoError(t, err)
	require.False(t, busy)
	require.NotEmpty(t, k.told, "the operator is told")
	require.False(t, c.nodes[0].registry.Written())
}
