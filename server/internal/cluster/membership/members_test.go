package membership

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
)

func TestAlive(t *testing.T) {
	run(t, "a cache node believes gossip unless it is wrong about a server", func(t *testing.T, e *env) {
		server := e.startCluster(1)[0]
		first := e.newNode(server.addr)
		second := e.newNode(server.addr)
		for _, n := range []*node{first, second} {
			n.config.Role = kvdv1.Role_ROLE_CACHE
			e.start(n)
		}
		require.True(t, second.Alive(first.NodeID()))

		second.gossiped.Store(first.NodeID(), gossip.Member{State: gossip.Dead})
		require.False(t, second.Alive(first.NodeID()))

		second.gossiped.Store(server.NodeID(), gossip.Member{State: gossip.Dead})
		require.True(t, second.Alive(first.NodeID()))
	})
}
