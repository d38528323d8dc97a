package dirset

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUnionKeepsItsKeysAndSparesOtherTrees(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	s := Set{"project/"}
	var keys []string
	for range 2000 {
		key := fmt.Sprintf("project/runs/%d/step-%d/model", random.IntN(400), random.IntN(10))
		keys = append(keys, key)
		next := s.Union(Set{Dir(key)})
		require.True(t, next.ContainsAll(s))
		require.True(t, slices.IsSorted(next))
		require.LessOrEqual(t, next.bytes(), maxBytes)
		s = next
	}
	for _, key := range keys {
		require.True(t, s.Contains(key), key)
	}
	require.False(t, s.Overlaps("project/data/"))
}

func TestParts(t *testing.T) {
	s := Set{"a/", "a/b/*", "c/d/"}
	require.Equal(t, Set{"", "b/*"}, s.Rebase("x/", "x/a/"))
	require.Equal(t, Set{"a/b/c/*"}, s.Under("a/b/c/"))
	require.Empty(t, s.Under("a/c/"))
	require.True(t, s.Overlaps("c"))
	require.False(t, s.Contains("c/file"))
}
