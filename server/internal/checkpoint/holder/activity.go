package holder

import (
	"context"
	"sync"
)

// An activity counts the operations in progress. The zero value has none.
type activity struct {
	mu      sync.Mutex
	running int
	// idle is closed when running next falls to zero. It is nil while running is zero.
	idle chan struct{}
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
	if a.running == 0 {
		close(a.idle)
		a.idle = nil
	}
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
