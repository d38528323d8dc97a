package meta

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Shards are spread evenly, and every node has a replica of the meta group.
func TestInitialPlacement(t *testing.T) {
	for nodes := 1; nodes <= 9; nodes++ {
		m := &kvdv1.ClusterSpec{Shards: 64, Replication: min(3, OddAtMost(uint32(nodes)))}
		for i := range nodes {
			m.Nodes = append(m.Nodes, &kvdv1.NodeRecord{NodeId: uint64(10 + i)})
		}
		held := map[uint64]int{}
		for g := uint64(1); g <= 64; g++ {
			voters, learners := InitialPlacement(m, g)
			require.Empty(t, learners)
			require.Len(t, voters, int(m.GetReplication()))
			require.True(t, slices.IsSorted(voters))
			require.Len(t, slices.Compact(slices.Clone(voters)), len(voters))
			for _, v := range voters {
				held[v]++
			}
		}
		require.Len(t, held, nodes)
		for _, n := range held {
			require.InDelta(t, 64*int(m.GetReplication())/nodes, n, 3)
		}
		voters, learners := InitialPlacement(m, 0)
		require.Len(t, append(slices.Clone(voters), learners...), nodes)
		require.Equal(t, 1, len(voters)%2)
		require.LessOrEqual(t, len(voters), 5)
	}
}
