package origin

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Stragglers
//
// A bucket answers a few reads far later than the rest, and a batch waits for its slowest sample.
// Such a straggler is canceled, which closes its connection, and the bytes that are still missing
// are requested again. That is the advice of "Performance Design Patterns for Amazon S3". Unlike a
// second request beside the first, it needs no other goroutine, buffer or connection.
//
// The second request is never canceled in this way, so an object that is always slow costs only the
// first wait. A budget keeps a bucket that has become slow as a whole from getting much more load.
// A read is not sent again while its directory is throttled.

const (
	// A read is a straggler if it has waited for its next progressBytes for stragglerFactor times
	// as long as nine in ten recent reads did for their first. minStragglerWait keeps a busy host
	// from being taken for a slow bucket.
	stragglerFactor  = 3
	minStragglerWait = 250 * time.Millisecond
	// stragglerInterval is the time between the checks of a read that has waited that long.
	stragglerInterval = 50 * time.Millisecond

	// The comparison needs minLatencies recent reads, and uses at most maxLatencies.
	minLatencies = 16
	maxLatencies = 64

	// The budget allows for maxResendBurst requests, and regains one in readsPerResend reads.
	maxResendBurst = 10
	readsPerResend = 50
)

// stragglers decides which reads of an origin are sent again. It is safe for concurrent use, and its
// zero value has seen no read.
type stragglers struct {
	mu        sync.Mutex
	latencies [maxLatencies]time.Duration // a ring
	reads     int
	debt      int // the number of reads after which the budget is whole again
}

func (s *stragglers) observe(latency time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latencies[s.reads%maxLatencies] = latency
	s.reads++
	s.debt = max(s.debt-1, 0)
}

// claim reports whether a read that has waited so long is to be sent again, and if so charges the
// budget.
func (s *stragglers) claim(waited time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reads < minLatencies || s.debt+readsPerResend > maxResendBurst*readsPerResend {
		return false
	}
	recent := slices.Sorted(slices.Values(s.latencies[:min(s.reads, maxLatencies)]))
	usual := recent[len(recent)*9/10]
	if waited < max(stragglerFactor*usual, minStragglerWait) {
		return false
	}
	s.debt += readsPerResend
	return true
}

// A readFunc requests the bytes that a read still lacks, and reports each n bytes that arrive.
type readFunc func(ctx context.Context, received func(n int)) error

// run calls read, and calls it again if the first call straggles while isThrottled returns false.
func (s *stragglers) run(ctx context.Context, read readFunc, received func(int), isThrottled func() bool) error {
	first, cancel := context.WithCancel(ctx)
	defer cancel()
	w := startReadTimer(cancel, func(waited time.Duration) bool { return !isThrottled() && s.claim(waited) })
	defer w.stop()
	err := read(first, func(n int) {
		w.received(n)
		received(n)
	})
	if err == nil {
		s.observe(w.latency())
		return nil
	}
	if straggled := first.Err() != nil && ctx.Err() == nil; straggled {
		return read(ctx, received)
	}
	return err
}

// A readTimer cancels a read that has waited too long for its next progressBytes.
type readTimer struct {
	cancel func()
	isLate func(waited time.Duration) bool

	mu        sync.Mutex
	timer     *time.Timer // nil once stopped
	since     time.Time   // the start of the current wait
	bytes     int         // received since then
	firstWait time.Duration
}

func startReadTimer(cancel func(), isLate func(time.Duration) bool) *readTimer {
	t := &readTimer{cancel: cancel, isLate: isLate, since: time.Now()}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(minStragglerWait, t.check)
	return t
}

func (t *readTimer) check() {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.timer == nil:
	case t.isLate(time.Since(t.since)):
		t.cancel()
	default:
		t.timer.Reset(stragglerInterval)
	}
}

func (t *readTimer) received(n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.bytes += n
	if t.bytes < progressBytes {
		return
	}
	if t.firstWait == 0 {
		t.firstWait = time.Since(t.since)
	}
	t.since = time.Now()
	t.bytes = 0
}

// latency returns how long a read that has just ended took for its first progressBytes, or for all
// its bytes if it had fewer.
func (t *readTimer) latency() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.firstWait == 0 {
		return time.Since(t.since)
	}
	return t.firstWait
}

func (t *readTimer) stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer.Stop()
	t.timer = nil
}
