package readthrough

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/diskcache"
)

func TestBackfill(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var loaded atomic.Int64
		b := &backfill{load: func(diskcache.Key) { loaded.Add(1) }}
		burst := func(chunks int) (postponed int) {
			for range chunks {
				if b.postpone(diskcache.Key{Size: eagerBytes / 4}) {
					postponed++
				}
				time.Sleep(burstGap / 2)
			}
			return postponed
		}
		require.Equal(t, 6, burst(10))
		require.Zero(t, loaded.Load(), "misses go first")
		time.Sleep(burstGap)
		require.EqualValues(t, 6, loaded.Load())

		b.expected.Store(eagerBytes)
		require.Equal(t, 2, burst(2), "a burst that is known to be large is not eager")
		time.Sleep(5 * burstGap)
		require.EqualValues(t, 6, loaded.Load(), "it lasts while misses are awaited")
		b.expected.Store(0)
		time.Sleep(2 * burstGap)

		require.Equal(t, 1, burst(5), "each burst starts eagerly")
		b.close()
		time.Sleep(burstGap)
		require.EqualValues(t, 8, loaded.Load())
	})
}
