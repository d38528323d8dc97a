package holder

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const testBatchBytes = 1000

// receiveBatches plays a writer whose batches each take busy, and are followed by a pause.
func receiveBatches(a *activity, count int, busy, pause time.Duration) {
	for range count {
		a.begin()
		time.Sleep(busy)
		a.end(testBatchBytes)
		time.Sleep(pause)
	}
}

func TestUploadYields(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct{ busy, pause, want time.Duration }{
		"UntilTheSaveEnds":  {busy: 900 * ms, pause: 100 * ms, want: 9900*ms + maxPause},
		"BrieflyToATrickle": {busy: 5 * ms, pause: 95 * ms, want: 10 * ms},
		"UntilItsDeadline":  {busy: time.Hour, want: time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				var a activity
				var writer sync.WaitGroup
				defer writer.Wait()
				writer.Go(func() { receiveBatches(&a, 10, c.busy, c.pause) })
				time.Sleep(ms)

				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				began := time.Now()
				a.yield(ctx, 10*testBatchBytes)
				require.InDelta(t, c.want, time.Since(began), float64(yieldInterval))
			})
		})
	}
}

func TestUploadsKeepTheirShare(t *testing.T) {
	for _, parallel := range []int{1, 16} {
		testutil.Bubble(t, func(t *testing.T) {
			const batches = 2000
			var a activity
			var parts atomic.Int64
			var uploads sync.WaitGroup
			ctx, cancel := context.WithCancel(t.Context())
			a.begin() // another writer, which never pauses
			for range parallel {
				uploads.Go(func() {
					for a.yield(ctx, testBatchBytes); ctx.Err() == nil; a.yield(ctx, testBatchBytes) {
						parts.Add(1)
					}
				})
			}
			receiveBatches(&a, batches, 50*time.Millisecond, 0)
			cancel()
			uploads.Wait()
			require.InEpsilon(t, batches/saveWeight, parts.Load(), 0.05)
		})
	}
}

func TestSmallBatchesAreNoProgress(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var c chainProgress
		c.add(secondNode, progressBytes)
		time.Sleep(time.Second)
		c.add(secondNode, progressBytes-1)
		require.Equal(t, time.Second, c.stalled(secondNode))
		c.add(secondNode, 1)
		require.Zero(t, c.stalled(secondNode))
		require.Greater(t, c.stalled(firstNode), time.Hour, "another chain's progress does not count")
	})
}
