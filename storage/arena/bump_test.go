package arena

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Generations must be incremented in a fixed order for simulations to be deterministic.
func TestBumpAllOrder(t *testing.T) {
	r := newFixture(t, Config{Shards: 16, Slots: 32})
	var order []uint32
	r.a.hook = func(e event) {
		if e.Op == opGen {
			order = append(order, e.Shard)
		}
	}
	r.n.mu.Lock()
	r.n.bumpAllLocked()
	r.n.mu.Unlock()
	require.Len(t, order, len(r.shards))
	require.True(t, slices.IsSorted(order), "%v", order)
}
