// Package syncutil provides small concurrency primitives.
package syncutil

import (
	"context"
	"sync"
	"time"
)

// Group tracks goroutines. Unlike a sync.WaitGroup, it allows its Go method to be called
// concurrently with Close. The zero value is ready to use.
type Group struct {
	mu      sync.Mutex
	closed  bool
	running sync.WaitGroup
}

// Go runs f in a new goroutine. If the Group is closed, it returns false without running f.
func (g *Group) Go(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.running.Go(f)
	return true
}

// Close prevents new goroutines from starting and waits for the running ones.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.running.Wait()
}

// Notifier wakes all goroutines that are waiting for a change. The zero value is ready to use.
type Notifier struct {
	mu sync.Mutex
	c  chan struct{}
}

// Changed returns a channel that the next Notify closes. To avoid missing a change, call it before
// checking the condition.
func (n *Notifier) Changed() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.c == nil {
		n.c = make(chan struct{})
	}
	return n.c
}

// Notify wakes all current waiters.
func (n *Notifier) Notify() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.c != nil {
		close(n.c)
		n.c = nil
	}
}

// Signal wakes one goroutine that receives from it. Unlike a Notifier, it remembers a notification
// until it is received, so the sender and the receiver can be created in either order.
type Signal chan struct{}

// NewSignal returns a Signal with no pending notification.
func NewSignal() Signal { return make(Signal, 1) }

// Notify leaves a notification pending. It does not block.
func (s Signal) Notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// Sleep waits for d. It returns false if ctx is done first.
func Sleep(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}
