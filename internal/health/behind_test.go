package health

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// A voter that is receiving a snapshot cannot acknowledge entries, so it does not count toward the
// quorum until it has caught up.
func TestQuorumWithoutPendingSnapshot(t *testing.T) {
	s := healthyCluster()
	const shard = 1
	leader := leaderOf(shard)
	behind, stops := leader%3+1, (leader+1)%3+1
	lost, catchingUp := QuorumWithout(s.Survey, stops)
	require.Empty(t, slices.Concat(lost, catchingUp))
	s.progress(shard, behind).Snapshot, s.progress(shard, behind).Match = true, 0
	lost, catchingUp = QuorumWithout(s.Survey, stops)
	require.Empty(t, lost)
	require.Equal(t, []uint32{shard}, catchingUp)
}
