package state

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// rounds runs a task periodically and on demand. Each run is a round. Callers that wait at the same
// time share one round, and a caller that stops waiting does not interrupt it.
type rounds[R any] struct {
	wake syncutil.Signal

	mu   sync.Mutex
	next *round[R] // the next run of the task; nil unless somebody waits for it
}

type round[R any] struct {
	done   chan struct{}
	result R
}

func newRounds[R any]() *rounds[R] { return &rounds[R]{wake: syncutil.NewSignal()} }

// run calls task at each interval and after each wake-up, until ctx is done. The task's argument
// says whether a caller is waiting for the result.
func (r *rounds[R]) run(ctx context.Context, interval time.Duration, task func(demanded bool) R) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-r.wake:
		case <-ctx.Done():
			return
		}
		r.mu.Lock()
		current := r.next
		r.next = nil
		r.mu.Unlock()
		result := task(current != nil)
		if current != nil {
			current.result = result
			close(current.done)
		}
	}
}

// demand returns a round that begins after the call.
func (r *rounds[R]) demand() *round[R] {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.next == nil {
		r.next = &round[R]{done: make(chan struct{})}
	}
	r.wake.Notify()
	return r.next
}

// await returns the result of a round that begins after the call, or false if ctx is done first.
func (r *rounds[R]) await(ctx context.Context) (result R, ok bool) {
	next := r.demand()
	select {
	case <-next.done:
		return next.result, true
	case <-ctx.Done():
		return result, false
	}
}

// A deadline is the end of the cluster's lease, or of a node's permit. The zero value has passed.
type deadline struct{ at time.Time }

// remaining returns the time left by the monotonic clock or the wall clock, whichever is less.
// Neither suffices alone: the monotonic clock stops while a host is suspended, and the wall clock
// can be set back.
func (d deadline) remaining() time.Duration {
	now := time.Now()
	return max(0, min(d.at.Sub(now), d.at.Round(0).Sub(now.Round(0))))
}
