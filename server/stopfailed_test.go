package server

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/proposal"
)

// A node that can not go on ends, although it was letting go of a replica, on behalf of a
// peer, when that happened.
func TestStopAfterFailureWhileAReplicaLeaves(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2, 4) // one replica of each: node 2 has shards 2 and 4
	n := c.nodes[1]
	eventually(t, "it leads", func() bool { return n.shard(2).ServedTerm() != 0 && n.shard(4).ServedTerm() != 0 })
	// What no version writes stops the node, as a log that can not be written does.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, _, err := proposal.Submit(ctx, n.life, 2, n.shard(2).Raft, &kvdv1.Command{})
	require.Error(t, err)
	require.Error(t, <-n.Fatal())

	conn, err := c.nodes[0].peers.ConnTo(2)
	require.NoError(t, err)
	asked := make(chan error, 1)
	go func() {
		_, err := kvdv1.NewPeerClient(conn).Replica(ctx, &kvdv1.ReplicaRequest{
			From: c.nodes[0].self(), ToIncarnation: c.nodes[0].recorded(2), Shard: 4, Term: 1000, ConfigId: 1000, Create: true,
		})
		asked <- err
	}()
	eventually(t, "the replica goes", func() bool { return n.shard(4) == nil })

	c.nodes[1] = nil
	ended := make(chan error, 1)
	go func() {
		stop, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		ended <- n.Stop(stop)
	}()
	select {
	case <-ended:
		require.Error(t, <-asked)
		require.NoError(t, c.conns[1].Close())
	case <-time.After(30 * time.Second):
		require.Fail(t, "the node is still there")
	}
}
