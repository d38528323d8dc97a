package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSteady(t *testing.T) {
	m := NewManual(start)
	s := NewSteady(m)
	require.Equal(t, start.UnixNano(), s.Nanos())
	m.Advance(90 * time.Second)
	require.Equal(t, start.Add(90*time.Second).UnixNano(), s.Nanos())
	require.Equal(t, s.Nanos(), s.At(m.Now()))
	require.EqualValues(t, -time.Hour, s.At(m.Now().Add(-time.Hour))-s.Nanos())
}

// Steady must keep the system clock's monotonic reading, which Time.Sub uses.
func TestSteadyMonotonic(t *testing.T) {
	s := NewSteady(System)
	require.Contains(t, s.from.String(), " m=")
	now := time.Now()
	require.EqualValues(t, now.Sub(s.from), s.At(now)-s.At(s.from))
}
