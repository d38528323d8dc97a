package object

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/owner"
)

const (
	// originTimeout is how long a caller that has an older answer waits for the origin.
	originTimeout = time.Second
	// stalledTimeout replaces it during a stall, because one call to a file system asks many
	// questions. It leaves a node the time to answer from its cache.
	stalledTimeout = 50 * time.Millisecond
	// maxOverdue is the number of overdue requests from which no more are sent.
	maxOverdue = 64
)

var errStalled = fmt.Errorf("%w: no response within %v", conn.ErrOriginUnavailable, originTimeout)

// A stallDetector tells whether the origin hangs. A stall lasts while requests are overdue, that is,
// run on without their callers, or until the origin answers a listing. It is safe for concurrent use.
type stallDetector struct {
	mu      sync.Mutex
	overdue int
	stalled bool
}

// timeout returns how long to wait for a new request, or zero if none should be sent.
func (d *stallDetector) timeout() time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case !d.stalled:
		return originTimeout
	case d.overdue < maxOverdue:
		return stalledTimeout
	}
	return 0
}

// abandon counts a request as overdue until done is closed. Its caller has waited for the given time.
func (d *stallDetector) abandon(done <-chan struct{}, waited time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.overdue++
	d.stalled = d.stalled || waited == originTimeout
	go func() {
		<-done
		d.mu.Lock()
		defer d.mu.Unlock()
		d.overdue--
		d.stalled = d.stalled && d.overdue > 0
	}()
}

// answered ends a stall.
func (d *stallDetector) answered() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stalled = false
}

// askBriefly calls ask for a caller that has an older answer. It returns conn.ErrOriginUnavailable
// instead of waiting through an outage.
//
// A namespace that writes back must keep a job's saves going, so there an origin that is slow counts as
// unavailable too. ask then runs on to update the older answer, and so must not use the caller's memory.
func askBriefly[T any](ctx context.Context, f *originFinder, ask func(context.Context) (T, error)) (T, error) {
	ctx = owner.FailFast(ctx)
	if !f.cluster.Namespace().WritesBack {
		return ask(ctx)
	}
	var none T
	timeout := f.seen.stalls.timeout()
	if timeout == 0 {
		return none, errStalled
	}
	var result T
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		detached, cancel := f.cluster.WithDeadline(context.WithoutCancel(ctx))
		defer cancel()
		result, err = ask(detached)
	}()
	select {
	case <-done:
		return result, err
	case <-time.After(timeout):
		f.seen.stalls.abandon(done, timeout)
		return none, errStalled
	case <-ctx.Done():
		return none, f.cluster.AbortError(ctx, "ask the bucket", "no response", nil)
	}
}
