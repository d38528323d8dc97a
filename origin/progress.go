package origin

import (
	"context"
	"sync/atomic"
	"time"
)

// A progressTimer cancels a request that makes no progress in any of its attempts. Unlike a
// watchdog, it counts only what gets further than all earlier attempts, because a store that fails
// may still take the same bytes again and again. It is safe for concurrent use, and a nil timer
// ignores progress.
type progressTimer struct {
	timer    *time.Timer
	timeout  time.Duration
	cancel   context.CancelFunc
	furthest atomic.Int64
}

type progressTimerKey struct{}

// WithProgressTimer returns a context that the timer cancels. The caller must close the timer.
func WithProgressTimer(ctx context.Context, timeout time.Duration) (context.Context, *progressTimer) {
	ctx, cancel := context.WithCancel(ctx)
	t := &progressTimer{timer: time.AfterFunc(timeout, cancel), timeout: timeout, cancel: cancel}
	return context.WithValue(ctx, progressTimerKey{}, t), t
}

// ProgressTimerOf returns the timer of a context, or nil.
func ProgressTimerOf(ctx context.Context) *progressTimer {
	t, _ := ctx.Value(progressTimerKey{}).(*progressTimer)
	return t
}

// reach records that an attempt has made progress for the nth time.
func (t *progressTimer) reach(n int64) {
	if t != nil && n > t.furthest.Load() {
		t.furthest.Store(n)
		t.timer.Reset(t.timeout)
	}
}

// Restart starts the timeout afresh, as for a new request. Later attempts need not get further than
// the earlier ones did.
func (t *progressTimer) Restart() {
	if t != nil {
		t.furthest.Store(0)
		t.timer.Reset(t.timeout)
	}
}

func (t *progressTimer) Stop() { t.timer.Stop() }

func (t *progressTimer) Close() {
	t.Stop()
	t.cancel()
}
