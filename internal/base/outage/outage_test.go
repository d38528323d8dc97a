package outage

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestWithTimeout(t *testing.T) {
	const timeout, never = time.Minute, 24 * time.Hour
	for name, test := range map[string]struct {
		tracked                bool
		outage, deadline, want time.Duration
	}{
		"no tracker": {outage: time.Hour, deadline: never, want: timeout},
		"no outage":  {tracked: true, deadline: never, want: timeout},
		"outage":     {tracked: true, outage: time.Hour, deadline: never, want: time.Hour + timeout},
		"deadline":   {tracked: true, outage: time.Hour, deadline: 2 * timeout, want: 2 * timeout},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				start := time.Now()
				parent, cancel := context.WithTimeout(t.Context(), test.deadline)
				defer cancel()
				if test.tracked {
					parent = WithTracker(parent, &Tracker{})
				}
				ctx, cancel := WithTimeout(parent, timeout)
				defer cancel()
				derived, cancel := context.WithCancel(ctx)
				defer cancel()

				for time.Since(start) < test.outage && ctx.Err() == nil {
					time.Sleep(time.Second)
					synctest.Wait()
					Report(derived, errors.New("down"))
				}
				<-derived.Done()
				require.Equal(t, test.want, time.Since(start))
				require.Equal(t, context.DeadlineExceeded, ctx.Err())
				require.Equal(t, context.DeadlineExceeded, derived.Err())
				require.Equal(t, context.DeadlineExceeded, context.Cause(derived))
			})
		})
	}
}

func TestCancel(t *testing.T) {
	ctx, cancel := WithTimeout(WithTracker(t.Context(), &Tracker{}), time.Hour)
	cancel()
	require.Equal(t, context.Canceled, ctx.Err())
}
