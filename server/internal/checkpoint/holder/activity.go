package holder

import (
	"context"
	"sync"
)

// An activity counts the operations in progress. The zero value has none.
type activity struct {
	mu      sync.Mutex
	running int
	idle    chan struct{} // closed when running next falls to zero; nil while it is zero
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

// awaitIdle returns once there has been a moment without operations, or ctx is done. It reports whether
// there were any.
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
