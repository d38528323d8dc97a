package hosts

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/test/netns"
)

func busierDirection(t netns.Traffic) float64 { return float64(max(t.Sent, t.Received)) }

// transferTime returns the time that TCP needs for some bytes on a link of the given Mbit/s.
func transferTime(bytes float64, rate int) time.Duration {
	bytesPerSecond := float64(rate) * 1e6 / 8 * netns.Goodput
	return time.Duration(bytes / bytesPerSecond * float64(time.Second))
}

// counters is a snapshot of everything that a trial counts.
type counters struct {
	at       time.Time
	machine  harness.MachineTicks
	requests int64
	bucket   netns.Traffic
	hosts    []netns.Traffic
}

// readCounters fails if a cache has exited, which kvd's clients would otherwise hide.
func (t *trial) readCounters() (c counters, err error) {
	c.at = time.Now()
	c.requests = t.bucket.Counts().Requests()
	if c.machine, err = harness.ReadMachineTicks(); err != nil {
		return c, err
	}
	if c.bucket, err = t.bucketHost.Traffic(); err != nil {
		return c, err
	}
	c.hosts = make([]netns.Traffic, len(t.hosts))
	for i, h := range t.hosts {
		if c.hosts[i], err = h.Traffic(); err != nil {
			return c, err
		}
		if h.cache == nil {
			continue
		}
		if _, running := harness.CPUTime([]int{h.cache.PID()}); !running {
			return c, fmt.Errorf("%s: %w", h.name, h.cache.ExitError())
		}
	}
	return c, nil
}

// A measurement shows what the links allow only if it is at least this long, and leaves this much of the
// CPUs idle.
const (
	minDuration    = 2 * time.Second
	minIdlePercent = 20
)

// usage is what one run of a phase took.
type usage struct {
	seconds        float64
	details        map[string]float64
	limitedByLinks bool
}

// usageUntil returns the mean usage of the runs in the current measurement.
func (t *trial) usageUntil(end counters, runs int) usage {
	took := end.at.Sub(t.began.at)
	idlePercent := end.machine.IdlePercent(t.began.machine)
	bucket := end.bucket.Sub(t.began.bucket)
	busiest := transferTime(busierDirection(bucket), t.bucketRate)
	var allHosts netns.Traffic
	for i, total := range end.hosts {
		link := total.Sub(t.began.hosts[i])
		allHosts.Sent += link.Sent
		allHosts.Received += link.Received
		busiest = max(busiest, transferTime(busierDirection(link), t.cfg.rate))
	}
	n := float64(runs)
	return usage{
		seconds:        took.Seconds() / n,
		limitedByLinks: took >= minDuration && idlePercent >= minIdlePercent,
		details: map[string]float64{
			"MiB between hosts":      float64(betweenHosts(allHosts, bucket)) / harness.MiB / n,
			"MiB of the bucket":      busierDirection(bucket) / harness.MiB / n,
			"requests to the bucket": float64(end.requests-t.began.requests) / n,
			"busiest link %":         100 * busiest.Seconds() / took.Seconds(),
			"idle CPU %":             idlePercent,
		},
	}
}

// betweenHosts returns the bytes that hosts have sent to each other. What the bridge drops or still queues
// cannot be told apart by destination. It counts, unless the bucket is mostly receiving: the bucket's link is
// then the one that overflows.
func betweenHosts(allHosts, bucket netns.Traffic) int64 {
	if bucket.Received > bucket.Sent {
		return max(allHosts.Received-bucket.Sent, 0)
	}
	return max(allHosts.Sent-bucket.Received, 0)
}
