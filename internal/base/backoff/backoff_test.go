package backoff

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSequence(t *testing.T) {
	b := Backoff{Min: 3 * time.Second, Max: 20 * time.Second}
	for range 2 {
		for _, want := range []time.Duration{3, 6, 12, 20} {
			require.Equal(t, want*time.Second, b.Next())
		}
		for range 100 {
			require.Equal(t, b.Max, b.Next(), "the delay must not overflow")
		}
		b.Reset()
	}
}

func TestJitter(t *testing.T) {
	for random, want := range map[float64]time.Duration{0: 4, 0.5: 8, 0.75: 10} {
		b := Backoff{Min: 2 * time.Second, Max: time.Minute, Jitter: func() float64 { return random }}
		require.Equal(t, want*time.Second, b.Delay(2))
	}
}
