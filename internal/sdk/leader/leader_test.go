package leader

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// script is a Route that fails with the given errors, then succeeds, and records the other steps.
type script struct {
	errs  []error
	steps []string
}

func (s *script) Try(context.Context) (err error) {
	if len(s.errs) > 0 {
		err = s.errs[0]
		s.errs = s.errs[1:]
	}
	return err
}

func (s *script) Redirect(_ context.Context, node uint64) bool {
	s.steps = append(s.steps, fmt.Sprint("to ", node))
	return true
}

func (s *script) Reroute(context.Context) { s.steps = append(s.steps, "reroute") }

func (*script) Permanent(err error) bool { return conn.Permanent(err) }

func (s *script) Wait(ctx context.Context, d time.Duration, _ error) {
	s.steps = append(s.steps, d.String())
	syncutil.Sleep(ctx, d)
}

func (*script) Abandon(_ context.Context, last error) error { return last }

func TestRun(t *testing.T) {
	refusal := func(reason kvdv1.ErrorDetail_Reason, retryAfterMs uint32) error {
		return conn.FromDetail("a", &kvdv1.ErrorDetail{Reason: reason, RetryAfterMs: retryAfterMs, LeaderNode: 2}, "")
	}
	moved := refusal(kvdv1.ErrorDetail_REASON_NOT_LEADER, 0)
	busy := refusal(kvdv1.ErrorDetail_REASON_EXHAUSTED, 20)
	starting := refusal(kvdv1.ErrorDetail_REASON_NOT_READY, 40_000)
	full := refusal(kvdv1.ErrorDetail_REASON_READ_ONLY, 6000)
	for name, c := range map[string]struct {
		errs  []error
		steps string
		want  error
	}{
		"node down": {
			errs:  []error{kvd.ErrUnavailable, kvd.ErrUnavailable},
			steps: "reroute, 1ms, reroute, 2ms",
			want:  nil,
		},
		"election":        {errs: []error{moved, moved, moved, moved}, steps: "to 2, to 2, reroute, 1ms, to 2", want: nil},
		"overload":        {errs: []error{busy, busy}, steps: "21ms, 22ms", want: nil},
		"handover":        {errs: []error{full, moved}, steps: "6s, to 2", want: nil},
		"no handover":     {errs: []error{full, full, full}, steps: "6s, 6s", want: kvd.ErrReadOnly},
		"only replica":    {errs: []error{kvd.ErrReadOnly}, steps: "", want: kvd.ErrReadOnly},
		"out of room":     {errs: []error{kvd.ErrExhausted}, steps: "", want: kvd.ErrExhausted},
		"outcome unknown": {errs: []error{kvd.ErrOutcomeUnknown}, steps: "", want: kvd.ErrOutcomeUnknown},
		"denied":          {errs: []error{kvd.ErrDenied}, steps: "", want: kvd.ErrDenied},
		"deadline": {
			errs:  []error{starting, starting},
			steps: "reroute, 40s, reroute, 40s",
			want:  kvd.ErrUnavailable,
		},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			route := &script{errs: c.errs}
			call := Call{Backoff: &backoff.Backoff{Min: time.Millisecond, Max: time.Second}}
			require.ErrorIs(t, call.Run(ctx, route), c.want, name)
			require.Equal(t, c.steps, strings.Join(route.steps, ", "), name)
		})
	}
}
