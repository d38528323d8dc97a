package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// A node heard that it was taken out, and ended. Its supervisor starts it again while it reaches
// nobody: it must not go on as if nothing had been, for later that is no news to it (see learn).
func TestGoneNodeStartsAlone(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.stateOf(2) == meta.Active })
	n := c.nodes[by]
	_, err := c.cluster(0).Decommission(testContext(t), &kvdv1.DecommissionRequest{NodeId: 2})
	require.NoError(t, err)
	within(t, time.Minute, "it is gone", func() bool { return c.stateOf(2) == meta.Removed })
	select {
	case err := <-n.Fatal():
		require.ErrorIs(t, err, ErrRefused)
	case <-time.After(time.Minute):
		require.Fail(t, "it does not hear of it")
	}
	c.stopNode(by)
	c.stopNode(0)
	c.cfgs[by].Join = nil
	require.ErrorIs(t, c.start(by), ErrRefused)
}
