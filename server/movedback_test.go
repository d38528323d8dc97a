package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// A node told another that it moved, and came back to where it is recorded before group 0 had
// a quorum to record the other place. It is found there.
func TestNodeIsBackBeforeItsMoveWasRecorded(t *testing.T) {
	t.Parallel()
	c := startAlone(t, 1)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	eventually(t, "it is active", func() bool { return c.stateOf(2) == meta.Active })
	self, home := c.nodes[by].self(), c.nodes[by].Address()
	c.stopNode(by)
	self.BootId++
	eventually(t, "its streams have ended", func() bool { return !c.nodes[0].boots.hears(2) })
	_, err := c.nodes[0].Hello(testContext(t), &kvdv1.HelloRequest{From: self, Record: &kvdv1.NodeRecord{Address: freeAddrs(t, 1)[0]}})
	require.NoError(t, err)

	c.cfgs[by].Join = nil // it is a member, and needs nobody to let it in
	require.NoError(t, c.start(by))
	eventually(t, "node 1 speaks to it", func() bool { return c.nodes[by].boots.hears(1) })
	require.Equal(t, home, c.nodes[0].whereNow(2))
	eventually(t, "the other place is forgotten", func() bool {
		_, elsewhere := c.nodes[0].moved.Load(uint64(2))
		return !elsewhere
	})
}
