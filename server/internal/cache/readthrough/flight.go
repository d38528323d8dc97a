package readthrough

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxSilence is how long a caller waits for another requester's read while the origin does not answer
	// that requester. A mistake costs only a duplicate read.
	maxSilence = time.Second
	// silenceInterval is the time between a waiting caller's checks of that.
	silenceInterval = maxSilence / 4
)

// flights lets concurrent requests for a chunk or for metadata share one read. Unlike with package
// singleflight, canceling the caller that reads does not fail the callers that wait.
type flights struct {
	mu     sync.Mutex
	active map[layout.CacheKey]*flight
}

// A flight is a read in progress, from the origin or another node. If it is done but has neither a
// chunk nor an error, the callers that waited for it must try again.
type flight struct {
	done  chan struct{}
	chunk blocks // holds a reference to its buffer, if any, until the last user leaves
	err   error
	users atomic.Int32
	// requester, if set, is the one whose credentials and proxy the read uses.
	requester *origin.Requester

	// Only the caller that started the flight uses published and ended, so they need no lock.
	published, ended bool
}

// join returns the flight for a key, and starts one if there is none. A caller that has started the
// flight must perform the read and call end. Every caller must finally call leave.
func (g *flights) join(ctx context.Context, key layout.CacheKey) (f *flight, started bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f = g.active[key]
	if f == nil {
		if g.active == nil {
			g.active = map[layout.CacheKey]*flight{}
		}
		f = &flight{done: make(chan struct{}), requester: origin.RequesterOf(ctx)}
		g.active[key] = f
		started = true
	}
	f.users.Add(1)
	return f, started
}

// publish gives the outcome of the read to every caller that joins before the flight ends. If ctx,
// the context of the read, is done, the error is withheld so that the other callers try again.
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

// end removes a flight, so that later callers start a new one. If no outcome was published, the
// waiting callers try again. Calling end again does nothing, so it can also be deferred in case of
// a panic.
func (g *flights) end(key layout.CacheKey, f *flight) {
	if f.ended {
		return
	}
	f.ended = true
	g.remove(key, f)
	if !f.published {
		close(f.done)
	}
}

// remove keeps further callers from joining a flight.
func (g *flights) remove(key layout.CacheKey, f *flight) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.active[key] == f {
		delete(g.active, key)
	}
}

// wait returns the shared read's outcome once there is one. The blocks are valid until the caller
// calls leave.
//
// The read of another requester may fail or hang because of its credentials or its proxy. wait then
// returns no outcome, so that the caller tries again with its own.
func (g *flights) wait(ctx context.Context, key layout.CacheKey, f *flight) (blocks, error) {
	foreign := f.requester != origin.RequesterOf(ctx)
	var check <-chan time.Time
	if foreign && f.requester != nil {
		check = time.Tick(silenceInterval)
	}
	for {
		select {
		case <-f.done:
			if !foreign || f.err == nil {
				return f.chunk, f.err
			}
		case <-check:
			if f.requester.Silence() < maxSilence {
				continue
			}
		case <-ctx.Done():
			return blocks{}, ctx.Err()
		}
		g.remove(key, f)
		return blocks{}, nil
	}
}

func (f *flight) leave() {
	if f.users.Add(-1) == 0 && f.chunk.buf != nil {
		f.chunk.buf.release()
	}
}
