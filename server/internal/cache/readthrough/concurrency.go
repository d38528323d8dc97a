package readthrough

import (
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/base/syncutil"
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
	defer func() {
		mu.Lock()
		defer mu.Unlock()
		timer.Stop()
		timer = nil
	}()
	work()
}

// parallel calls f for each item concurrently. The limit parameter is the maximum number of
// goroutines, including the caller's. The goroutines start one after another while items remain, so
// few are started if f is fast. If f panics, parallel does so on the caller's goroutine, at the
// end.
func parallel[T any](items []T, limit int, f func(T)) {
	var next atomic.Int64
	var wg sync.WaitGroup
	var panicked atomic.Pointer[error]
	var work func(spare int)
	work = func(spare int) {
		if spare > 0 && int(next.Load())+1 < len(items) {
			wg.Go(func() {
				growStack(false)
				work(spare - 1)
			})
		}
		for i := next.Add(1); int(i) <= len(items); i = next.Add(1) {
			err := syncutil.Catch(func() error {
				f(items[i-1])
				return nil
			})
			if err != nil {
				panicked.Store(&err)
			}
		}
	}
	work(limit - 1)
	wg.Wait()
	if err := panicked.Load(); err != nil {
		panic(*err)
	}
}

// growStack grows a new goroutine's stack in one step to the size that a request to an origin
// needs. Growing it on demand takes several steps, each of which has to adjust every frame. Callers
// always pass false: the runtime then still makes room for the large frame, but does not spend time
// on clearing it.
//
//go:noinline
func growStack(use bool) {
	if use {
		var frame [10 << 10]byte
		runtime.KeepAlive(&frame)
	}
}
