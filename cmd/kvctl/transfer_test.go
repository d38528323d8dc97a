package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Failed transfers return the documented exit codes.
func TestTransferCodes(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.replicas = []*kvdv1.ShardReplica{
			{Shard: 0, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}, Learners: []uint64{2}},
			{Shard: 1, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}},
		}
		n.members = []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isActive), voting(3, isActive)}
		for _, x := range []struct {
			shard, node string
			code        int
			want        string
		}{
			{shard: "1", node: "99", code: exitNotFound, want: "node 99"},
			{shard: "0", node: "2", code: exitConflict, want: "injected failure"},
			{shard: "1", node: "2", code: exitConflict, want: "injected failure"},
			{shard: "9", node: "1", code: exitNotFound, want: "shard 9"},
		} {
			_, _, err := n.run(t, nil, "cluster", "transfer", x.shard, x.node)
			require.ErrorContains(t, err, x.want)
			require.Equal(t, x.code, exitCode(err), "%v: %v", x, err)
		}
		_, _, err := n.run(t, nil, "cluster", "transfer", "1", "3")
		require.NoError(t, err)
		require.Equal(t, map[uint32]uint64{1: 3}, n.transfers)

		// kvctl fetches the member list only to explain a failed transfer. If the list is unavailable,
		// the transfer's own error is returned.
		n.leaderless = true
		_, _, err = n.run(t, nil, "cluster", "transfer", "1", "99", "--timeout", "2s")
		require.ErrorIs(t, err, kvd.ErrConflict)
	})
}
