package mount

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	reportInterval = 2 * time.Second
	// overdue is the age from which a call is mentioned in the log.
	slowCallAge = 10 * time.Second
)

// metered reports whether a request is one of those by which a job reads its data.
func metered(opcode uint32) bool {
	switch opcode {
	case opLookup, opGetAttr, opOpen, opRead, opReadDirPlus:
		return true
	}
	return false
}

// A meter measures how long the threads that read from a mount wait for it. The zero value is ready
// for use. It is not safe for concurrent use.
type meter struct {
	waiting map[thread]int // the number of requests, which read-ahead can raise above one
	updated time.Time

	// These cover the time since the last call to take.
	wait  time.Duration // summed over the threads
	peak  int           // the most threads that waited at once
	files uint64
}

func (m *meter) advance(now time.Time) {
	m.wait += now.Sub(m.updated) * time.Duration(len(m.waiting))
	m.updated = now
}

func (m *meter) begin(t thread, now time.Time, startsFile bool) {
	m.advance(now)
	if m.waiting == nil {
		m.waiting = map[thread]int{}
	}
	m.waiting[t]++
	m.peak = max(m.peak, len(m.waiting))
	if startsFile {
		m.files++
	}
}

func (m *meter) end(t thread, now time.Time) {
	m.advance(now)
	m.waiting[t]--
	if m.waiting[t] == 0 {
		delete(m.waiting, t)
	}
}

// take returns the usage in the interval that ends now. A mount cannot see how many workers a job
// has, so it counts the most that waited at once. Counting every thread would overlook a job that
// starts one for each file.
func (m *meter) take(now time.Time, interval time.Duration) client.LoaderUsage {
	m.advance(now)
	usage := client.LoaderUsage{Samples: m.files, Wait: m.wait, Elapsed: interval * time.Duration(m.peak)}
	m.wait = 0
	m.peak = len(m.waiting)
	m.files = 0
	return usage
}

// usage returns how programs have spent the interval that ends now.
func (c *conn) usage(interval time.Duration) client.LoaderUsage {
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

// logWaits explains why programs hang, until ctx is done. The status page may be down too.
func logWaits(ctx context.Context, c *conn) {
	var reported bool
	for syncutil.Sleep(ctx, reportInterval) {
		var late int
		for _, r := range c.waiting() {
			if time.Since(r.arrived) >= slowCallAge {
				late++
			}
		}
		switch {
		case late > 0 && !reported:
			c.log.Warn("calls are waiting for the cluster, the origin or a lock; run kvctl cluster health",
				"calls", late)
		case late == 0 && reported:
			c.log.Info("calls are no longer waiting")
		}
		reported = late > 0
	}
}
