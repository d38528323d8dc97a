package memory

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// gcPercent is the default GOGC. It can be high because the runtime's memory limit also triggers
// collections.
const gcPercent = 400

// LimitHeap configures this process's allocators and returns the Go runtime's memory limit in
// bytes. GOGC and GOMEMLIMIT take precedence.
func (b Budget) LimitHeap() uint64 {
	tuneMalloc()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	if os.Getenv("GOMEMLIMIT") == "" {
		limit := b.Heap + b.LargeIndex
		if engineOnHeap {
			limit += b.Engine
		}
		debug.SetMemoryLimit(int64(limit))
	}
	return uint64(debug.SetMemoryLimit(-1))
}

// WatchHeap calls onPressure whenever a garbage collection finds that live objects fill most of the
// given limit, until ctx is done. The runtime's limit is soft: only the application can free those
// objects. onPressure must not block.
func WatchHeap(ctx context.Context, limit uint64, onPressure func()) {
	// Attach a cleanup to an unreachable object. It runs after the next garbage collection, so no
	// polling is needed.
	runtime.AddCleanup(new(*byte), func(struct{}) {
		if ctx.Err() != nil {
			return
		}
		WatchHeap(ctx, limit, onPressure)
		live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
		metrics.Read(live)
		if live[0].Value.Uint64() > limit/8*7 {
			onPressure()
		}
	}, struct{}{})
}
