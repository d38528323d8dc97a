package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/health"
)

// Nodes are restarted one after the other under writes. The first is back and is sent a
// snapshot: the second is not safe to stop.
func TestSecondRestartWaitsForTheFirst(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1, func(cfg *Config) {
		cfg.SnapshotRate, cfg.LogRetainEntries, cfg.LogRetainBytes = 64<<10, 4, 4<<10
	})
	leader := c.leaderOf(1)
	first, second := (leader+1)%3, (leader+2)%3
	c.stopNode(first)
	for i := range 8 {
		_, err := c.put(fmt.Sprint("large-", i), strings.Repeat("x", 512<<10), nil)
		require.NoError(t, err)
	}
	g := c.nodes[leader].shard(1).Raft
	within(t, time.Minute, "the log is cut", func() bool {
		require.NoError(t, errors.Join(c.nodes[leader].engine.Flush(), c.nodes[second].engine.Flush()))
		_, err := c.put("small", "x", nil)
		require.NoError(t, err)
		return g.Status().FirstIndex > 9 && c.nodes[second].shard(1).Raft.Status().FirstIndex > 9
	})
	c.cfgs[first].Bootstrap = false
	require.NoError(t, c.start(first))
	within(t, time.Minute, "it is sent a snapshot", func() bool { // by whoever leads by now
		for _, f := range slices.Concat(g.Status().Followers, c.nodes[second].shard(1).Raft.Status().Followers) {
			if uint64(f.Node) == uint64(first+1) && f.Snapshot {
				return true
			}
		}
		return false
	})
	admin, err := client.DialAdmin(client.Config{Endpoints: []string{c.nodes[leader].Address()}})
	require.NoError(t, err)
	defer func() { require.NoError(t, admin.Close()) }()
	// As a drain does it, which looks as soon as another leads.
	eventually(t, "the other leads", func() bool {
		_, err := c.nodes[leader].TransferLeader(testContext(t), &kvdv1.TransferLeaderRequest{Shard: 1, ToNode: uint64(second + 1)})
		return err == nil || c.nodes[second].shard(1).ServedTerm() != 0
	})
	leader, second = second, leader
	s, err := admin.Report(testContext(t))
	require.NoError(t, err)
	_, soon := health.QuorumWithout(s, uint64(second+1))

	c.stopNode(second)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_, err = c.kv(leader).Put(ctx, &kvdv1.PutRequest{NamespaceId: 1, Key: []byte("after"), Value: []byte("x")})
	require.Error(t, err, "the premise")
	t.Log("what a user sees:", err)
	require.Contains(t, soon, uint32(1), "it was said to be safe")
}
