package hosts

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/netns"
)

func busierDirection(t netns.Traffic) float64 { return float64(max(t.Sent, t.Received)) }

// counters is a snapshot of everything that a trial counts.
type counters struct {
	at       time.Time
	machine  harness.MachineTime
	requests int64
	bucket   netns.Traffic
	hosts    []netns.Traffic // of the links to the first network
	peers    []netns.Traffic // of the links between hosts, which may be the same
}

// readCounters fails if a cache has exited, which kvd's clients would otherwise hide.
func (t *trial) readCounters() (c counters, err error) {
	c.at = time.Now()
	c.requests = t.bucket.Counts().Requests()
	if c.machine, err = harness.ReadMachineTime(); err != nil {
		return c, err
	}
	if c.bucket, err = t.bucketHost.Traffic(); err != nil {
		return c, err
	}
	c.hosts = make([]netns.Traffic, len(t.hosts))
	c.peers = make([]netns.Traffic, len(t.hosts))
	for i, h := range t.hosts {
		if c.peers[i], err = h.peerLink.Traffic(); err != nil {
			return c, err
		}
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

// The names of the details about traffic.
const (
	onFirstNetwork  = "MiB between hosts"
	onSecondNetwork = "MiB between hosts on the second network"
	withBucket      = "MiB of the bucket"
)

// checkNetworks returns an error if hosts that have a second network have used the first to reach each
// other. The allowance is for the bucket's packets that were dropped or still queued.
func (u usage) checkNetworks() error {
	_, twoNetworks := u.details[onSecondNetwork]
	allowance := 1 + u.details[withBucket]/50
	if stray := u.details[onFirstNetwork]; twoNetworks && stray > allowance {
		return fmt.Errorf("%.1f MiB between hosts have crossed the bucket's network", stray)
	}
	return nil
}

// usageUntil returns the mean usage of the runs in the current measurement.
func (t *trial) usageUntil(end counters, runs int) usage {
	took := end.at.Sub(t.began.at)
	idlePercent := end.machine.IdlePercent(t.began.machine)
	bucket := end.bucket.Sub(t.began.bucket)
	first, busiest := sumLinks(t.began.hosts, end.hosts, t.rates.first)
	busiest = max(busiest, transferTime(busierDirection(bucket), t.rates.bucket))
	n := float64(runs)
	details := map[string]float64{
		onFirstNetwork:           float64(betweenHosts(first, bucket)) / harness.MiB / n,
		withBucket:               busierDirection(bucket) / harness.MiB / n,
		"requests to the bucket": float64(end.requests-t.began.requests) / n,
		"idle CPU %":             idlePercent,
	}
	if t.rates.second > 0 {
		second, busiestSecond := sumLinks(t.began.peers, end.peers, t.rates.second)
		busiest = max(busiest, busiestSecond)
		details[onSecondNetwork] = float64(second.Sent) / harness.MiB / n
	}
	details["busiest link %"] = 100 * busiest.Seconds() / took.Seconds()
	return usage{
		seconds:        took.Seconds() / n,
		limitedByLinks: took >= minDuration && idlePercent >= minIdlePercent,
		details:        details,
	}
}

// sumLinks returns the traffic of some links between two readings, and the time that the busiest needed.
func sumLinks(began, end []netns.Traffic, rate int) (sum netns.Traffic, busiest time.Duration) {
	for i, total := range end {
		link := total.Sub(began[i])
		sum.Sent += link.Sent
		sum.Received += link.Received
		busiest = max(busiest, transferTime(busierDirection(link), rate))
	}
	return sum, busiest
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
