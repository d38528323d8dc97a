package shm

import (
	"runtime"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
)

// readers counts the goroutines that are accessing mappings, so that memory is not unmapped while
// in use. The count is striped to avoid cache line contention.
//
// A reader increments its stripe and then loads the table. The unmapper replaces the table and then
// loads the stripes. Go atomics are sequentially consistent, so either the reader misses the
// mapping or the unmapper sees the reader.
type readers struct {
	stripes [numStripes]stripe
}

const numStripes = 32 // power of two

// stripe is one counter of active readers. It is padded to two cache lines because CPUs prefetch
// adjacent lines in pairs.
type stripe struct {
	inside atomic.Int64
	_      [120]byte
}

// enter registers a reader by incrementing one of the counters (stripes) and returns that counter,
// which the reader must decrement when done. The batch's address selects the counter, since
// concurrent readers use different batches.
func (r *readers) enter(b *rdma.Batch) *stripe {
	// Batch addresses differ in only a few middle bits, so spread them with Knuth's multiplicative
	// hash.
	h := uint64(uintptr(unsafe.Pointer(b))) * 0x9e3779b97f4a7c15
	s := &r.stripes[h>>(64-5)]
	s.inside.Add(1)
	return s
}

// enterAny registers an active reader, like enter, for callers that have no batch to hash.
func (r *readers) enterAny() *stripe {
	s := &r.stripes[0]
	s.inside.Add(1)
	return s
}

// waitQuiet waits for all currently active readers to finish. Call it after removing a mapping from
// the table. Readers only copy memory, so the wait is short.
func (r *readers) waitQuiet() {
	for i := range r.stripes {
		for n := 0; r.stripes[i].inside.Load() != 0; n++ {
			if n < 100 {
				runtime.Gosched()
			} else {
				time.Sleep(20 * time.Microsecond)
			}
		}
	}
}
