package cluster_test

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	gossipAlive = kvdv1.LivenessState_LIVENESS_STATE_ALIVE
	gossipDead  = kvdv1.LivenessState_LIVENESS_STATE_DEAD
	gossipLeft  = kvdv1.LivenessState_LIVENESS_STATE_LEFT
)

// liveness returns the gossip state of the node with the given ID, as seen by the node at index i.
func liveness(c *servertest.Cluster, i int, id uint64) *kvdv1.NodeLiveness {
	resp, err := kvdv1.NewGossipClient(c.Conns[i]).Liveness(servertest.Context(c.T), &kvdv1.LivenessRequest{})
	require.NoError(c.T, err)
	require.True(c.T, resp.GetEnabled())
	return resp.GetNodes()[id-1]
}

func awaitLiveness(c *servertest.Cluster, i int, id uint64, states ...kvdv1.LivenessState) {
	c.T.Helper()
	testutil.Eventually(c.T, fmt.Sprintf("node %d reports node %d as one of %v", i+1, id, states), func() bool {
		return slices.Contains(states, liveness(c, i, id).GetState())
	})
}

func awaitAllAlive(c *servertest.Cluster) {
	c.T.Helper()
	for i := range c.Nodes {
		for j := range c.Nodes {
			awaitLiveness(c, i, uint64(j+1), gossipAlive)
		}
	}
}

// gossipMetric returns the value of a gossip metric with one label.
func gossipMetric(c *servertest.Cluster, i int, name, label string) float64 {
	families, err := c.Nodes[i].Metrics.Gather()
	require.NoError(c.T, err)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "kvd_gossip_"+name && m.GetLabel()[0].GetValue() == label {
				return m.GetGauge().GetValue() + m.GetCounter().GetValue()
			}
		}
	}
	c.T.Fatalf("no gossip metric %s with label %s", name, label)
	return 0
}

func TestGossipLiveness(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 3, 2, servertest.EnableGossip)
	awaitAllAlive(c)
	testutil.Eventually(t, "the metrics count members and traffic", func() bool {
		return gossipMetric(c, 0, "members", "alive") == 2
	})

	c.StopNode(2)
	awaitLiveness(c, 0, 3, gossipLeft)
	require.Equal(t, meta.Active, c.Nodes[0].Cluster.Members.Node(3).GetState())
	require.Len(t, c.Nodes[0].Store.Host.Group(0).Status().Conf.GetVoters(), 3)
	c.Configs[2].Zone = "" // with no zone configured, the node keeps the zone it registered earlier
	c.MustStart(2)
	awaitAllAlive(c)
	l := liveness(c, 0, 3)
	require.Equal(t, c.Nodes[2].Address(), l.GetAddress())
	require.Equal(t, "zone", c.Nodes[0].Cluster.Members.Node(3).GetZone())
	require.NotZero(t, l.GetSinceUnixMs())

	// A full restart changes every gossip port, so all remembered addresses are stale.
	c.Stop()
	c.MustStart(0, 1, 2)
	awaitAllAlive(c)
}

// When a node without gossip joins a cluster that uses gossip, both it and the leader that admits
// it log a warning. There is no warning if no node uses gossip.
func TestGossipDisabled(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	for _, seedGossips := range []bool{true, false} {
		c := servertest.New(t, servertest.FounderConfigs(t, 1, 1))
		if seedGossips {
			servertest.EnableGossip(&c.Configs[0])
		}
		c.AddNode(c.Configs[0].ListenAddr)
		logs := []*servertest.LogBuffer{{}, {}}
		for i, log := range logs {
			c.Configs[i].Logger = slog.New(slog.NewTextHandler(log, nil))
			c.MustStart(i)
		}
		for _, log := range logs {
			testutil.Eventually(t, "the warning matches the seed's configuration", func() bool {
				return strings.Contains(log.String(), "--gossip-listen") == seedGossips
			})
		}
		require.Equal(t, seedGossips, strings.Contains(logs[1].String(), "127.0.1.1:"))
		resp, err := kvdv1.NewGossipClient(c.Conns[1]).Liveness(servertest.Context(t), &kvdv1.LivenessRequest{})
		require.NoError(t, err)
		require.False(t, resp.GetEnabled())
		require.Empty(t, resp.GetNodes())
		require.NoFileExists(t, filepath.Join(c.Configs[1].DataDir, "gossip.json"))
	}
}

func TestGossipFindsMovedNode(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 3, 2, servertest.EnableGossip)
	awaitAllAlive(c)
	c.StopNode(2)
	cfg := &c.Configs[2]
	cfg.ListenAddr = servertest.FreeAddrs(t, 1)[0]
	c.MustStart(2)
	testutil.Eventually(t, "gossip spreads the new address", func() bool {
		return liveness(c, 0, 3).GetAddress() == cfg.ListenAddr && liveness(c, 1, 3).GetAddress() == cfg.ListenAddr
	})
	c.ReplicateNamespace(0, "moved")
}

// A node that gossip reports as dead keeps its vote.
func TestGossipDoesNotAffectQuorum(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 3, 2, servertest.EnableGossip)
	awaitAllAlive(c)
	require.NoError(t, c.Nodes[2].Cluster.Gossip.Close())
	awaitLiveness(c, 0, 3, gossipDead)
	awaitLiveness(c, 1, 3, gossipDead)
	c.StopNode(1)
	c.ReplicateNamespace(0, "quorum")
	require.ElementsMatch(t, []uint64{1, 2, 3}, c.Nodes[0].Store.Host.Group(0).Status().Conf.GetVoters())
}
