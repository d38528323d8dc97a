package tcp

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOneWayDelayIgnoresOffsetAndDrift(t *testing.T) {
	const queued = 40 * time.Millisecond
	for _, offset := range []timestamp{1, math.MaxInt32, math.MaxUint32} {
		for _, driftSign := range []time.Duration{-1, 0, 1} {
			var d oneWayDelay
			// Timestamps wrap around after 72 minutes.
			for elapsed := time.Duration(0); elapsed < 2*time.Hour; elapsed += time.Minute {
				sent := processStart.Add(elapsed)
				arrived := sent.Add(driftSign * elapsed / driftDivisor)
				require.Zero(t, d.sample(sent, offset+toTimestamp(arrived)))
				require.Equal(t, queued, d.sample(sent, offset+toTimestamp(arrived.Add(queued))))
				require.Zero(t, d.observe(sent, 0), "a failed request has no timestamp")
			}
		}
	}
}

func TestOneWayDelayIgnoresBursts(t *testing.T) {
	const queued = 40 * time.Millisecond
	var d oneWayDelay
	now := processStart
	observe := func(after, delay time.Duration) time.Duration {
		now = now.Add(after)
		return d.observe(now, toTimestamp(now.Add(delay)))
	}
	require.Zero(t, observe(time.Second, 0))
	require.Less(t, observe(queued, queued), queued/4)
	require.InEpsilon(t, queued, observe(time.Second, queued), 0.01)
	require.Zero(t, observe(time.Millisecond, 0))
}

func TestResponsesHaveTimestamps(t *testing.T) {
	inBothModes(t, func(t *testing.T, p Provider) {
		r := newRig(t, p, 1<<20)
		before := toTimestamp(time.Now())
		b := r.postRegion()
		r.requireRegion(b)
		require.LessOrEqual(t, b.Work.(*work).executed-before, toTimestamp(time.Now())-before)
	})
}
