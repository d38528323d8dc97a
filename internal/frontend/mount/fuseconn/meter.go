package fuseconn

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// slowCallInterval is the time between two checks for slow calls.
	slowCallInterval = 2 * time.Second
	// slowCallAge is how long a call must have waited before a warning is logged.
	slowCallAge = 10 * time.Second
)

// metered reports whether the wait for a request counts toward [Usage]. That is true of the
// requests by which a job finds and reads its data.
func metered(opcode uint32) bool {
	switch opcode {
	case opLookup, opGetAttr, opOpen, opRead, opReadDirPlus:
		return true
	}
	return false
}

// Usage describes how long programs have waited to read from the mount during an interval.
type Usage struct {
	Reads   uint64        // the number of read requests
	Wait    time.Duration // the time spent waiting, summed over all threads
	Elapsed time.Duration // the interval times the largest number of threads that waited at once
	Blocked time.Duration // the age of the oldest read or lookup that is still unanswered
}

// A meter measures how long the threads that read from a mount wait for it. The zero value is ready
// for use. It is not safe for concurrent use.
type meter struct {
	// waiting counts the unanswered requests of each thread. With read-ahead, a thread can have
	// several.
	waiting map[Thread]int
	updated time.Time

	// wait, peak and reads cover the time since the last call to take.
	wait  time.Duration // the time spent waiting, summed over all threads
	peak  int           // the most threads that waited at once
	reads uint64
}

func (m *meter) advance(now time.Time) {
	m.wait += now.Sub(m.updated) * time.Duration(len(m.waiting))
	m.updated = now
}

func (m *meter) begin(t Thread, now time.Time, isRead bool) {
	m.advance(now)
	if m.waiting == nil {
		m.waiting = map[Thread]int{}
	}
	m.waiting[t]++
	m.peak = max(m.peak, len(m.waiting))
	if isRead {
		m.reads++
	}
}

func (m *meter) end(t Thread, now time.Time) {
	m.advance(now)
	m.waiting[t]--
	if m.waiting[t] == 0 {
		delete(m.waiting, t)
	}
}

// take returns the wait statistics of the interval that ends now, and starts a new interval.
// Usage.Elapsed is the interval times the job's number of workers, which take estimates as the most
// threads that waited at once. If take counted all distinct threads instead, a job that starts a
// thread for each file would have a huge Elapsed and would seem hardly to wait.
func (m *meter) take(now time.Time, interval time.Duration) Usage {
	m.advance(now)
	usage := Usage{Reads: m.reads, Wait: m.wait, Elapsed: interval * time.Duration(m.peak)}
	m.wait = 0
	m.peak = len(m.waiting)
	m.reads = 0
	return usage
}

// TakeUsage returns how long programs have waited since the previous call, which was made interval
// ago.
func (c *Conn) TakeUsage(interval time.Duration) Usage {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	usage := c.meter.take(now, interval)
	for r := range c.active {
		if metered(r.header.Opcode) && !r.failedEarly {
			usage.Blocked = max(usage.Blocked, now.Sub(r.arrived))
		}
	}
	return usage
}

// LogWaits logs a warning when calls have been waiting for a long time, and a notice when they no
// longer are, until ctx is done. During an outage of the cluster and its status page, the log is
// the only place that explains why programs hang.
func (c *Conn) LogWaits(ctx context.Context) {
	var reported bool
	for syncutil.Sleep(ctx, slowCallInterval) {
		var late int
		for _, r := range c.waiting() {
			if time.Since(r.arrived) >= slowCallAge {
				late++
			}
		}
		switch {
		case late > 0 && !reported:
			c.log.Warn("calls are waiting for the cluster, the bucket or a lock; run kvctl cluster health",
				"calls", late)
		case late == 0 && reported:
			c.log.Info("calls are no longer waiting")
		}
		reported = late > 0
	}
}
