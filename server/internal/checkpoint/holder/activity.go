package holder

import (
	"context"
	"sync"
	"time"
)

// An activity counts the operations in progress. The zero value has none.
type activity struct {
	mu      sync.Mutex
	running int
	// idle is closed when running next falls to zero. It is nil while running is zero.
	idle  chan struct{}
	ended time.Time // when an operation last ended
}

func (a *activity) begin() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.running == 0 {
		a.idle = make(chan struct{})
	}
	a.running++
}

func (a *activity) end() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.running--
	a.ended = time.Now()
	if a.running == 0 {
		close(a.idle)
		a.idle = nil
	}
}

// within reports whether an operation has ended in the last d.
func (a *activity) within(d time.Duration) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return time.Since(a.ended) < d
}

// awaitIdle waits until no operation is in progress, if only for a moment, or until ctx is done. It
// reports whether any operation was in progress when it was called.
func (a *activity) awaitIdle(ctx context.Context) (waited bool) {
	a.mu.Lock()
	idle := a.idle
	a.mu.Unlock()
	if idle == nil {
		return false
	}
	select {
	case <-idle:
	case <-ctx.Done():
	}
	return true
}
