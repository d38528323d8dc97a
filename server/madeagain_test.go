package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/replica"
)

// An empty replica is kept for who asks for it again, and made anew behind another change: its
// node may have been a member in between, and be sent the state of then.
func TestEmptyReplicaIsOfOneChange(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2, 4) // one replica of each: node 2 has shards 2 and 4
	n := c.nodes[1]
	ask := func(config uint64) *replica.Replica {
		_, err := n.Replica(testContext(t), &kvdv1.ReplicaRequest{
			From: c.nodes[0].self(), ToIncarnation: c.nodes[0].recorded(2), Shard: 1, Term: 1000, ConfigId: config, Create: true,
		})
		require.NoError(t, err)
		return n.shard(1)
	}
	first := ask(5)
	require.NotNil(t, first)
	require.Same(t, first, ask(5))
	require.NotSame(t, first, ask(9))
}
