package diskcache

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func (c *fixture) warm(ks []Key) {
	c.MarkWarm(ks[0].Namespace)
	c.store(ks...)
}

// stopFor restarts the cache after some time, which passes quickly without its timers.
func (c *fixture) stopFor(d time.Duration) {
	c.Close()
	time.Sleep(d)
	c.restart()
}

func TestWarmDatasetKeepsItsShare(t *testing.T) {
	flood := keys(2, 0, 4*fits)
	for name, compete := range map[string]func(*fixture){
		"scan":    func(c *fixture) { c.epoch(flood) },
		"epochs":  func(c *fixture) { c.epoch(slices.Repeat(flood[:fits], 4)) },
		"warm-up": func(c *fixture) { c.warm(flood) },
		"prefetch": func(c *fixture) {
			for _, k := range flood {
				require.NoError(c.t, c.Store(c.t.Context(), k, contents(k), EvictOwn))
			}
		},
		"scan of many namespaces": func(c *fixture) {
			for i := range flood {
				c.epoch([]Key{key(uint32(2+i%8), i)})
			}
		},
		"scan after a restart": func(c *fixture) {
			c.stopFor(warmPeriod / 2)
			c.epoch(flood)
		},
	} {
		for limit, cfg := range map[string]Config{
			"bytes":   {Capacity: chunks(fits)},
			"entries": {Capacity: chunks(10 * fits), MaxEntries: fits},
		} {
			for _, size := range []int{fits / 3, fits} {
				t.Run(fmt.Sprint(name, "/", limit, "/", size), func(t *testing.T) {
					run(t, cfg, func(t *testing.T, c *fixture) {
						const segment = fits / minSegments
						dataset := keys(1, 0, size)
						c.warm(dataset)
						time.Sleep(70 * time.Second)
						compete(c)
						if size < fits/2 {
							require.Equal(t, size, c.count(dataset))
						} else {
							require.InDelta(t, fits/2, c.count(dataset), segment)
						}
						require.InDelta(t, fits, c.Stats().Entries, 2*segment, "the other gets the rest")
					})
				})
			}
		}
	}
}

func TestUnreadDatasetLosesItsShare(t *testing.T) {
	for name, wait := range map[string]func(*fixture){
		"stopped": func(c *fixture) { c.stopFor(warmPeriod) },
		"running": func(c *fixture) {
			c.stopFor(warmPeriod/3 - time.Minute)
			time.Sleep(2 * time.Hour)
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
				dataset := keys(1, 0, fits/3)
				c.warm(dataset)
				c.stopFor(warmPeriod * 2 / 3)
				require.True(t, c.get(dataset[0]))
				c.stopFor(warmPeriod * 2 / 3)
				c.epoch(keys(2, 0, 2*fits))
				require.Equal(t, len(dataset), c.Namespaces()[1].Entries, "a read keeps it warm")
				wait(c)
				c.epoch(keys(3, 0, 2*fits))
				require.Zero(t, c.count(dataset))
			})
		})
	}
}

func TestWarmUpLeavesARunningJobItsShare(t *testing.T) {
	run(t, Config{Capacity: chunks(fits)}, func(t *testing.T, c *fixture) {
		dataset := keys(1, 0, fits/3)
		c.epoch(slices.Repeat(dataset, 3))
		c.warm(keys(2, 0, 2*fits))
		require.Equal(t, len(dataset), c.count(dataset))
	})
}

func TestFairShare(t *testing.T) {
	require.Equal(t, 1.0, fairShare([]float64{0, 0}))
	require.Equal(t, 0.75, fairShare([]float64{0.25}))
	require.Equal(t, 0.375, fairShare([]float64{0.75, 0, 0.25}))
}
