package arena

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRunTree checks that the index agrees with a linear search.
func TestRunTree(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 2))
	var index runTree
	bounds := make([]int, 100)
	for step := range 5000 {
		pages := 1 + rnd.IntN(60)
		want := slices.IndexFunc(bounds, func(bound int) bool { return bound >= pages })
		got, ok := index.first(pages)
		require.Equal(t, want >= 0, ok)
		if ok {
			require.Equal(t, want, got)
		}
		i := rnd.IntN(min(1+step/10, len(bounds)))
		bounds[i] = rnd.IntN(50)
		index.set(i, bounds[i])
	}
}
