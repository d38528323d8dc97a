package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/lifecycle"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// A node was cut off while others joined, and one of these leads group 0 when it is back. It
// hears what the cluster decided all the same.
func TestNewLeaderIsHeardByWhoWasCutOff(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	for range 2 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	within(t, time.Minute, "three vote", func() bool { return len(c.voters()) == 3 })
	c.leadMeta(0)
	// Nothing of the others reaches node 3.
	cut := c.nodes[2]
	cut.life.Set(lifecycle.Starting)
	for _, n := range c.nodes[:2] {
		n.peers.Forget(cut.Address())
	}
	eventually(t, "it hears nobody", func() bool { return !cut.boots.hears(1) && !cut.boots.hears(2) })
	for range 2 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	within(t, time.Minute, "five vote", func() bool { return len(c.voters()) == 5 })
	c.leadMeta(3)
	require.Nil(t, cut.registry.Find(4))
	cut.life.Set(lifecycle.Serving)
	eventually(t, "it knows who joined", func() bool { return cut.registry.Find(4) != nil })
}

// A node was cut off while it was taken out of the cluster. Back again it hears of it, and stops:
// nobody brings it news any more, of tokens that were revoked least of all.
func TestGoneWhileCutOff(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	for range 3 {
		require.NoError(t, c.start(c.grow(c.nodes[0].Address())))
	}
	within(t, time.Minute, "all are active", func() bool { return c.nodes[0].registry.Eligible() == 4 })
	cut := c.nodes[3]
	cut.life.Set(lifecycle.Starting)
	for _, n := range c.nodes[:3] {
		n.peers.Forget(cut.Address())
	}
	eventually(t, "it hears nobody", func() bool { return !cut.boots.hears(1) && !cut.boots.hears(2) && !cut.boots.hears(3) })
	_, err := c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 4})
	require.NoError(t, err)
	within(t, time.Minute, "it is gone", func() bool { return c.nodes[0].registry.Find(4).GetState() == meta.Removed })
	cut.life.Set(lifecycle.Serving)
	for _, n := range c.nodes[:3] {
		cut.peers.Forget(n.Address()) // the network was away for both directions
	}
	select {
	case err := <-cut.Fatal():
		require.ErrorIs(t, err, ErrRefused)
	case <-time.After(time.Minute):
		require.Fail(t, "it goes on", "%v", cut.registry.Find(4))
	}
}
