package diskcache

import (
	"errors"
	"math/rand/v2"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// fill enqueues new chunks of an exclusive namespace, numbered from first on, until one is refused.
func (c *fixture) fill(ns uint32, first int) (accepted []Key) {
	c.MarkExclusive(ns)
	c.MarkWarm(ns)
	for i := first; ; i++ {
		k := key(ns, i)
		err := c.Enqueue(c.t.Context(), k, contents(k))
		if errors.Is(err, ErrFull) {
			return accepted
		}
		require.NoError(c.t, err)
		accepted = append(accepted, k)
		synctest.Wait()
	}
}

func TestAcceptedChunksAreKept(t *testing.T) {
	const slots = 1000
	for name, cfg := range map[string]Config{
		"bytes":   {Capacity: chunks(slots)},
		"entries": {Capacity: chunks(10 * slots), MaxEntries: slots},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, cfg, func(t *testing.T, c *fixture) {
				rng := rand.New(rand.NewPCG(1, 1))
				live := c.fill(1, 0)
				require.InDelta(t, slots*maxExclusiveFill, len(live), 2)
				require.InEpsilon(t, len(live)*chunkSize, c.Space(1).Capacity, 0.01)
				// Random deletions leave too little garbage in any segment for an ordinary eviction.
				for round := 1; round <= 20; round++ {
					rng.Shuffle(len(live), func(i, j int) { live[i], live[j] = live[j], live[i] })
					for _, k := range live[:10] {
						c.Delete(k)
					}
					added := c.fill(1, round*slots)
					require.InDelta(t, 10, len(added), 1)
					live = append(live[10:], added...)
				}
				require.Equal(t, len(live), c.count(live))
			})
		})
	}
}

func TestSpaceCountsWhatTheDrivesCanKeep(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, _ driveFault, _ func()) {
		both := c.Space(1).Capacity
		fs.taken.Store(900 * footprint)
		settle()
		require.Less(t, c.Space(1).Capacity, both*3/4, "other files have taken most of a volume")
		live := c.fill(1, 0)
		require.Equal(t, len(live), c.count(live))

		fs.set(failWith(syscall.EIO))
		for _, k := range keys(2, 0, 10) { // Some of these writes fail, and take the drive out of use.
			_ = c.Store(t.Context(), k, contents(k), EvictOwn)
		}
		require.NotNil(t, c.Drives()[0].Fault)
		require.InEpsilon(t, both/2, c.Space(1).Capacity, 0.02)
		require.Empty(t, c.fill(1, len(live)))
	})
}

func TestDeletedChunksClaimNoShare(t *testing.T) {
	const slots = 1000
	run(t, Config{Capacity: chunks(slots)}, func(t *testing.T, c *fixture) {
		var live []Key
		for i, k := range c.fill(1, 0) {
			if i%10 == 0 {
				live = append(live, k)
			} else {
				c.Delete(k)
			}
		}
		c.MarkExclusive(2)
		settle()
		live = append(live, c.fill(2, 0)...)
		require.InEpsilon(t, slots*maxExclusiveFill, len(live), 0.01)
		require.Equal(t, len(live), c.count(live))
	})
}

func TestRetain(t *testing.T) {
	run(t, Config{Capacity: chunks(1000)}, func(t *testing.T, c *fixture) {
		kept, deleted, other := keys(1, 0, 300), keys(1, 300, 600), keys(2, 0, 10)
		marked := map[uint64]bool{}
		for i := range kept {
			c.store(kept[i], deleted[i])
			marked[kept[i].Fingerprint()] = true
		}
		c.store(other...)
		require.Equal(t, len(deleted), c.Retain(1, func(fingerprint uint64) bool { return marked[fingerprint] }))
		c.restart()
		require.Equal(t, len(kept), c.count(kept))
		require.Zero(t, c.count(deleted))
		require.Equal(t, len(other), c.count(other))
	})
}

func TestFlushWaitsForASlowDrive(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, _ driveFault, _ func()) {
		fs.set(onWrites(func(bool, []byte) error {
			time.Sleep(slowCall / 2)
			return nil
		}))
		all := keys(1, 0, 300)
		for _, k := range all {
			require.NoError(t, c.Enqueue(t.Context(), k, contents(k)))
		}
		start := time.Now()
		require.NoError(t, c.Flush(t.Context()))
		require.Greater(t, time.Since(start), driveTimeout, "Close would have abandoned the drive")
		c.restart()
		require.Equal(t, len(all), c.count(all))
	})
}
