package lifecycle

import "sync"

// Gate counts operations in flight so that shutdown can reject new ones and wait for the rest.
type Gate struct {
	mu struct {
		sync.Mutex
		inFlight int
		closed   bool
		drained  chan struct{} // closed once the gate is closed and inFlight is zero
	}
}

// NewGate returns an open Gate.
func NewGate() *Gate {
	g := &Gate{}
	g.mu.drained = make(chan struct{})
	return g
}

// Enter registers an operation as in flight, or returns false if the gate is closed. If it returns
// true, the caller must call Leave when the operation ends.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.closed {
		return false
	}
	g.mu.inFlight++
	return true
}

// Leave ends an operation started with Enter.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.inFlight--
	if g.mu.closed && g.mu.inFlight == 0 {
		close(g.mu.drained)
	}
}

// Close makes the gate reject new operations. The returned channel is closed once all operations in
// flight have finished.
func (g *Gate) Close() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.mu.closed {
		g.mu.closed = true
		if g.mu.inFlight == 0 {
			close(g.mu.drained)
		}
	}
	return g.mu.drained
}

// Closed reports whether Close has been called.
func (g *Gate) Closed() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.mu.closed
}

// InFlight returns the number of operations in flight.
func (g *Gate) InFlight() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.mu.inFlight
}
