package clock

import "time"

// Steady provides monotonic timestamps as integers, which can be stored atomically. They start at
// the Unix time in nanoseconds but, unlike Time.UnixNano, ignore later wall clock adjustments.
type Steady struct {
	clk  interface{ Now() time.Time }
	from time.Time
}

// NewSteady returns a Steady that starts at c's current time.
func NewSteady(c interface{ Now() time.Time }) Steady { return Steady{c, c.Now()} }

// Nanos returns the current timestamp. It is never 0 in practice, so 0 can mean "unset".
func (s Steady) Nanos() int64 { return s.At(s.clk.Now()) }

// At converts t, which must come from the underlying clock, to a timestamp in Unix nanoseconds.
func (s Steady) At(t time.Time) int64 { return s.from.UnixNano() + int64(t.Sub(s.from)) }
