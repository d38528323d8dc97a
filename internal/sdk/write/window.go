package write

import (
	"context"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/machine"
)

const (
	minWindowBytes     = 2 << 20
	initialWindowBytes = 4 << 20
	// targetLatency is the write latency that a Window aims for. It is well below the default
	// timeouts of a write attempt and of a Raft election.
	targetLatency = 400 * time.Millisecond
)

// Window is congestion control for bulk writes. It limits the bytes in flight to what the cluster
// completes within targetLatency. With a fixed limit, writes to a slow cluster time out while
// queued, and their retries slow it down further.
//
// It also bounds the memory of blob writers, which wait for it before they fill another chunk. A Window is
// safe for concurrent use.
type Window struct {
	maxLimit int
	turn     chan struct{} // held by the write at the head of the queue
	freed    chan struct{} // wakes the write at the head of the queue

	mu          sync.Mutex
	used, limit int
}

// NewWindow returns an empty Window for a client on a machine of the given size.
func NewWindow(m machine.Size) *Window {
	return &Window{
		maxLimit: max(m.SaveBytes(), initialWindowBytes),
		turn:     make(chan struct{}, 1),
		freed:    make(chan struct{}, 1),
		limit:    initialWindowBytes,
	}
}

// Acquire waits for its turn and for space for a write of the given size in bytes. The caller must
// call release with the write's result. ok is false if ctx is done first.
func (w *Window) Acquire(ctx context.Context, size int) (release func(error), ok bool) {
	if !w.acquire(ctx, size) {
		return nil, false
	}
	start := time.Now()
	return func(err error) { w.release(size, time.Since(start), err) }, true
}

// Do calls write within the window. If ctx is done first, Do still calls it, and expects it to fail
// without sending anything.
func (w *Window) Do(ctx context.Context, size int, write func() error) error {
	release, ok := w.Acquire(ctx, size)
	err := write()
	if ok {
		release(err)
	}
	return err
}

func (w *Window) release(size int, latency time.Duration, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case err != nil: // the latency of a failure says nothing about throughput
	case latency > targetLatency:
		w.limit = max(w.limit-size/2, minWindowBytes)
	case w.used > w.limit/2: // raise the limit only if most of it is in use
		w.limit = min(w.limit+size/2, w.maxLimit)
	}
	w.used -= size
	select {
	case w.freed <- struct{}{}:
	default:
	}
}

func (w *Window) acquire(ctx context.Context, size int) bool {
	if len(w.turn) == 0 && w.tryAcquire(size) {
		return true
	}
	select {
	case w.turn <- struct{}{}:
		defer func() { <-w.turn }()
	case <-ctx.Done():
		return false
	}
	for !w.tryAcquire(size) {
		select {
		case <-w.freed:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

func (w *Window) tryAcquire(size int) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.used >= w.limit {
		return false
	}
	w.used += size
	return true
}
