package layout

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestScoreSharesFollowWeights(t *testing.T) {
	weights := []uint64{1 << 40, 2 << 40, 5 << 40}
	const keys = 80_000
	var owned [3]int
	for i := range keys {
		h := CacheScope{Seed: 1}.Placement(fmt.Append(nil, i), 0)
		owner := 0
		for node, weight := range weights {
			if h.Score(uint64(node+1), weight) > h.Score(uint64(owner+1), weights[owner]) {
				owner = node
			}
		}
		owned[owner]++
	}
	require.InEpsilonSlice(t, []int{10_000, 20_000, 50_000}, owned[:], 0.03)
}
