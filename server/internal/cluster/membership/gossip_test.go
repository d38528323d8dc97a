package membership

import (
	"context"
	"net/netip"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startNode starts a single-node cluster in real time, because gossip uses sockets.
func startNode(t *testing.T) *node {
	n := (&env{t: t}).newCluster(1)[0]
	require.NoError(t, n.start())
	return n
}

func prepareGossip(t *testing.T, n *node) *Gossip {
	g := NewGossip(n.Manager, GossipConfig{Listen: "127.0.0.1:0", Timing: gossip.Loopback()})
	require.NoError(t, g.Prepare(t.Context(), ""))
	return g
}

func TestGossipPrepare(t *testing.T) {
	n := startNode(t)
	require.Error(t, NewGossip(n.Manager, GossipConfig{Listen: "192.0.2.1:1"}).Prepare(t.Context(), ""))
	g := NewGossip(n.Manager, GossipConfig{Listen: "localhost:0"})
	require.NoError(t, g.Prepare(t.Context(), ""))
	require.True(t, netip.MustParseAddrPort(g.cfg.Listen).Addr().IsLoopback())
}

// A node that listens on all interfaces must tell its peers an address that they can reach.
func TestGossipAdvertisedAddress(t *testing.T) {
	hosts := map[string][]string{
		"debian.test": {"127.0.1.1"},
		"both.test":   {"127.0.1.1", "192.0.2.1"},
	}
	n := (&env{t: t}).newCluster(1)[0]
	n.config.Lookup = func(_ context.Context, host string) ([]string, error) { return hosts[host], nil }
	require.NoError(t, n.start())
	for _, test := range []struct{ name, host, want string }{
		{name: "an IP address is kept", host: "127.0.0.2", want: "127.0.0.2"},
		{name: "a name's external address is preferred", host: "both.test", want: "192.0.2.1"},
		{name: "a name's loopback address is replaced", host: "debian.test", want: n.localIP(t.Context())},
	} {
		t.Run(test.name, func(t *testing.T) {
			n.SetAddress(test.host + ":7400")
			g := NewGossip(n.Manager, GossipConfig{Listen: ":0"})
			require.NoError(t, g.Prepare(t.Context(), ""))
			require.Equal(t, test.want, netip.MustParseAddrPort(g.advertise).Addr().String())
		})
	}
}

func TestGossipBootSeq(t *testing.T) {
	n := startNode(t)
	next := func() uint64 {
		state, err := n.gossip.nextBootSeq()
		require.NoError(t, err)
		return state.BootSeq
	}
	require.Less(t, next(), next())
	require.NoError(t, n.dir.WriteJSON(gossipFile, gossipState{BootSeq: 1 << 60}))
	require.Equal(t, uint64(1<<60+1), next(), "the boot sequence number grows even if the clock went back")
	require.NoError(t, n.dir.WriteJSON(gossipFile, "corrupt"))
	require.NotZero(t, next())
	require.Contains(t, n.logs.String(), gossipFile)
}

func TestGossipChecksIncarnation(t *testing.T) {
	n := startNode(t)
	g := prepareGossip(t, n)
	require.NoError(t, g.Start(t.Context(), prometheus.NewRegistry()))
	t.Cleanup(func() { require.NoError(t, g.Close()) })
	agent := g.agent.Load()
	join := func(id, incarnation uint64) {
		other, err := gossip.Start(gossip.Config{
			ClusterID:   n.ClusterID(),
			NodeID:      id,
			Incarnation: incarnation,
			BootSeq:     1,
			Key:         g.key(),
			ListenAddr:  "127.0.0.1:0",
			Timing:      gossip.Loopback(),
			Logger:      n.log,
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, other.Close()) })
		testutil.Eventually(t, "the agents connect", func() bool {
			_, err := other.Join(t.Context(), agent.Addr().String())
			return err == nil
		})
	}
	node2Is := func(state kvdv1.LivenessState) bool {
		resp, err := g.Liveness(t.Context(), nil)
		require.NoError(t, err)
		return len(resp.GetNodes()) == 2 && resp.GetNodes()[1].GetState() == state
	}
	join(1, n.Self().GetIncarnation()+1)
	testutil.Eventually(t, "the wrong incarnation is rejected", func() bool { return agent.Stats().RefusedMember > 0 })
	require.Empty(t, agent.Members())

	join(2, 77)
	testutil.Eventually(t, "an unregistered node is accepted", func() bool {
		return node2Is(kvdv1.LivenessState_LIVENESS_STATE_ALIVE)
	})
	n.Update(2, []*kvdv1.NodeRecord{n.Node(1), {NodeId: 2, Incarnation: 78}})
	require.True(t, node2Is(kvdv1.LivenessState_LIVENESS_STATE_UNSPECIFIED), "the registry overrides gossip")
}
