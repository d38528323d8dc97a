package origin

import (
	"sync"
	"time"
)

// Timeouts
//
// An attempt has stalled if it makes no progress for its timeout. Its total time is not limited, so a
// slow transfer still completes. A client cannot tell a request that was lost from one that the store
// is slow to answer. The first needs a short timeout, and the second a long one. As in TCP (RFC 6298),
// a request therefore starts with a timeout that the store has recently met, and doubles it after each
// stall. Only answers affect other requests, so lost requests do not delay each other's retries.

const (
	// readTimeout and writeTimeout are the usual timeouts of a first attempt. A write includes the time
	// that the store takes to make the data durable. Completing an upload gets partTimeout more for
	// each part.
	readTimeout  = 10 * time.Second
	writeTimeout = 30 * time.Second
	partTimeout  = 100 * time.Millisecond
	// maxTimeout is where a timeout stops growing. It exceeds the minute for which boto3 waits.
	maxTimeout = 80 * time.Second
	// slowAnswerWindow is how long a slow answer lengthens the timeouts of new requests.
	slowAnswerWindow = time.Minute
)

// FitTimeouts shortens the first timeouts, so that callers who wait for the given time get three attempts
// at a request. Call it before the first request.
func (o *Origin) FitTimeouts(wait time.Duration) {
	if o.location.Bucket == "" {
		return // a file system loses no calls, so there is no hurry to repeat one
	}
	o.readTimeouts.limit = wait / 4
	o.writeTimeouts.limit = wait / 4
}

// A timeoutEstimator chooses the first timeouts of an origin's reads, or of its writes. It is safe for
// concurrent use, and its zero value is ready.
type timeoutEstimator struct {
	limit time.Duration // if not zero, it caps the usual timeouts; set before the first request

	mu      sync.Mutex
	slowest time.Duration // the longest wait for progress in a recent attempt that was answered
	seen    time.Time     // when that attempt ended
}

// start returns the timeout of a new request.
func (e *timeoutEstimator) start(usual time.Duration) *requestTimeout {
	if e.limit > 0 {
		usual = min(usual, e.limit)
	}
	return &requestTimeout{estimator: e, least: usual}
}

// startCompletion is like start for the completion of an upload. The limit does not apply to the time for
// its parts, because a store may join those in silence, and start over in each attempt.
func (e *timeoutEstimator) startCompletion(parts []Part) *requestTimeout {
	t := e.start(writeTimeout)
	t.least += CompletionTime(parts)
	return t
}

// CompletionTime returns how much longer than another write the completion of an upload may take.
func CompletionTime(parts []Part) time.Duration { return time.Duration(len(parts)) * partTimeout }

// startProbe returns the timeout of a monitor's probes. Those overlap, so none is delayed by a lost one,
// and they can wait long enough to learn that the store is only slow.
func (e *timeoutEstimator) startProbe() *requestTimeout {
	return &requestTimeout{estimator: e, least: maxTimeout}
}

// observe records the longest wait for progress in an attempt that was answered.
func (e *timeoutEstimator) observe(wait time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if wait >= e.slowest || time.Since(e.seen) > slowAnswerWindow {
		e.slowest = wait
		e.seen = time.Now()
	}
}

// estimate returns a timeout that all recent answers have met with a margin.
func (e *timeoutEstimator) estimate() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	if time.Since(e.seen) > slowAnswerWindow {
		return 0
	}
	return min(e.slowest*3/2, maxTimeout)
}

// A requestTimeout gives the timeouts of one request's attempts. It is safe for concurrent use.
type requestTimeout struct {
	estimator *timeoutEstimator

	mu    sync.Mutex
	least time.Duration
}

// next returns the timeout of an attempt that begins now.
func (t *requestTimeout) next() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(t.least, t.estimator.estimate())
}

// stalled records that an attempt has exceeded the given timeout.
func (t *requestTimeout) stalled(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.least = max(t.least, min(2*timeout, maxTimeout))
}
