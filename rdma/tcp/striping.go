package tcp

import "time"

// # When to stripe
//
// Stripes help only if the network limits each flow. If the link itself is the limit, they do harm:
// many sockets keep the link's queue full, some of them fall behind and delay whole batches, and
// small stripes cost several times as much CPU time as large frames.
//
// Neither a backlog nor a delay tells the two cases apart, so the sender compares rates. It
// remembers the best rate at which the primary has delivered by itself. A backlog starts a short
// trial of stripes, which continue only while they clearly exceed that rate. Otherwise the primary
// works alone until the next trial.
//
// The comparison is with the best rate, and not the latest one, because a connection's share of a
// full link varies. Suppose that a link delivers 30 MB/s, of which this connection gets 10 MB/s
// before a trial. If another transfer ends and the stripes then deliver 25 MB/s, they have still
// done nothing that one socket could not.

const (
	// backlogTime is how long bulk READs must be outstanding without a break before they are
	// striped. Shorter transfers would gain less than opening connections costs, and may only be
	// waiting for a CPU. The rate of stripes is measured over the same time.
	backlogTime = 200 * time.Millisecond
	// trialTime is the length of a trial. It allows for two measurements, because the window must
	// first grow.
	trialTime = 5 * backlogTime / 2
	// retryTime is how long after a failed measurement the next trial may begin.
	retryTime = 2 * time.Second
	// minSpeedup is how many times the best rate of the primary the stripes must deliver.
	minSpeedup = 1.5
	// stripingTime is how long striping continues after it has reached minSpeedup. It may itself
	// have removed the backlog.
	stripingTime = time.Second
	// peakTime is the time over which the rate of the primary is measured. It is short, so that it
	// catches the moments at which the connection has the link to itself.
	peakTime = targetDelay
	// peakLifetime is how long the best rate of the primary takes precedence over later, lower
	// ones.
	peakLifetime = 10 * time.Second
)

// A stripingPolicy decides when a connection stripes its bulk READs. Its methods take the current
// time.
type stripingPolicy struct {
	short, long rateMeter // over peakTime and backlogTime

	peakRate float64 // the best rate of the primary alone, in bytes per second
	peakAt   time.Time

	until   time.Time // when striping ends
	onTrial bool      // the stripes have not reached minSpeedup since they began
	retryAt time.Time // the earliest start of another trial
}

// active reports whether READs should be striped.
func (p *stripingPolicy) active(now time.Time) bool { return now.Before(p.until) }

// beginBacklog records that bulk READs are outstanding after a time without any.
func (p *stripingPolicy) beginBacklog(now time.Time) {
	p.short = rateMeter{since: now}
	p.long = rateMeter{since: now}
}

// receive records the arrival of a frame or stripe.
func (p *stripingPolicy) receive(t ticket, now time.Time) {
	if m, ok := p.short.add(t, now, peakTime); ok && !m.striped {
		if m.rate >= p.peakRate || now.Sub(p.peakAt) > peakLifetime {
			p.peakRate = m.rate
			p.peakAt = now
		}
	}
	if m, ok := p.long.add(t, now, backlogTime); ok {
		p.decide(m, now)
	}
}

// decide starts, extends or gives up striping after a backlog of backlogTime.
func (p *stripingPolicy) decide(m measurement, now time.Time) {
	switch {
	case m.striped && m.rate >= minSpeedup*p.peakRate:
		p.until = now.Add(stripingTime)
		p.onTrial = false
		p.retryAt = time.Time{}
	case m.striped && p.onTrial:
		p.retryAt = now.Add(retryTime)
	case !m.striped && !now.Before(p.retryAt):
		// This also extends a trial whose connections are still being opened.
		p.until = now.Add(trialTime)
		p.onTrial = true
	}
}

// A rateMeter measures the rate of arrivals in consecutive intervals.
type rateMeter struct {
	since   time.Time
	bytes   int
	striped bool
}

// A measurement describes one interval of a rateMeter.
type measurement struct {
	rate    float64 // in bytes per second
	striped bool    // some of the bytes were striped
}

// add records an arrival. If the current interval has lasted for length, add ends it and returns
// its measurement.
func (r *rateMeter) add(t ticket, now time.Time, length time.Duration) (m measurement, ok bool) {
	r.bytes += t.bytes
	r.striped = r.striped || t.striped
	elapsed := now.Sub(r.since)
	if elapsed < length {
		return measurement{}, false
	}
	m = measurement{rate: float64(r.bytes) / elapsed.Seconds(), striped: r.striped}
	*r = rateMeter{since: now}
	return m, true
}
