package diskcache

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

const fits = 320

func shuffled(rng *rand.Rand, ks []Key) []Key {
	ks = slices.Clone(ks)
	rng.Shuffle(len(ks), func(i, j int) { ks[i], ks[j] = ks[j], ks[i] })
	return ks
}

var orders = map[string]func(*rand.Rand, []Key) []Key{
	"fixed":    func(_ *rand.Rand, ks []Key) []Key { return ks },
	"shuffled": shuffled,
	"shuffled shards": func(rng *rand.Rand, ks []Key) []Key {
		shards := slices.Collect(slices.Chunk(ks, 16))
		rng.Shuffle(len(shards), func(i, j int) { shards[i], shards[j] = shards[j], shards[i] })
		return slices.Concat(shards...)
	},
}

func TestShareThatFitsHits(t *testing.T) {
	for name, order := range orders {
		for _, share := range []float64{0.8, 0.25} {
			t.Run(fmt.Sprint(name, "/", share), func(t *testing.T) {
				run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
					rng := rand.New(rand.NewPCG(1, 2))
					n := int(fits / share)
					epochs := func(dataset, count int) (hits []float64) {
						for range count {
							hits = append(hits, c.epoch(order(rng, keys(1, dataset*n, (dataset+1)*n))))
						}
						t.Logf("dataset %d: %.3f", dataset, hits)
						return hits
					}
					require.Greater(t, slices.Min(epochs(0, 4)[2:]), 0.975*share)
					require.Greater(t, epochs(1, 5)[4], 0.975*share, "a new dataset displaces the old one")
					time.Sleep(time.Hour)
					require.Greater(t, epochs(2, 2)[1], 0.9*share, "at once, if the old one is idle")
				})
			})
		}
	}
}

func TestHitsAfterRestart(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		all := keys(1, 0, 400)
		c.epoch(all)
		c.epoch(all)
		c.restart()
		require.Greater(t, c.epoch(all), 0.78)
	})
}

// Eight ranks that read each chunk at about the same time must not make an epoch look short.
func TestRepeatedReads(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		var order []Key
		for _, k := range keys(1, 0, 400) {
			order = append(order, slices.Repeat([]Key{k}, 8)...)
		}
		c.epoch(order)
		c.epoch(order)
		misses := (1 - c.epoch(order)) * float64(len(order))
		require.LessOrEqual(t, misses, 8*85.0)
		require.Less(t, c.Stats().Evictions, uint64(120))
	})
}

func TestUnusedChunksAmongUsedOnes(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		var wanted []Key
		for i, k := range keys(1, 0, fits) {
			c.store(k)
			if i%2 == 0 {
				wanted = append(wanted, k)
			}
		}
		wanted = append(wanted, keys(1, 1000, 1140)...)
		for range 5 {
			c.epoch(wanted)
		}
		require.Equal(t, 1.0, c.epoch(wanted))
	})
}

func TestNamespacesShare(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		big := keys(1, 0, 2*fits)
		for range 3 {
			c.epoch(big)
		}
		c.epoch(keys(2, 0, fits))
		require.Greater(t, c.epoch(big), 0.48, "one pass over other data evicts nothing that is in use")
		small := keys(3, 0, fits/4)
		for range 3 {
			c.epoch(small)
		}
		require.Equal(t, 1.0, c.epoch(small), "a small job gets its share")
		require.Greater(t, c.epoch(big), 0.33)
	})
}

func TestEvictOwnSparesOtherNamespaces(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		other := keys(1, 0, fits/3)
		for range 3 {
			c.epoch(slices.Concat(other, keys(2, 0, fits)))
		}
		flood := keys(2, 1000, 1000+2*fits)
		for _, k := range flood {
			require.NoError(t, c.Store(t.Context(), k, contents(k), EvictOwn))
		}
		require.Equal(t, len(other), c.count(other))
		require.Equal(t, fits/2, c.count(flood[len(flood)-fits/2:]))
	})
}

func TestExclusiveChunksAreNoDuplicates(t *testing.T) {
	ownsNothing := func() func(layout.KeyHash) bool { return func(layout.KeyHash) bool { return false } }
	run(t, Config{Capacity: chunks(fits), Owned: ownsNothing}, func(t *testing.T, c *fixture) {
		c.MarkExclusive(1)
		c.MarkWarm(1)
		exclusive := keys(1, 0, fits/4)
		c.epoch(exclusive)
		c.epoch(keys(2, 0, 2*fits))
		require.Equal(t, len(exclusive), c.count(exclusive))

		c.MarkExclusive(3)
		time.Sleep(2 * tidyInterval)
		require.InEpsilon(t, float64(c.Drives()[0].Capacity)*3/4*maxExclusiveFill, c.Space(3).Capacity, 0.1)
	})
}

func TestObsoleteChunksGoFirst(t *testing.T) {
	// In both cases, the obsolete chunks are spread over the segments and were written last.
	oldest := keys(1, 0, 100)
	check := func(t *testing.T, c *fixture, wanted []Key) {
		require.Equal(t, len(wanted), c.count(wanted))
		require.Equal(t, len(oldest), c.count(oldest))
		require.Equal(t, c.diskUsage(), c.Stats().Bytes)
		c.restart()
		require.Equal(t, len(wanted), c.count(wanted))
	}
	t.Run("duplicates", func(t *testing.T) {
		foreign := map[uint64]bool{}
		wanted := keys(1, 1000, 1090)
		for i, k := range keys(1, 100, fits) {
			if i%2 == 0 {
				foreign[k.Placement.Lo>>32] = true
			} else {
				wanted = append(wanted, k)
			}
		}
		owned := func(h layout.KeyHash) bool { return !foreign[h.Lo>>32] }
		run(t, Config{Capacity: chunks(fits), Owned: func() func(layout.KeyHash) bool {
			return owned
		}}, func(t *testing.T, c *fixture) {
			c.epoch(keys(1, 0, fits))
			c.epoch(wanted)
			check(t, c, wanted)
		})
	})
	t.Run("released", func(t *testing.T) {
		run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
			c.epoch(keys(1, 0, fits))
			wanted := keys(1, 1000, 1090)
			for i, k := range keys(1, 100, fits) {
				c.Release(k)
				if i%2 == 1 {
					require.True(t, c.get(k), "releasing removes nothing, and a read undoes it")
					wanted = append(wanted, k)
				}
			}
			c.epoch(wanted)
			check(t, c, wanted)
		})
	})
	t.Run("replaced versions", func(t *testing.T) {
		run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
			c.epoch(keys(1, 0, fits-20))
			var wanted []Key
			for i := 100; i < fits-20; i++ {
				wanted = append(wanted, version(1, i, i%2))
			}
			c.epoch(wanted)
			c.epoch(wanted) // a batch is declined if no segment is obsolete enough yet
			check(t, c, wanted)
		})
	})
}
