package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/meta"
)

// All nodes start after a power cut, and an address to join of one that left is another
// cluster's by now. Who is the first to start is not refused: nobody of its own is there yet.
func TestFirstToStartBesideAForeignAddress(t *testing.T) {
	t.Parallel()
	other := startAlone(t, 1)
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.stateOf(2) == meta.Active })
	home := c.nodes[0].Address()
	c.stopNode(by)
	c.stopNode(0)
	c.cfgs[by].Join = []string{other.nodes[0].Address(), home}
	require.NoError(t, c.start(by))
}
