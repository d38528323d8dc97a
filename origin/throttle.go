package origin

import (
	"errors"
	"math"
	"math/bits"
	"time"

	"github.com/kvd-io/kvd/internal/base/machine"
)

const (
	minConcurrency     = 4
	initialConcurrency = 32
	maxConcurrency     = machine.MaxRequests
	// latencyWindow is how long the lowest latency is remembered.
	latencyWindow = 30 * time.Second
	// latencySlack keeps jitter in a fast origin from being taken for queueing.
	latencySlack = 10 * time.Millisecond
)

// A throttle limits the requests for a partition to what the origin can take.
//
// The number of requests in flight doubles with each round trip for as long as callers are waiting
// and latency holds. It is halved when the origin refuses a request or does not answer. That alone
// cannot match a limit on the rate, which may amount to less than one request in flight per node, so
// refusals also start a pacer.
type throttle struct {
	queue
	inFlight int
	limit    int
	cut      time.Time // when limit was last halved

	connections *Connections // shared with other throttles; may be nil

	// baselines has an entry for each power of two of the bytes that a request transfers. Even if nothing
	// queues, a part takes much longer than the request that began its upload, and a read than a lookup.
	baselines [64]baseline

	pacer pacer
	timer *time.Timer // grants the next paced request
}

// A timing describes an attempt that has ended.
type timing struct {
	latency     time.Duration // to the first byte of data or, if there was none, to the end
	transferred int64         // bytes of an object, in either direction
}

// A baseline is the lowest recent latency of similar requests.
type baseline struct {
	lowest time.Duration
	seen   time.Time
}

// observe records a latency, and reports whether it shows no sign of queueing.
func (b *baseline) observe(latency time.Duration, now time.Time) bool {
	if latency <= b.lowest || now.Sub(b.seen) > latencyWindow {
		b.lowest = latency
		b.seen = now
	}
	return latency <= 2*b.lowest+latencySlack
}

func newThrottle(connections *Connections) *throttle {
	t := &throttle{limit: initialConcurrency, connections: connections}
	t.take = t.takeLocked
	return t
}

func (t *throttle) currentLimit() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.limit
}

// reset undoes all cuts.
func (t *throttle) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.limit = max(t.limit, initialConcurrency)
	t.pacer = pacer{}
}

func (t *throttle) takeLocked(int64) bool {
	if t.inFlight >= t.limit || !t.connections.admits(t.inFlight) {
		return false
	}
	wait := t.pacer.take(time.Now())
	switch {
	case wait <= 0:
		t.inFlight++
		t.connections.addRequests(1)
	case t.timer == nil:
		t.timer = time.AfterFunc(wait, func() {
			t.mu.Lock()
			defer t.mu.Unlock()
			t.timer = nil
			t.grantLocked()
		})
	}
	return wait <= 0
}

// release records the outcome of a request.
func (t *throttle) release(sent time.Time, err error, took timing) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	refused := errors.Is(err, ErrOverloaded)
	switch {
	case refused || errors.Is(err, ErrStalled):
		// The requests that were already in flight at the last cut do not show its effect.
		if !sent.Before(t.cut) {
			t.limit = max(t.limit/2, minConcurrency)
			t.cut = now
		}
	case err == nil:
		sizeClass := bits.Len64(uint64(took.transferred))
		holds := t.baselines[sizeClass].observe(took.latency, now)
		limiting := 2*t.inFlight >= t.limit && t.nextLocked() != nil
		if t.limit < initialConcurrency || (holds && limiting) {
			t.limit = min(t.limit+1, maxConcurrency)
		}
	}
	if refused || err == nil || errors.Is(err, ErrNotFound) {
		t.pacer.record(sent, now, refused)
	}
	t.inFlight--
	t.connections.addRequests(-1)
	t.grantLocked()
}

const (
	// The pacer adjusts its rate after each round, which lasts at least roundTime and, unless that
	// takes more than maxRoundTime, roundRequests.
	roundTime     = 250 * time.Millisecond
	maxRoundTime  = 2 * time.Second
	roundRequests = 20

	minRate = 1 // requests per second
	// paceSlack is how far requests may catch up after a timer has fired late.
	paceSlack = 20 * time.Millisecond
	// baseTolerance is the share of refusals that does not count as overload.
	baseTolerance = 0.01
	// maxCuts is the number of cuts in a row that must end the refusals if the rate causes them.
	maxCuts = 4
	// unpacedAfter is the time without overload after which pacing ends.
	unpacedAfter = 10 * time.Second
)

// A pacer finds the rate of requests that an origin accepts. After a round with refusals it drops
// below the rate that succeeded. Like CUBIC, it then grows slowly at first and faster later, so it
// exceeds a steady limit rarely and by little. The zero value does not limit the rate.
type pacer struct {
	rate float64   // per second
	next time.Time // when the next request may be sent

	start             time.Time // of the round
	accepted, refused int

	cut       time.Time // when the rate was last lowered
	cuts      int       // rounds in a row that lowered it
	tolerance float64   // the share of refusals that slowing down does not prevent
}

// take claims a turn, or returns how long to wait for one.
func (p *pacer) take(now time.Time) time.Duration {
	if p.start.IsZero() || now.Sub(p.start) > 2*maxRoundTime {
		p.beginRound(now) // idle time says nothing about the rate
	}
	if p.rate == 0 {
		return 0
	}
	if now.Before(p.next) {
		return p.next.Sub(now)
	}
	if earliest := now.Add(-paceSlack); p.next.Before(earliest) {
		p.next = earliest
	}
	p.next = p.next.Add(time.Duration(float64(time.Second) / p.rate))
	return 0
}

func (p *pacer) beginRound(now time.Time) {
	p.start = now
	p.accepted = 0
	p.refused = 0
}

func (p *pacer) record(sent, now time.Time, refused bool) {
	if sent.Before(p.cut) {
		return // the request does not show the effect of the cut
	}
	if !p.start.After(p.cut) {
		p.beginRound(now) // until now, no request could have been counted
	}
	if refused {
		p.refused++
	} else {
		p.accepted++
	}
	elapsed := now.Sub(p.start)
	if elapsed < roundTime || (elapsed < maxRoundTime && p.accepted+p.refused < roundRequests) {
		return
	}
	if p.accepted > 0 && !p.start.IsZero() { // otherwise it is an outage
		p.adjust(now, float64(p.accepted)/elapsed.Seconds(), float64(p.refused)/float64(p.accepted+p.refused))
	}
	p.beginRound(now)
}

func (p *pacer) adjust(now time.Time, acceptedPerSecond, refusedShare float64) {
	switch {
	case refusedShare <= baseTolerance+p.tolerance:
		p.cuts = 0
		calm := now.Sub(p.cut)
		// The second term favors slower nodes, so that the nodes converge on equal rates.
		p.rate += p.rate*min(0.01*math.Pow(calm.Seconds(), 2), 0.15) + 0.2*math.Sqrt(p.rate)
		if calm >= unpacedAfter {
			p.rate = 0
		}
		if refusedShare <= p.tolerance/4 {
			p.tolerance *= 0.75
		}
	case p.cuts < maxCuts:
		p.cuts++
		p.cut = now
		p.rate = max(0.9*acceptedPerSecond, minRate)
	default:
		// The refusals are random, or other clients cause them. Yielding further would starve the job.
		p.cuts = 0
		p.rate *= 2
		p.tolerance = min(2*refusedShare, 0.5)
	}
}
