// Package bufpool provides the buffers into which kvd READs for its own purposes: to read ahead, to
// verify the blocks around a range, and to receive the second copy of a save.
//
// This package is not public: it may change in any release.
//
// An RDMA device can write only to registered memory, and registering a buffer takes longer than filling
// it. A [Pool] therefore registers segments of 4 MiB when it first needs them, and divides them into
// buffers. It frees the segments that have been unused for a while, so an idle client locks no memory.
//
// A Pool never waits for a buffer to be freed. If it has reached its limit, or the host refuses to lock
// more memory, a buffer comes from the heap, and the transport copies into it.
//
// A device may write to a buffer until the READ's batch has completed, even if nobody waits for that any
// longer. Only then may the buffer be freed.
package bufpool

import (
	"log/slog"
	"math/bits"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/rdma"
)

const (
	// SegmentBytes is the size of a segment, and so of the largest registered buffer.
	SegmentBytes = segmentUnits * unitBytes
	// A buffer consists of consecutive units of one segment.
	unitBytes    = 64 << 10
	segmentUnits = 64

	// sweepInterval is how long a segment must have been unused to be freed. It is also how long a Pool
	// does not ask again for memory that it was refused.
	sweepInterval = 30 * time.Second
)

// A Pool holds the registered memory of one initiator. It is safe for concurrent use. A nil Pool has no
// such memory, which suits the transports that can write anywhere.
type Pool struct {
	allocator   rdma.Allocator
	maxSegments int
	log         *slog.Logger

	// growMu is held while a segment is added. Callers that need one meanwhile wait for it, instead of
	// each adding their own. It is acquired before mu.
	growMu    sync.Mutex
	refusal   error // the latest error of allocator
	refusedAt time.Time

	mu       sync.Mutex
	segments []*segment
	sweeper  *time.Timer // nil while there are no segments
	closed   bool        // changing it also requires growMu
}

type segment struct {
	pool *Pool
	sink rdma.Sink

	// Guarded by Pool.mu.
	used   uint64 // has a bit for each unit that belongs to a buffer
	recent bool   // a buffer has been freed since the last sweep
}

// A Buffer is memory from a Pool.
type Buffer struct {
	// Bytes initially holds arbitrary data. It may be outside the Go heap, so it must not be accessed
	// after Free.
	Bytes []byte

	segment *segment // nil if the memory is on the heap
	units   uint64
	heap    *[]byte
}

// New returns a Pool that registers at most limit bytes, or nil if the initiator needs no registered
// memory. The caller must close the Pool.
func New(in rdma.Initiator, limit int, log *slog.Logger) *Pool {
	allocator, ok := in.(rdma.Allocator)
	if !ok {
		return nil
	}
	return &Pool{allocator: allocator, maxSegments: limit / SegmentBytes, log: log}
}

// Heap returns a buffer of n bytes that is not registered.
func Heap(n int) Buffer {
	heap := protoalias.Buffers.Get(n)
	return Buffer{Bytes: *heap, heap: heap}
}

// Get returns a buffer of n bytes, which is registered if possible.
func (p *Pool) Get(n int) Buffer {
	if b, ok := p.GetRegistered(n); ok {
		return b
	}
	return Heap(n)
}

// GetRegistered returns a page-aligned, registered buffer of n bytes, or false if there is none.
func (p *Pool) GetRegistered(n int) (Buffer, bool) {
	if p == nil || n == 0 || n > SegmentBytes {
		return Buffer{}, false
	}
	if b, ok := p.take(n); ok {
		return b, true
	}
	p.growMu.Lock()
	defer p.growMu.Unlock()
	for {
		if b, ok := p.take(n); ok {
			return b, true
		}
		if !p.grow() {
			return Buffer{}, false
		}
	}
}

// take returns the first free run of units that holds n bytes. That keeps reusing the memory that is in
// the CPU's cache, and leaves the last segments unused when the load falls.
func (p *Pool) take(n int) (Buffer, bool) {
	count := (n + unitBytes - 1) / unitBytes
	run := ^uint64(0) >> (segmentUnits - count)
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.segments {
		if bits.OnesCount64(^s.used) < count {
			continue
		}
		for first := range segmentUnits - count + 1 {
			if units := run << first; s.used&units == 0 {
				s.used |= units
				return Buffer{Bytes: s.sink.Bytes()[first*unitBytes:][:n:n], segment: s, units: units}, true
			}
		}
	}
	return Buffer{}, false
}

// grow adds a segment if it can. The caller must hold growMu.
func (p *Pool) grow() bool {
	size := p.Size()
	if p.closed || size >= p.maxSegments*SegmentBytes || time.Since(p.refusedAt) < sweepInterval {
		return false
	}
	sink, err := p.allocator.AllocSink(SegmentBytes)
	if err != nil {
		if p.refusal == nil {
			p.log.Warn("failed to register memory for RDMA reads; those that do not fit need an extra copy",
				"registered_bytes", size, "limit_bytes", p.maxSegments*SegmentBytes, "err", err)
		}
		p.refusal = err
		p.refusedAt = time.Now()
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.segments = append(p.segments, &segment{pool: p, sink: sink})
	if p.sweeper == nil {
		p.sweeper = time.AfterFunc(sweepInterval, p.sweep)
	}
	return true
}

// Size returns the number of bytes that the Pool has registered.
func (p *Pool) Size() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.segments) * SegmentBytes
}

// Refusal returns the latest reason why the Pool could not register memory, or nil.
func (p *Pool) Refusal() error {
	if p == nil {
		return nil
	}
	p.growMu.Lock()
	defer p.growMu.Unlock()
	return p.refusal
}

// Free returns the buffer to its pool. It must be called once, when no READ into the buffer is in flight.
func (b Buffer) Free() {
	s := b.segment
	if s == nil {
		protoalias.Buffers.Put(b.heap)
		return
	}
	p := s.pool
	p.mu.Lock()
	s.used &^= b.units
	s.recent = true
	closed := p.closed
	p.mu.Unlock()
	if closed {
		p.sweep()
	}
}

// sweep frees the segments that have no buffers, except those that an open Pool has used recently.
func (p *Pool) sweep() {
	var unused []*segment
	p.mu.Lock()
	p.segments = slices.DeleteFunc(p.segments, func(s *segment) bool {
		keep := s.used != 0 || (s.recent && !p.closed)
		s.recent = false
		if !keep {
			unused = append(unused, s)
		}
		return !keep
	})
	if p.sweeper != nil {
		p.sweeper.Stop()
		p.sweeper = nil
	}
	if len(p.segments) > 0 && !p.closed {
		p.sweeper = time.AfterFunc(sweepInterval, p.sweep)
	}
	p.mu.Unlock()
	for _, s := range unused {
		if err := s.sink.Free(); err != nil {
			p.log.Error("failed to free registered memory", "err", err)
		}
	}
}

// Close frees the Pool's memory. Buffers remain valid until they are freed.
func (p *Pool) Close() {
	if p == nil {
		return
	}
	p.growMu.Lock()
	defer p.growMu.Unlock()
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.sweep()
}
