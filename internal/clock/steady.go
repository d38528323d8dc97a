package clock

import "time"

// Steady tells the time as a number, to be kept in an atomic and compared with another: Unix
// nanoseconds as of its making, and from there on by the monotonic clock. Time.UnixNano will
// not do for that: where somebody sets the host's clock back by an hour, all that was a moment
// ago stays a moment ago for an hour.
type Steady struct {
	clk  interface{ Now() time.Time }
	from time.Time
}

// NewSteady begins at c's time.
func NewSteady(c interface{ Now() time.Time }) Steady { return Steady{c, c.Now()} }

// Nanos is never 0 in practice, which so can stand for never.
func (s Steady) Nanos() int64 { return s.At(s.clk.Now()) }

// At is the number for t, which should be a reading of the same clock.
func (s Steady) At(t time.Time) int64 { return s.from.UnixNano() + int64(t.Sub(s.from)) }
