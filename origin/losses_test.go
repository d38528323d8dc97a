package origin

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLossRate(t *testing.T) {
	var l lossRate
	now := time.Unix(1, 0)
	// run makes 100 attempts per second, of which the given number in ten fail.
	run := func(d time.Duration, failing int) *Fault {
		for i := range int(d / (10 * time.Millisecond)) {
			now = now.Add(10 * time.Millisecond)
			var failure error
			if i%10 < failing {
				failure = ErrUnavailable
			}
			l.record(failure, now)
		}
		return l.fault(now)
	}
	require.Nil(t, run(time.Minute, 3))
	require.Nil(t, run(5*time.Second, 9), "a burst")
	fault := run(10*time.Second, 9)
	require.NotNil(t, fault)
	require.ErrorIs(t, fault.Err, ErrUnavailable)
	require.Nil(t, run(time.Second, 0), "recovered")

	require.NotNil(t, run(time.Minute, 9))
	now = now.Add(time.Minute)
	require.Nil(t, l.fault(now), "idle")
	require.Nil(t, run(time.Second, 9), "old failures do not count")
}
