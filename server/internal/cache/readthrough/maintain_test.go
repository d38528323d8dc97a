package readthrough

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestPrefetchesTakeTurns(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		st := &store{caching: lifecycle.NewGate(), prefetches: semaphore.NewWeighted(1)}
		require.NoError(t, st.prefetch(ctx, nil))
		require.True(t, st.prefetches.TryAcquire(1), "a finished prefetch has kept its turn")
		require.Equal(t, codes.DeadlineExceeded, status.Code(st.prefetch(ctx, nil)))
	})
}
