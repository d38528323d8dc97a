package holder

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestAwaitIdle(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var a activity
		wait := func() time.Duration {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			start := time.Now()
			waited := a.awaitIdle(ctx)
			require.Equal(t, time.Since(start) > 0, waited)
			return time.Since(start)
		}
		require.Zero(t, wait())

		a.begin()
		a.begin()
		time.AfterFunc(time.Second, a.end)
		time.AfterFunc(2*time.Second, func() {
			a.end()
			a.begin()
		})
		require.Equal(t, 2*time.Second, wait(), "a moment without operations is enough")
		time.Sleep(time.Second)
		require.Equal(t, time.Minute, wait())
	})
}
