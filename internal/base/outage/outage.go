// Package outage lets timeouts pause during an outage: a time in which an origin that has worked is unavailable.
//
// A job should wait for its bucket, but fail if its cluster is unreachable. A deadline cannot tell these apart,
// and only the retry loops deep inside a call see the reason for a wait. So a caller that wants to wait puts a
// [Tracker] in its context. The loops [Report] each failure that an outage has caused, and timeouts count from
// the latest report. Once the reports stop, because the origin is back or the nodes are gone, they run out as usual.
//
// A write that waits for garbage collection reports that too, since it also ends by itself.
//
// Without a Tracker, the functions of this package act like those of packages context and time. A context's own
// deadline always holds.
package outage

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// A Tracker keeps the latest report. The calls of one client share it, because they wait for each other's
// requests, such as those that read ahead. It is safe for concurrent use, and its zero value has no report.
type Tracker struct {
	latest atomic.Pointer[report]
}

type report struct {
	at    time.Time
	cause string
}

// Latest returns the time and the cause of the latest report, or zero values.
func (t *Tracker) Latest() (at time.Time, cause string) {
	if r := t.latest.Load(); r != nil {
		return r.at, r.cause
	}
	return time.Time{}, ""
}

type trackerKey struct{}

// WithTracker returns a context whose calls wait through outages, and report them to t.
func WithTracker(ctx context.Context, t *Tracker) context.Context {
	return context.WithValue(ctx, trackerKey{}, t)
}

func trackerOf(ctx context.Context) *Tracker {
	t, _ := ctx.Value(trackerKey{}).(*Tracker)
	return t
}

// Tracked reports whether the calls of ctx wait through outages.
func Tracked(ctx context.Context) bool { return trackerOf(ctx) != nil }

// Report records that a request has just failed because of an outage.
func Report(ctx context.Context, cause error) {
	if t := trackerOf(ctx); t != nil {
		t.latest.Store(&report{at: time.Now(), cause: cause.Error()})
	}
}

// Since returns the time since start or, if that is later, since the latest report.
func Since(ctx context.Context, start time.Time) time.Duration {
	if t := trackerOf(ctx); t != nil {
		if reported, _ := t.Latest(); reported.After(start) {
			return time.Since(reported)
		}
	}
	return time.Since(start)
}

// WithTimeout is like [context.WithTimeout], but each report restarts the timeout. If ctx has a Tracker, the
// result therefore has no deadline of its own.
func WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if !Tracked(ctx) {
		return context.WithTimeout(ctx, timeout)
	}
	c := &timeoutContext{Context: ctx, start: time.Now(), timeout: timeout}
	c.ended, c.end = context.WithCancelCause(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timer = time.AfterFunc(timeout, c.check)
	return c, c.cancel
}

var errExpired = errors.New("the timeout has expired")

// A timeoutContext takes its values from its parent instead of from ended. Package context would otherwise
// attach derived contexts to ended directly, and they would report a cancellation in place of the timeout.
type timeoutContext struct {
	context.Context // the parent

	ended   context.Context
	end     context.CancelCauseFunc
	start   time.Time
	timeout time.Duration

	mu    sync.Mutex
	timer *time.Timer
}

func (c *timeoutContext) Done() <-chan struct{} { return c.ended.Done() }

func (c *timeoutContext) Err() error {
	err := c.ended.Err()
	if err != nil && errors.Is(context.Cause(c.ended), errExpired) {
		return context.DeadlineExceeded
	}
	return err
}

// AfterFunc saves package context a goroutine for each derived context.
func (c *timeoutContext) AfterFunc(f func()) (stop func() bool) { return context.AfterFunc(c.ended, f) }

func (c *timeoutContext) check() {
	c.mu.Lock()
	defer c.mu.Unlock()
	left := c.timeout - Since(c.Context, c.start)
	if left > 0 && c.ended.Err() == nil {
		c.timer.Reset(left)
		return
	}
	c.end(errExpired)
}

func (c *timeoutContext) cancel() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timer.Stop()
	c.end(nil)
}
