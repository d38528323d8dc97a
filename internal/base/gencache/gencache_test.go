package gencache

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeepsWhatIsUsed(t *testing.T) {
	const capacity, cost, hot = 100, 10, 0
	c := New[int](capacity, func(v int) int { return v })
	for key := range 100 {
		c.Put(key, cost)
		_, ok := c.Get(hot)
		require.True(t, ok)
		require.LessOrEqual(t, len(c.current)+len(c.previous), capacity/cost)
	}
}

func TestChangesReachBothGenerations(t *testing.T) {
	c := New[string, int](4, nil)
	for _, key := range []string{"deleted", "kept", "starts a generation"} {
		c.Put(key, 2)
	}
	c.Delete("deleted")
	_, ok := c.Get("deleted")
	require.False(t, ok)

	c.PutUnless("kept", 1, func(old int) bool { return old > 1 })
	value, _ := c.Get("kept")
	require.Equal(t, 2, value)
}
