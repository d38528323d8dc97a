package evictable

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

func TestRereadSetStaysWithinItsLimits(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for _, maxBytes := range []int64{100, 10_000, 1 << 30} {
		var s rereadSet
		for range 2000 {
			n := rng.IntN(4 * maxRereads)
			m := layout.Manifest{ID: layout.ValueID{byte(n), byte(n >> 8)}, Size: int64(n + 1)}
			s.add(m, time.Now().Add(time.Hour), maxBytes)
			require.Equal(t, m.Size <= maxBytes, s.contains(m.ID))

			var total int64
			for _, r := range s.rereads {
				total += r.size
			}
			require.Equal(t, total, s.bytes)
			require.LessOrEqual(t, total, maxBytes)
			require.LessOrEqual(t, len(s.rereads), maxRereads)
		}
	}
}

func TestRereadsFitBesideAFullNamespace(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 1000 {
		capacity := 1<<20 + rng.Int64N(1<<40)
		capacityLimit := capacity - capacity/16
		limit := min(1<<20+rng.Int64N(2*capacity), capacityLimit)
		leaders := 1 + rng.IntN(16)
		kept := int64(leaders) * rereadBytes(limit, capacityLimit, leaders)
		require.Positive(t, kept)
		require.LessOrEqual(t, limit+kept, capacity-capacity/32)
	}
}
