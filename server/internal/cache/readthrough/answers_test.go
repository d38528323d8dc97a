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
		c := newAnswerCache()
		var requests atomic.Int64
		ask := func(context.Context) (answer, error) {
			number := requests.Add(1)
			time.Sleep(time.Second)
			return answer{description: layout.Description{Size: number}}, nil
		}
		var callers sync.WaitGroup
		call := func(maxAge time.Duration, wantRequest int64) {
			callers.Go(func() {
				a, err := c.get(t.Context(), layout.CacheKey{}, freshness{c.now(), maxAge}, ask)
				assert.NoError(t, err)
				assert.Equal(t, wantRequest, a.description.Size)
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

func TestPanicEndsFlightOfQuestion(t *testing.T) {
	c := newAnswerCache()
	require.Panics(t, func() {
		_, _ = c.get(t.Context(), layout.CacheKey{}, anyAge, func(context.Context) (answer, error) { panic("bug") })
	})
	require.Empty(t, c.flights.active)
}
