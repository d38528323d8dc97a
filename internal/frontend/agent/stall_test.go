//go:build linux

package agent

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestStallLimitCountsTheTwoLongestWaits(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		wait := func(l *stallLimit, steps ...time.Duration) error {
			return l.run(t.Context(), func(ctx context.Context) error {
				for _, step := range steps {
					if !syncutil.Sleep(ctx, step) {
						return ctx.Err()
					}
					l.advance()
				}
				return nil
			})
		}
		var slowLink stallLimit
		for range 100 {
			require.NoError(t, wait(&slowLink, 2*time.Second, 2*time.Second, 2*time.Second))
		}

		var silentOwner stallLimit
		start := time.Now()
		require.NoError(t, wait(&silentOwner, 4500*time.Millisecond))
		require.NoError(t, wait(&silentOwner, 100*time.Millisecond))
		for range 3 {
			require.ErrorIs(t, wait(&silentOwner, time.Minute), errStalled)
			require.True(t, silentOwner.isExceeded())
		}
		require.Equal(t, stallTime+100*time.Millisecond, time.Since(start))
	})
}
