package origin

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestConnectionsAreSharedWithHungOrigins(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const limit, origins, callers = 64, 3, 100
		connections := NewConnections(limit)
		open := func() *Origin {
			o := newOrigin("s3://b/", Location{}, failingDriver{}, NewMemory(0))
			o.LimitConnections(connections)
			t.Cleanup(func() { _ = o.Close() })
			return o
		}
		var sent atomic.Int64
		answer := make(chan struct{})
		hang := operation{timeout: new(timeoutEstimator).start(readTimeout), call: func(context.Context) error {
			sent.Add(1)
			<-answer
			return nil
		}}
		for range origins {
			o := open()
			for range callers {
				go func() { _ = o.attempt(t.Context(), "key", hang, hang) }()
				synctest.Wait()
				go func() { _ = o.attemptWrite(t.Context(), "key", hang) }()
				synctest.Wait()
			}
		}
		require.Less(t, sent.Load(), int64(limit))
		require.Greater(t, sent.Load(), int64(limit/2))
		_, err := open().Stat(t.Context(), "key")
		require.NoError(t, err)

		close(answer)
		synctest.Wait()
		require.EqualValues(t, 2*origins*callers, sent.Load())
		require.Zero(t, connections.requests.Load())
	})
}
