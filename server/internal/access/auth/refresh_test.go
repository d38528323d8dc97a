package auth

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestRefreshIsSharedOnlyByEarlierCallers(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		freshness := &fakeFreshness{delay: 100 * time.Millisecond}
		r := NewRefresher(freshness)
		refresh := func() error { return r.Refresh(t.Context()) }
		var callers errgroup.Group
		callers.Go(refresh)
		time.Sleep(freshness.delay / 2)
		for range 100 {
			callers.Go(refresh)
		}
		require.NoError(t, callers.Wait())
		require.Equal(t, 2, freshness.refreshes)
	})
}

func TestRefreshOutlivesTheCallerThatRunsIt(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		freshness := &fakeFreshness{delay: 100 * time.Millisecond}
		r := NewRefresher(freshness)
		ctx, cancel := context.WithTimeout(t.Context(), freshness.delay/2)
		defer cancel()
		require.NoError(t, r.Refresh(ctx))
	})
}

func TestRefreshLimits(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		freshness := &fakeFreshness{delay: time.Hour}
		r := NewRefresher(freshness)
		start := time.Now()
		require.ErrorIs(t, r.Refresh(t.Context()), context.DeadlineExceeded)
		require.Equal(t, refreshTimeout, time.Since(start))

		freshness.delay = 0
		start = time.Now()
		require.NoError(t, r.Refresh(t.Context()))
		require.NoError(t, r.Refresh(t.Context()))
		require.Equal(t, refreshInterval, time.Since(start))
	})
}
