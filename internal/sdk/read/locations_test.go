package read

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLocationCache(t *testing.T) {
	c := newLocationCache(1024)
	h := layout.KeyHash{Lo: 1, Hi: 2}
	at := func(version, gen uint64) location {
		return location{Place: layout.Place{Region: 3, Offset: 64}, Length: 100, Version: version, Gen: gen}
	}
	_, ok := c.Get(h, 1)
	require.False(t, ok)
	c.Put(h, 1, at(5, 1))
	got, ok := c.Get(h, 1)
	require.True(t, ok)
	require.Equal(t, at(5, 1), got)
	for incarnation := uint32(2); incarnation < 2000; incarnation++ { // some incarnations map to the same set
		_, ok = c.Get(h, incarnation)
		require.False(t, ok, "hit in a different incarnation")
	}
	_, ok = c.Get(layout.KeyHash{Lo: 9, Hi: 2}, 1)
	require.False(t, ok, "hit for a different hash with the same high word")
	c.Put(h, 1, at(4, 1))
	got, _ = c.Get(h, 1)
	require.EqualValues(t, 5, got.Version, "an older version must not replace a newer one")
	c.Put(h, 1, at(4, 2))
	got, _ = c.Get(h, 1)
	require.EqualValues(t, 2, got.Gen, "generation takes precedence over version")
	c.Remove(h, 1, at(5, 1))
	_, ok = c.Get(h, 1)
	require.True(t, ok, "removing an outdated location must keep the newer one")
	c.Remove(h, 1, at(4, 2))
	_, ok = c.Get(h, 1)
	require.False(t, ok)

	none := newLocationCache(-1)
	none.Put(h, 1, at(5, 1))
	none.Remove(h, 1, at(5, 1))
	_, ok = none.Get(h, 1)
	require.False(t, ok)
}

// The cache returns only the latest location for a key and retains most of the keys that fit.
func TestLocationCacheAgainstMap(t *testing.T) {
	seed := testutil.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	c := newLocationCache(4096)
	model := map[layout.KeyHash]location{}
	for i := range uint64(20000) {
		h := layout.HashKey(seed, []byte{byte(r.IntN(8)), byte(r.IntN(256))})
		l := location{Place: layout.Place{Region: 1, Offset: i * 8}, Length: 64, Version: i + 1, Gen: 1}
		c.Put(h, 1, l)
		model[h] = l
	}
	kept, keys := 0, map[uint64]int{}
	for h, want := range model {
		keys[setHash(h.Hi, 1)%(cacheShards*c.setsPerShard)]++
		if got, ok := c.Get(h, 1); ok {
			kept++
			require.Equal(t, want, got)
		}
	}
	available := 0
	for _, n := range keys {
		available += min(n, cacheWays)
	}
	require.Equal(t, available, kept, "a set must not evict until it is full")
	// At half capacity, eight-way sets retain 99% of uniformly distributed keys.
	require.Greater(t, kept, len(model)*95/100)
}

func TestLocationCacheSize(t *testing.T) {
	const keys = 300_000
	for capacity, limit := range map[int]int{1 << 12: 1 << 12, 1 << 26: 4 * keys} {
		c, size := newLocationCache(capacity), 0
		for i := range uint64(keys) {
			c.Put(layout.KeyHash{Hi: i}, 1, location{})
		}
		for i := range c.shards {
			size += len(c.shards[i].mu.entries)
		}
		require.LessOrEqual(t, size, limit)
		require.GreaterOrEqual(t, size, min(capacity, keys))
	}
}
