package cache

import (
	"bytes"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

const heartbeatInterval = 250 * time.Millisecond

// WithHeartbeats runs the work function and, until it returns, periodically sends a heartbeat
// message on the stream. The heartbeat function builds each message; if it is nil, the messages are
// empty. The work function must not use the stream.
func WithHeartbeats[T any](stream grpc.ServerStreamingServer[T], heartbeat func() *T, work func()) {
	if heartbeat == nil {
		heartbeat = func() *T { return new(T) }
	}
	var mu sync.Mutex
	var timer *time.Timer // set to nil when work() returns, to stop the heartbeats
	mu.Lock()
	timer = time.AfterFunc(heartbeatInterval, func() {
		mu.Lock()
		defer mu.Unlock()
		if timer != nil && stream.Send(heartbeat()) == nil {
			timer.Reset(heartbeatInterval)
		}
	})
	mu.Unlock()
	work()
	mu.Lock()
	defer mu.Unlock()
	timer.Stop()
	timer = nil
}

// parallel calls f for each item concurrently. The limit parameter is the maximum number of
// goroutines, including the caller's. The goroutines start one after another while items remain, so
// few are started if f is fast.
func parallel[T any](items []T, limit int, f func(T)) {
	var next atomic.Int64
	var wg sync.WaitGroup
	var work func(spare int)
	work = func(spare int) {
		if spare > 0 && int(next.Load())+1 < len(items) {
			wg.Go(func() { work(spare - 1) })
		}
		for i := next.Add(1); int(i) <= len(items); i = next.Add(1) {
			f(items[i-1])
		}
	}
	work(limit - 1)
	wg.Wait()
}

// flights deduplicates concurrent work on the same key. Unlike with package singleflight,
// canceling the caller that does the work does not fail the callers that wait for it.
type flights[K comparable] struct {
	mu     sync.Mutex
	active map[K]*flight
}

type flight struct {
	done    chan struct{}
	waiters int
	data    []byte
	err     error
}

// join returns the work in progress for the key. If there is none, it registers the caller and
// returns nil; the caller must then do the work and call finish.
func (g *flights[K]) join(key K) *flight {
	g.mu.Lock()
	defer g.mu.Unlock()
	if f := g.active[key]; f != nil {
		f.waiters++
		return f
	}
	if g.active == nil {
		g.active = map[K]*flight{}
	}
	g.active[key] = &flight{done: make(chan struct{})}
	return nil
}

// finish marks the work on key as complete and gives each waiting caller err or a copy of data. If
// the work failed because ctx was done, the waiting callers get no result and must retry.
func (g *flights[K]) finish(ctx context.Context, key K, data []byte, err error) {
	g.mu.Lock()
	f := g.active[key]
	delete(g.active, key)
	g.mu.Unlock()
	if err == nil && f.waiters > 0 {
		f.data = bytes.Clone(data)
	} else if ctx.Err() == nil {
		f.err = err
	}
	close(f.done)
}

func (f *flight) wait(ctx context.Context) ([]byte, error) {
	select {
	case <-f.done:
		return f.data, f.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
