package tcp

import "time"

// A timestamp is a reading of one process's monotonic clock, in microseconds. It wraps around, and zero means
// that the time is unknown.
type timestamp uint32

var processStart = time.Now()

func toTimestamp(t time.Time) timestamp { return timestamp(t.Sub(processStart).Microseconds()) }

const (
	// driftDivisor says that the clocks of two hosts drift apart by at most one part in this many.
	driftDivisor = 10_000
	// riseDivisor is how many times its own length a delay must last before it counts in full.
	riseDivisor = 8
)

// A oneWayDelay estimates how long messages to a peer wait in queues, as LEDBAT does (RFC 6817). The clocks need
// not agree, because it compares each message's apparent delay with the smallest so far. The zero value is
// ready for use.
type oneWayDelay struct {
	base   timestamp // the smallest apparent delay, which includes the offset between the clocks
	baseAt time.Time

	standing   time.Duration // the latest result of observe
	standingAt time.Time
}

// observe records a message, and returns the delay of the standing queue. arrived is by the peer's clock.
//
// The result falls at once but rises slowly. With traffic in both directions, bursts move from one queue to the
// other, and windows that followed them would amplify that.
func (d *oneWayDelay) observe(sent time.Time, arrived timestamp) time.Duration {
	if arrived == 0 {
		return 0
	}
	if sent.After(d.standingAt) {
		d.standing += sent.Sub(d.standingAt) / riseDivisor
		d.standingAt = sent
	}
	d.standing = min(d.standing, d.sample(sent, arrived))
	return d.standing
}

// sample returns a lower bound on the queueing delay of one message.
func (d *oneWayDelay) sample(sent time.Time, arrived timestamp) time.Duration {
	apparent := arrived - toTimestamp(sent)
	excess := time.Duration(int32(apparent-d.base)) * time.Microsecond
	drift := sent.Sub(d.baseAt) / driftDivisor
	if d.baseAt.IsZero() || excess <= drift {
		d.base = apparent
		d.baseAt = sent
		return 0
	}
	return excess - drift
}
