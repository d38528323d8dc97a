// Package backoff computes the delays between attempts at an operation that keeps failing.
package backoff

import "time"

// A Backoff produces delays that double from Min to Max. It is not safe for concurrent use.
//
// It has no clock or source of randomness of its own, so a simulation that uses it stays
// deterministic.
type Backoff struct {
	Min, Max time.Duration
	// Jitter, if set, returns a number in [0, 1), as rand.Float64 does. Each delay is then between
	// half and one and a half times its nominal value, which keeps callers that failed together from
	// retrying together.
	Jitter func() float64

	failures int
}

// Next counts a failure and returns the delay before the next attempt.
func (b *Backoff) Next() time.Duration {
	delay := b.Delay(b.failures)
	b.failures++
	return delay
}

// Reset restarts the sequence at Min.
func (b *Backoff) Reset() { b.failures = 0 }

// Delay returns element n of the sequence, counting from zero. It is for callers that keep their own
// count.
func (b *Backoff) Delay(n int) time.Duration {
	delay := max(b.Min, b.Max)
	if b.Min <= b.Max>>n {
		delay = b.Min << n
	}
	if b.Jitter == nil {
		return delay
	}
	return time.Duration(float64(delay) * (0.5 + b.Jitter()))
}
