package conn

import "time"

// Backoff produces exponentially growing delays. Jitter keeps clients that failed together from
// retrying together.
type Backoff struct {
	Min, Max time.Duration           // bounds before jitter is applied
	Spread   float64                 // each delay varies by up to this fraction
	Jitter   func(id uint64) float64 // returns a value in [0, 1)
	ID       uint64                  // passed to Jitter

	delay time.Duration
}

// Next returns the delay before the next attempt.
func (b *Backoff) Next() time.Duration {
	b.delay = max(b.Min, min(2*b.delay, b.Max))
	return time.Duration(float64(b.delay) * (1 + b.Spread*(2*b.Jitter(b.ID)-1)))
}

// Reset restarts the sequence at Min.
func (b *Backoff) Reset() { b.delay = 0 }
