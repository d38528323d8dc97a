package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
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
		"alone":               {h, nil, h, h, 0, false},
		"nearly in agreement": {time.Second, []time.Duration{0, 0}, time.Second, time.Second, 0, false},
		"ahead":               {h, []time.Duration{0, 0}, 0, 0, h, false},
		"behind":              {-h, []time.Duration{0, 0, 0}, 0, 0, -h, false},
		"a peer is wrong":     {0, []time.Duration{h, 0}, 0, 0, 0, false},
		"one of four":         {0, []time.Duration{-h, 0, 0}, 0, 0, 0, false},
		"ahead of one peer":   {h, []time.Duration{0}, 0, h, h, true},
		"behind one peer":     {-h, []time.Duration{0}, -h, 0, -h, true},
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
