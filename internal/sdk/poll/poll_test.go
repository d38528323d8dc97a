package poll

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func TestWaitEndsSoonAfterTheChange(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for after := 10 * time.Millisecond; after < time.Minute; after *= 3 {
			began := time.Now()
			checks := 0
			c := Condition{
				Applied: func() (uint64, bool) { return uint64(time.Since(began) / after), true },
				Check: func() (bool, error) {
					checks++
					return time.Since(began) >= after, nil
				},
			}
			require.NoError(t, c.Wait(t.Context()))
			require.Equal(t, 2, checks)
			require.LessOrEqual(t, time.Since(began)-after, min(after/16, 100*time.Millisecond))
		}
	})
}

func TestWaitWhileTheIndexStays(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for name, c := range map[string]struct {
			unknown     bool
			maxAge      time.Duration
			first, want error
		}{
			"idle":          {want: context.DeadlineExceeded},
			"unknown index": {unknown: true},
			"old check":     {maxAge: time.Second},
			"outage":        {first: kvd.ErrUnavailable},
			"denied":        {first: kvd.ErrDenied, want: kvd.ErrDenied},
		} {
			checked := false
			secondCheck := Condition{
				MaxAge:  c.maxAge,
				Applied: func() (uint64, bool) { return 0, !c.unknown },
				Check: func() (bool, error) {
					if checked {
						return true, nil
					}
					checked = true
					return false, c.first
				},
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			require.ErrorIs(t, secondCheck.Wait(ctx), c.want, name)
			cancel()
		}
	})
}
