package jobs

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const listingTime = 10 * time.Second

// timedListings are shared listings that take listingTime each.
type timedListings struct {
	sharedListings
	count atomic.Int64
}

func newTimedListings(t *testing.T) *timedListings {
	spawn := func(f func()) bool {
		go f()
		return true
	}
	return &timedListings{
		sharedListings: sharedListings{ctx: t.Context(), spawn: spawn, running: map[listingKey]*flight{}},
	}
}

// ask returns when the listing that answers a caller began.
func (l *timedListings) ask(asked time.Time, timeout time.Duration) (time.Time, error) {
	list := func(ctx context.Context, _ func(*kvdv1.Job)) (*kvdv1.Job, error) {
		l.count.Add(1)
		j := &kvdv1.Job{StartedUnixMs: time.Now().UnixMilli()}
		syncutil.Sleep(ctx, listingTime)
		return j, ctx.Err()
	}
	ctx, cancel := context.WithTimeout(l.ctx, timeout)
	defer cancel()
	j, err := l.await(ctx, listingKey{}, asked, list, func(*kvdv1.Job) {})
	return time.UnixMilli(j.GetStartedUnixMs()), err
}

func TestSharedListingBeginsAfterEachCallerAsked(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		l := newTimedListings(t)
		rng := rand.New(rand.NewPCG(1, 2))
		start := time.Now()
		var callers sync.WaitGroup
		for range 500 {
			time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
			callers.Go(func() {
				asked := time.Now()
				began, err := l.ask(asked, time.Hour)
				assert.NoError(t, err)
				assert.WithinRange(t, began, asked, asked.Add(listingTime))
			})
		}
		callers.Wait()
		require.EqualValues(t, time.Since(start)/listingTime, l.count.Load())
	})
}

func TestAbandonedListingServesARetryButDelaysNobody(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		l := newTimedListings(t)
		abandon := func() (asked time.Time) {
			asked = time.Now().Add(-time.Millisecond)
			_, err := l.ask(asked, time.Second)
			require.Error(t, err)
			return asked
		}
		_, err := l.ask(abandon(), time.Hour)
		require.NoError(t, err)
		require.EqualValues(t, 1, l.count.Load())

		abandon()
		asked := time.Now()
		began, err := l.ask(asked, time.Hour)
		require.NoError(t, err)
		require.WithinDuration(t, asked, began, 0)
	})
}
