package readthrough

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/diskcache"
)

const (
	// burstGap is the time without a cache miss after which a burst of misses counts as over.
	burstGap = 500 * time.Millisecond
	// eagerBytes is how much of a burst of cache misses is put in memory immediately. The rest goes
	// only to disk until the burst ends, as does all of a burst that is known to be larger from the
	// start.
	eagerBytes = 16 << 20
	// maxBackfill limits the number of chunks that wait on disk to be copied to memory. Further
	// chunks enter memory only when they are read again.
	maxBackfill = 1 << 17
)

// A backfill postpones putting loaded chunks in memory, so that growing the memory cache (the
// arena) does not slow down cold reads. Faulting in memory can be slower than reading the origin,
// above all in a virtual machine. So most chunks of a burst of misses go only to the disk tier, and
// the backfill loads them from there once the burst has ended.
type backfill struct {
	// load copies a chunk from the disk tier to memory.
	load    func(diskcache.Key)
	loading sync.Mutex // held during a call of load

	expected atomic.Int64 // bytes that have been requested from origins and have not arrived

	mu       sync.Mutex
	lastMiss time.Time
	// burst is the size of the current burst of cache misses in bytes. It is raised above
	// eagerBytes as soon as the burst is known to get that large.
	burst   int
	pending []diskcache.Key
	timer   *time.Timer // set while chunks are pending or being loaded
	closed  bool
}

// postpone records a missed chunk that is being cached on disk. If it returns true, the backfill
// will copy the chunk to memory later, and the caller should not.
func (b *backfill) postpone(key diskcache.Key) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if now.Sub(b.lastMiss) >= burstGap {
		b.burst = 0
	}
	b.lastMiss = now
	b.burst += key.Size
	if b.burst+int(b.expected.Load()) <= eagerBytes || b.closed {
		return false
	}
	b.burst = max(b.burst, eagerBytes+1)
	if len(b.pending) < maxBackfill {
		b.pending = append(b.pending, key)
	}
	if b.timer == nil {
		b.timer = time.AfterFunc(burstGap, b.run)
	}
	return true
}

// run copies the pending chunks from disk to memory until another burst of cache misses begins.
func (b *backfill) run() {
	for b.loadNext() {
	}
}

func (b *backfill) loadNext() bool {
	b.loading.Lock()
	defer b.loading.Unlock()
	key, ok := b.next()
	if ok {
		b.load(key)
	}
	return ok
}

// next removes and returns the oldest pending chunk. During a large burst of cache misses, it
// instead returns false and sets the timer to try again.
func (b *backfill) next() (diskcache.Key, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.pending) == 0 {
		b.pending = nil
		b.timer = nil
		return diskcache.Key{}, false
	}
	// Copying chunks from disk to memory would slow down reads, so it is postponed during a large
	// burst of cache misses, until none has occurred for burstGap. A slow origin can cause such a
	// gap in the middle of a burst, so keep postponing while data from an origin is still expected.
	if b.burst > eagerBytes && b.expected.Load() > 0 {
		b.lastMiss = time.Now()
	}
	if wait := burstGap - time.Since(b.lastMiss); wait > 0 && b.burst > eagerBytes {
		b.timer.Reset(wait)
		return diskcache.Key{}, false
	}
	key := b.pending[0]
	b.pending = b.pending[1:]
	return key, true
}

// close discards the chunks that wait to be copied from disk to memory, and waits for the one that
// is being loaded.
func (b *backfill) close() {
	b.loading.Lock()
	defer b.loading.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
	b.pending = nil
	if b.timer != nil {
		b.timer.Stop()
	}
}
