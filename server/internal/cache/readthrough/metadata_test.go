package readthrough

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLateCallersShareTheNextRequest(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := newMetadataCache()
		var requests atomic.Int64
		ask := func(context.Context) (metadata, error) {
			number := requests.Add(1)
			time.Sleep(time.Second)
			return metadata{description: layout.Description{Size: number}}, nil
		}
		var callers sync.WaitGroup
		call := func(maxAge time.Duration, wantRequest int64) {
			callers.Go(func() {
				m, err := c.get(t.Context(), layout.CacheKey{}, freshness{c.now(), maxAge}, ask)
				assert.NoError(t, err)
				assert.Equal(t, wantRequest, m.description.Size)
			})
		}
		call(0, 1)
		time.Sleep(time.Second / 2)
		for range 10 {
			call(time.Second, 1)
			call(time.Second/2, 2)
		}
		callers.Wait()
		require.EqualValues(t, 2, requests.Load())
	})
}

func TestPanicEndsFlightOfQuery(t *testing.T) {
	c := newMetadataCache()
	require.Panics(t, func() {
		_, _ = c.get(t.Context(), layout.CacheKey{}, anyAge, func(context.Context) (metadata, error) { panic("bug") })
	})
	require.Empty(t, c.flights.active)
}
