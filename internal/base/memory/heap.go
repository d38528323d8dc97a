package memory

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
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
	afterEachCollection(ctx, func() {
		if liveBytes() > limit/8*7 {
			onPressure()
		}
	})
}

// ShareHeap lowers the limit that LimitHeap has returned to what share makes of it, which may change, until ctx is
// done. A limit near the size of the live objects would keep the collector running, so there is always room for as
// much garbage again.
func ShareHeap(ctx context.Context, limit uint64, share func(whole uint64) uint64) {
	if os.Getenv("GOMEMLIMIT") != "" {
		return
	}
	const runtimeBytes = 32 * mib // the limit also covers stacks and the runtime's own tables
	apply := func() {
		needed := 2*liveBytes() + runtimeBytes
		debug.SetMemoryLimit(int64(min(max(share(limit), needed), limit)))
	}
	apply()
	afterEachCollection(ctx, apply)
	go collectWhileOver(ctx, func() uint64 { return share(limit) })
}

// collectWhileOver collects garbage periodically whenever the runtime's limit exceeds share, until ctx is done. Pooled
// buffers count as live until the second collection after their use, and an idle process collects only every two
// minutes, so it would otherwise keep memory that belongs to others.
func collectWhileOver(ctx context.Context, share func() uint64) {
	const interval = 10 * time.Second
	for syncutil.Sleep(ctx, interval) {
		if uint64(debug.SetMemoryLimit(-1)) > share() {
			runtime.GC()
		}
	}
}

// afterEachCollection calls f after each garbage collection, until ctx is done.
func afterEachCollection(ctx context.Context, f func()) {
	// The cleanup of an unreachable object runs after the next collection, so no polling is needed.
	runtime.AddCleanup(new(*byte), func(struct{}) {
		if ctx.Err() == nil {
			afterEachCollection(ctx, f)
			f()
		}
	}, struct{}{})
}

// liveBytes returns the size of the objects that the last garbage collection found to be live.
func liveBytes() uint64 {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	return live[0].Value.Uint64()
}
