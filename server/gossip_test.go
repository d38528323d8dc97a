package server

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/testutil"
)

const (
	gossipAlive = kvdv1.LivenessState_LIVENESS_STATE_ALIVE
	gossipDead  = kvdv1.LivenessState_LIVENESS_STATE_DEAD
	gossipLeft  = kvdv1.LivenessState_LIVENESS_STATE_LEFT
)

func withGossip(c *Config) {
	// Avoid 127.0.0.1, where gossip could take the port of a stopped node that is about to restart.
	c.Gossip = GossipConfig{Listen: fmt.Sprintf("127.0.1.%d:0", founderID(c)), Timing: gossip.Loopback()}
	c.Zone, c.Version = "zone", "test"
}

// liveness returns the gossip state of the node with the given ID, as seen by the node at index i.
func (c *testCluster) liveness(i int, id uint64) *kvdv1.NodeLiveness {
	resp, err := kvdv1.NewGossipClient(c.conns[i]).Liveness(testContext(c.t), &kvdv1.LivenessRequest{})
	require.NoError(c.t, err)
	require.True(c.t, resp.GetEnabled())
	return resp.GetNodes()[id-1]
}

func (c *testCluster) awaitLiveness(i int, id uint64, states ...kvdv1.LivenessState) {
	c.t.Helper()
	eventually(c.t, fmt.Sprintf("node %d reports node %d as one of %v", i+1, id, states), func() bool {
		return slices.Contains(states, c.liveness(i, id).GetState())
	})
}

func (c *testCluster) awaitAllAlive() {
	c.t.Helper()
	for i := range c.nodes {
		for j := range c.nodes {
			c.awaitLiveness(i, uint64(j+1), gossipAlive)
		}
	}
}

// gossipMetric returns the value of a gossip metric with one label.
func (c *testCluster) gossipMetric(i int, name, label string) float64 {
	families, err := c.nodes[i].metrics.registry.Gather()
	require.NoError(c.t, err)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "kvd_gossip_"+name && m.GetLabel()[0].GetValue() == label {
				return m.GetGauge().GetValue() + m.GetCounter().GetValue()
			}
		}
	}
	c.t.Fatalf("no gossip metric %s with label %s", name, label)
	return 0
}

func TestGossipLiveness(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startCluster(t, 3, 2, withGossip)
	c.awaitAllAlive()
	eventually(t, "the metrics count members and traffic", func() bool {
		return c.gossipMetric(0, "members", "alive") == 2
	})

	c.stopNode(2)
	c.awaitLiveness(0, 3, gossipLeft)
	require.Equal(t, meta.Active, c.nodes[0].cluster.Members.Node(3).GetState())
	require.Len(t, c.nodes[0].store.Host.Group(0).Status().Conf.GetVoters(), 3)
	c.cfgs[2].Zone = "" // with no zone configured, the node keeps the zone it registered earlier
	c.mustStart(2)
	c.awaitAllAlive()
	l := c.liveness(0, 3)
	require.Equal(t, c.nodes[2].Address(), l.GetAddress())
	require.Equal(t, "zone", c.nodes[0].cluster.Members.Node(3).GetZone())
	require.NotZero(t, l.GetSinceUnixMs())

	// A full restart changes every gossip port, so all remembered addresses are stale.
	c.stop()
	c.mustStart(0, 1, 2)
	c.awaitAllAlive()
}

// When a node without gossip joins a cluster that uses gossip, both it and the leader that admits
// it log a warning. There is no warning if no node uses gossip.
func TestGossipDisabled(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	for _, seedGossips := range []bool{true, false} {
		c := newTestCluster(t, testConfigs(t, 1, 1))
		if seedGossips {
			withGossip(&c.cfgs[0])
		}
		c.grow(c.cfgs[0].ListenAddr)
		logs := []*syncBuffer{{}, {}}
		for i, log := range logs {
			c.cfgs[i].Logger = slog.New(slog.NewTextHandler(log, nil))
			c.mustStart(i)
		}
		for _, log := range logs {
			eventually(t, "the warning matches the seed's configuration", func() bool {
				return strings.Contains(log.String(), "--gossip-listen") == seedGossips
			})
		}
		require.Equal(t, seedGossips, strings.Contains(logs[1].String(), "127.0.1.1:"))
		resp, err := kvdv1.NewGossipClient(c.conns[1]).Liveness(testContext(t), &kvdv1.LivenessRequest{})
		require.NoError(t, err)
		require.False(t, resp.GetEnabled())
		require.Empty(t, resp.GetNodes())
		require.NoFileExists(t, filepath.Join(c.cfgs[1].DataDir, "gossip.json"))
	}
}

func TestGossipFindsMovedNode(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startCluster(t, 3, 2, withGossip)
	c.awaitAllAlive()
	c.stopNode(2)
	cfg := &c.cfgs[2]
	cfg.ListenAddr = freeAddrs(t, 1)[0]
	c.mustStart(2)
	eventually(t, "gossip spreads the new address", func() bool {
		return c.liveness(0, 3).GetAddress() == cfg.ListenAddr && c.liveness(1, 3).GetAddress() == cfg.ListenAddr
	})
	c.replicateNamespace(0, "moved")
}

// A node that gossip reports as dead keeps its vote.
func TestGossipDoesNotAffectQuorum(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := startCluster(t, 3, 2, withGossip)
	c.awaitAllAlive()
	require.NoError(t, c.nodes[2].cluster.Gossip.Close())
	c.awaitLiveness(0, 3, gossipDead)
	c.awaitLiveness(1, 3, gossipDead)
	c.stopNode(1)
	c.replicateNamespace(0, "quorum")
	require.ElementsMatch(t, []uint64{1, 2, 3}, c.nodes[0].store.Host.Group(0).Status().Conf.GetVoters())
}
