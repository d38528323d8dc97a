package lifecycle

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestStalls(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var s Stalls
		stall := func(d time.Duration) {
			from := time.Now()
			<-time.After(d)
			s.Add(from, time.Now())
			<-time.After(100 * time.Millisecond)
		}
		stall(time.Minute)
		for range 200 {
			stall(10 * time.Millisecond)
			require.Zero(t, s.Share(), "one pause, then a busy scheduler")
		}
		for range minStalls {
			stall(1900 * time.Millisecond)
		}
		require.InDelta(t, 0.95, s.Share(), 0.001)
		<-time.After(stallWindow)
		require.Zero(t, s.Share())
	})
}
