package clock

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// MaxSkew is the largest difference at which two clocks count as agreeing.
	MaxSkew = 2 * time.Second

	// A delay in transit makes a clock appear to be behind, so a peer's best reading is the one that
	// is furthest ahead. It is chosen from the current and the previous window.
	readingWindow = 3 * time.Second
	// readingTTL bounds how far the monotonic clock can drift from a silent peer's clock.
	readingTTL = 10 * time.Minute
)

// Cluster is a Clock that shows the median of the wall clocks of a node and its peers, so that one
// wrong clock cannot make data expire early. Between readings, the peers' clocks are advanced by the
// monotonic clock, so a jump of the local clock never shows. It is safe for concurrent use.
//
// An even number of clocks has two medians, which disagree if there are only two clocks and one is
// wrong. Now then returns the earlier and Latest the later. Code that sets deadlines by Latest and
// enforces them by Now is never early.
type Cluster struct {
	Clock // the local clock

	start   time.Time                       // the origin of monotonic time
	offsets atomic.Pointer[[]time.Duration] // of the peers, sorted; see readings

	mu    sync.Mutex
	peers map[uint64]readings
}

// readings holds what a peer's clock would have shown at Cluster.start, as an offset from it.
type readings struct {
	current, previous time.Duration
	since             time.Time // the start of the current window
}

// NewCluster returns a Cluster that shows the local time until Observe is called.
func NewCluster(local Clock) *Cluster {
	c := &Cluster{Clock: local, start: time.Now(), peers: map[uint64]readings{}}
	c.offsets.Store(new([]time.Duration))
	return c
}

// Observe records a reading of a peer's clock that has just arrived.
func (c *Cluster) Observe(peer uint64, reading time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	offset := c.offsetOf(reading)
	r, known := c.peers[peer]
	switch {
	case !known:
		r = readings{offset, offset, time.Now()}
	case time.Since(r.since) >= readingWindow:
		r = readings{offset, r.current, time.Now()}
	default:
		r.current = max(r.current, offset)
	}
	c.peers[peer] = r
	maps.DeleteFunc(c.peers, func(_ uint64, r readings) bool { return time.Since(r.since) > readingTTL })
	offsets := make([]time.Duration, 0, len(c.peers))
	for _, r := range c.peers {
		offsets = append(offsets, max(r.current, r.previous))
	}
	slices.Sort(offsets)
	c.offsets.Store(&offsets)
}

func (c *Cluster) offsetOf(t time.Time) time.Duration {
	return t.Round(0).Sub(c.start) - time.Since(c.start)
}

// corrections returns what must be added to the local time to get the earlier and the later median.
func (c *Cluster) corrections(local time.Time) (earlier, later time.Duration) {
	peers := *c.offsets.Load()
	if len(peers) == 0 {
		return 0, 0
	}
	own := c.offsetOf(local)
	// toRank leads to the clock that has the given rank among all, including the local one.
	toRank := func(rank int) time.Duration {
		offset := own
		if rank < len(peers) {
			offset = min(offset, peers[rank])
		}
		if rank > 0 {
			offset = max(offset, peers[rank-1])
		}
		if (offset - own).Abs() <= MaxSkew {
			return 0
		}
		return offset - own
	}
	return toRank(len(peers) / 2), toRank((len(peers) + 1) / 2)
}

// Now returns the cluster's time. That is the local time unless they differ by more than MaxSkew.
func (c *Cluster) Now() time.Time {
	local := c.Clock.Now()
	earlier, _ := c.corrections(local)
	return local.Add(earlier)
}

// Skew returns how far the local clock is ahead of the cluster's, or 0 if they agree. It is
// undecided if as many clocks support the local one as contradict it.
func (c *Cluster) Skew() (skew time.Duration, undecided bool) {
	earlier, later := c.corrections(c.Clock.Now())
	switch {
	case earlier == 0:
		return -later, later != 0
	case later == 0:
		return -earlier, true
	}
	return -earlier, false
}

// Latest returns the latest time that it may be. It differs from c.Now only for a Cluster.
func Latest(c Clock) time.Time {
	cluster, ok := c.(*Cluster)
	if !ok {
		return c.Now()
	}
	local := cluster.Clock.Now()
	_, later := cluster.corrections(local)
	return local.Add(later)
}
