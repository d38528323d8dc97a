package origin

import (
	"container/list"
	"context"
	"sync"
)

// Priority orders the requests that wait for an origin.
type Priority int

// The priorities, from the highest to the lowest.
const (
	Demand    Priority = iota // a caller is waiting for the result; the default
	ReadAhead                 // a caller will probably need the result soon
	Warm                      // nobody is waiting
	priorities
)

type priorityKey struct{}

// WithPriority returns a context whose requests have the priority p.
func WithPriority(ctx context.Context, p Priority) context.Context {
	return context.WithValue(ctx, priorityKey{}, p)
}

// A queue grants a resource by priority, and in order of arrival within one. Lower priorities get a
// small share of the turns, because a caller may come to wait for a chunk that they are fetching.
type queue struct {
	// take claims n units of the resource if they are available. It is called with mu held.
	take func(n int64) bool

	mu      sync.Mutex // also guards the resource
	waiting [priorities]list.List
	turn    int
}

type waiter struct {
	n       int64
	granted chan struct{}
}

// acquire waits until it has claimed n units.
func (q *queue) acquire(ctx context.Context, n int64) error {
	p, _ := ctx.Value(priorityKey{}).(Priority)
	q.mu.Lock()
	if q.nextLocked() == nil && q.take(n) {
		q.mu.Unlock()
		return nil
	}
	w := waiter{n, make(chan struct{})}
	element := q.waiting[p].PushBack(w)
	q.grantLocked()
	q.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	default:
		q.waiting[p].Remove(element)
		q.grantLocked()
		return ctx.Err()
	}
}

// nextLocked returns the list whose turn it is, or nil if nobody waits.
func (q *queue) nextLocked() *list.List {
	favored := Demand
	if q.turn%16 == 15 {
		favored = Warm
	} else if q.turn%8 == 3 {
		favored = ReadAhead
	}
	for _, p := range [...]Priority{favored, Demand, ReadAhead, Warm} {
		if q.waiting[p].Len() > 0 {
			return &q.waiting[p]
		}
	}
	return nil
}

// grantLocked serves waiters until the resource runs out. Call it when more has become available.
func (q *queue) grantLocked() {
	for l := q.nextLocked(); l != nil; l = q.nextLocked() {
		w := l.Front().Value.(waiter)
		if !q.take(w.n) {
			return
		}
		l.Remove(l.Front())
		q.turn++
		close(w.granted)
	}
}
