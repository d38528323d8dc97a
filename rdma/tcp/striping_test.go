package tcp

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A backlog drives a stripingPolicy in virtual time.
type backlog struct {
	policy stripingPolicy
	now    time.Time
}

func newBacklog() *backlog {
	b := &backlog{now: time.Unix(0, 0)}
	b.policy.beginBacklog(b.now)
	return b
}

// run receives for d, at one rate in bytes per second while the policy stripes and at another while
// it does not. It returns the fraction of d for which the policy has striped.
func (b *backlog) run(d time.Duration, primaryRate, stripedRate float64) float64 {
	const interval = 10 * time.Millisecond
	var stripedTime time.Duration
	for range d / interval {
		rate := primaryRate
		striped := b.policy.active(b.now)
		if striped {
			rate = stripedRate
			stripedTime += interval
		}
		b.now = b.now.Add(interval)
		b.policy.receive(ticket{bytes: int(rate * interval.Seconds()), striped: striped}, b.now)
	}
	return stripedTime.Seconds() / d.Seconds()
}

const (
	linkRate = 32e6
	flowRate = linkRate / 16
	// trialShare is the largest fraction of the time that trials may take.
	trialShare = 0.25
)

func TestFullLinkIsStripedOnlyForTrials(t *testing.T) {
	require.Less(t, newBacklog().run(time.Minute, linkRate, linkRate), trialShare)
}

func TestLimitedFlowsStayStriped(t *testing.T) {
	for name, flows := range map[string]float64{"two flows fill the link": 2, "sixteen flows fill the link": 16} {
		t.Run(name, func(t *testing.T) {
			b := newBacklog()
			require.Zero(t, b.run(backlogTime, linkRate/flows, linkRate))
			require.EqualValues(t, 1, b.run(time.Minute, linkRate/flows, linkRate))
		})
	}
}

// Other transfers take two thirds of the link, except for a moment at first and during each trial.
func TestLargerShareOfALinkIsNoSpeedup(t *testing.T) {
	b := newBacklog()
	b.run(peakTime, linkRate, linkRate)
	require.Less(t, b.run(peakLifetime/2, linkRate/3, linkRate), trialShare)
}

func TestStripingOutlastsBriefCongestion(t *testing.T) {
	b := newBacklog()
	b.run(time.Second, flowRate, linkRate)
	require.EqualValues(t, 1, b.run(2*backlogTime, flowRate, flowRate))
	require.EqualValues(t, 1, b.run(time.Minute, flowRate, linkRate))
}

func TestStripingBeginsWhenTheLimitChanges(t *testing.T) {
	for name, c := range map[string]struct {
		rateBefore float64
		within     time.Duration
	}{
		"congestion ends":      {rateBefore: flowRate, within: retryTime + trialTime},
		"flows become limited": {rateBefore: linkRate, within: peakLifetime + retryTime + trialTime},
	} {
		t.Run(name, func(t *testing.T) {
			b := newBacklog()
			b.run(time.Minute, c.rateBefore, c.rateBefore)
			b.run(c.within, flowRate, linkRate)
			require.EqualValues(t, 1, b.run(time.Minute, flowRate, linkRate))
		})
	}
}

func TestTrialWaitsForConnections(t *testing.T) {
	b := newBacklog()
	for range 2 * trialTime / backlogTime {
		b.now = b.now.Add(backlogTime)
		b.policy.receive(ticket{bytes: int(flowRate * backlogTime.Seconds())}, b.now)
	}
	require.EqualValues(t, 1, b.run(time.Minute, flowRate, linkRate))
}
