package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

type shifted struct {
	Clock
	by time.Duration
}

func (s *shifted) Now() time.Time { return time.Now().Add(s.by) }

func TestCluster(t *testing.T) {
	const h = time.Hour
	for name, c := range map[string]struct {
		local            time.Duration
		peers            []time.Duration
		now, latest, own time.Duration
		undecided        bool
	}{
		"alone": {local: h, now: h, latest: h, own: 0, undecided: false},
		"nearly in agreement": {
			local:     time.Second,
			peers:     []time.Duration{0, 0},
			now:       time.Second,
			latest:    time.Second,
			own:       0,
			undecided: false,
		},
		"ahead":             {local: h, peers: []time.Duration{0, 0}, now: 0, latest: 0, own: h, undecided: false},
		"behind":            {local: -h, peers: []time.Duration{0, 0, 0}, now: 0, latest: 0, own: -h, undecided: false},
		"a peer is wrong":   {local: 0, peers: []time.Duration{h, 0}, now: 0, latest: 0, own: 0, undecided: false},
		"one of four":       {local: 0, peers: []time.Duration{-h, 0, 0}, now: 0, latest: 0, own: 0, undecided: false},
		"ahead of one peer": {local: h, peers: []time.Duration{0}, now: 0, latest: h, own: h, undecided: true},
		"behind one peer":   {local: -h, peers: []time.Duration{0}, now: -h, latest: 0, own: -h, undecided: true},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			local := &shifted{Clock: System}
			cluster := NewCluster(local)
			for i, offset := range c.peers {
				cluster.Observe(uint64(i), time.Now().Add(offset))
			}
			<-time.After(time.Minute)
			local.by = c.local // jumps between two readings
			require.Equal(t, c.now, time.Until(cluster.Now()), name)
			require.Equal(t, c.latest, time.Until(Latest(cluster)), name)
			skew, undecided := cluster.Skew()
			require.Equal(t, c.own, skew, name)
			require.Equal(t, c.undecided, undecided, name)
		})
	}
}

func TestClusterIgnoresDelayedReadings(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		cluster := NewCluster(System)
		observe := func(offset time.Duration) {
			cluster.Observe(1, time.Now().Add(offset))
			cluster.Observe(2, time.Now().Add(offset))
		}
		observe(0)
		<-time.After(time.Minute) // the process is paused
		observe(-59 * time.Second)
		require.Zero(t, time.Until(cluster.Now()))
		for range 2 * readingWindow / time.Second {
			<-time.After(time.Second)
			observe(-time.Hour)
		}
		require.Equal(t, -time.Hour, time.Until(cluster.Now()), "the clocks were really set back")
	})
}
