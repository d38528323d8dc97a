package readthrough

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/storage/layout"
)

// flights lets concurrent requests for a chunk or a description share one read of the origin. Unlike
// with package singleflight, canceling the caller that reads does not fail those that wait.
type flights struct {
	mu     sync.Mutex
	active map[layout.CacheKey]*flight
}

// A flight is a read of the origin. If it has neither a chunk nor an error once it is done, those who
// waited must try again.
type flight struct {
	done  chan struct{}
	chunk blocks // holds a reference to its buffer, if any, until the last user leaves
	err   error
	users atomic.Int32

	published, ended bool // used only by the caller that has started the flight
}

// join returns the flight for a key, and whether the caller has just started it. If so, it must call
// end. In either case it must call leave last.
func (g *flights) join(key layout.CacheKey) (f *flight, started bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f = g.active[key]
	if f == nil {
		if g.active == nil {
			g.active = map[layout.CacheKey]*flight{}
		}
		f = &flight{done: make(chan struct{})}
		g.active[key] = f
		started = true
	}
	f.users.Add(1)
	return f, started
}

// publish gives the outcome to all who join before the flight ends. It withholds an error that ctx,
// the context of the read, may have caused.
func (f *flight) publish(ctx context.Context, chunk blocks, err error) {
	if chunk.buf != nil {
		chunk.buf.retain()
		f.chunk = chunk
	}
	if ctx.Err() == nil {
		f.err = err
	}
	f.published = true
	close(f.done)
}

// end makes later callers start a new flight. If no outcome was published, those who wait try again.
// Further calls do nothing, so one can be deferred in case of a panic.
func (g *flights) end(key layout.CacheKey, f *flight) {
	if f.ended {
		return
	}
	f.ended = true
	g.mu.Lock()
	delete(g.active, key)
	g.mu.Unlock()
	if !f.published {
		close(f.done)
	}
}

// wait returns the outcome. The chunk is valid until the caller leaves.
func (f *flight) wait(ctx context.Context) (blocks, error) {
	select {
	case <-f.done:
		return f.chunk, f.err
	case <-ctx.Done():
		return blocks{}, ctx.Err()
	}
}

func (f *flight) leave() {
	if f.users.Add(-1) == 0 && f.chunk.buf != nil {
		f.chunk.buf.release()
	}
}
