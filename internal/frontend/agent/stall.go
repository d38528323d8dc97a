//go:build linux

package agent

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// stallTime is the budget of a stallLimit. It exceeds the time in which a value on a silent host misses. Python's
// deadline, in _computed/compute.py, is slightly longer.
const stallTime = 5 * time.Second

var (
	errStalled = fmt.Errorf("%w: requests made no progress for %v; see kvctl cluster health",
		kvd.ErrUnavailable, stallTime)
	errBackendLost = fmt.Errorf("%w: the namespace was replaced, or the local cache has stopped", kvd.ErrUnavailable)
)

// A stallLimit limits the waits of one call of get_or_compute, whatever requests that call makes. No two waits may
// together take longer than stallTime. A call can thus make any number of requests that take two seconds each. But if
// its get has taken four, its put has only one. The zero value is the limit of a new call.
type stallLimit struct {
	longest time.Duration // of the waits so far
	start   time.Time     // of the wait in progress
	timer   *time.Timer   // ends that wait
	cancel  context.CancelCauseFunc
}

func (l *stallLimit) isExceeded() bool { return l.longest >= stallTime }

// run calls f as one wait, unless f divides it with advance. The context of f ends if the wait exceeds the limit.
func (l *stallLimit) run(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	l.cancel = cancel
	l.start = time.Now()
	l.timer = time.AfterFunc(stallTime-l.longest, func() { cancel(errStalled) })
	err := f(ctx)
	l.longest = max(l.longest, time.Since(l.start))
	if !l.timer.Stop() {
		l.longest = stallTime
	}
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// runOn is like run for calls of a backend, which would wait forever once that backend is lost.
func (l *stallLimit) runOn(ctx context.Context, b *backend, f func(context.Context) error) error {
	return l.run(ctx, func(ctx context.Context) error {
		cancel := l.cancel
		defer context.AfterFunc(b.ended, func() { cancel(errBackendLost) })()
		return f(ctx)
	})
}

// advance ends the wait in progress, and begins the next.
func (l *stallLimit) advance() {
	l.longest = max(l.longest, time.Since(l.start))
	l.start = time.Now()
	l.timer.Reset(stallTime - l.longest)
}
