package chunk

import (
	"bytes"
	"context"
	"io"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minWindow is the number of bytes that a stream reads ahead at first.
	minWindow = 2 * layout.BlockSize
	// minUnbuffered is the size from which a read copies from shared memory straight into the caller's
	// buffer. Only whole blocks can be verified, so smaller reads would copy most blocks twice or more.
	minUnbuffered = 2 * layout.BlockSize
	// largeRead is the size from which a read is parallel enough by itself. If the value is in
	// memory, reading ahead of it would only add a copy.
	largeRead = 4 << 20
	// The window is warmGrowth times the bytes read sequentially. For data from the origin it is
	// coldGrowth times, because each step then takes tens of milliseconds.
	warmGrowth = 2
	coldGrowth = 16
	// warmShare is the inverse of the part of the budget that streams use for cached data. More
	// would not be faster.
	warmShare = 4
	// minRandomSize is the size from which a value is not expected to be read completely; see
	// accessRandom. In a smaller one, a seek usually leads to a footer or an index.
	minRandomSize = 64 << 20
)

// RangeReader reads ranges of values. *Reader implements it.
type RangeReader interface {
	Read(ctx context.Context, ranges []Range) []Result
	Parallelism() int
	Buffers() *bufpool.Pool
}

// Stream reads one value, and reads ahead while the access is sequential. It is safe for concurrent
// use.
//
// Bytes that have not been read ahead go straight into the caller's buffer, so a stream works
// without any memory of its own. After a seek, reads fetch only what they ask for until they
// have become a scan, because they may be the parts of one sample. From then on, or from the second
// read at the start of the value, the window, which is how far the stream reads ahead, is twice the
// number of bytes read since. It is limited by the stream's share of the Budget and by
// RangeReader.Parallelism prefetches.
// Each is at most a chunk or, for an origin object, a run of chunks, so the window reaches all nodes.
//
// While the data comes from the origin, the window opens faster, and the number of prefetches grows
// whenever the reader has to wait, until it covers the origin's latency.
//
// Shared memory has no latency to hide, so the window stays closed while reads find their bytes there.
// Once it is open, a prefetch only makes sure that a node has its chunks. If they are then in shared
// memory, their copy is deferred until the reader gets there. Each byte is thus copied once, and the ranks
// of a host do not each fill a window of their own.
type Stream struct {
	ctx      context.Context
	reader   RangeReader
	budget   *Budget
	key      []byte
	manifest *layout.Manifest
	member   member
	running  sync.WaitGroup // counts the prefetches in flight
	readers  atomic.Int32   // calls that have moved the window and wait for bytes; the stream is not idle meanwhile

	mu         sync.Mutex // never held while a call waits for bytes
	scan       scanDetector
	next       int64       // offset at which the last read ends, or -1
	sequential int64       // bytes read sequentially, not counting the first read
	source     source      // of the latest bytes
	coldUntil  int64       // the bytes before this offset are expected to come from the origin
	extra      int         // prefetches allowed in addition to RangeReader.Parallelism while cold
	ahead      []*prefetch // consecutive; the first may start before next, or be a deferred copy from the second
	idle       *time.Timer // drops the read-ahead
}

// NewStream returns a Stream for the value with the given key and manifest, which must not be
// modified. Canceling ctx ends all read-ahead. The caller must close the Stream.
func NewStream(ctx context.Context, reader RangeReader, budget *Budget, key []byte, m *layout.Manifest) *Stream {
	s := &Stream{ctx: ctx, reader: reader, budget: budget, key: key, manifest: m, next: -1}
	s.member.yield = s.yield
	return s
}

// Preload reads a value of exactly one chunk ahead, and reports whether it has. It must precede any other read.
func (s *Stream) Preload() bool {
	if s.manifest.Size == 0 || s.manifest.Size > layout.ChunkSize {
		return false
	}
	size := int(s.manifest.Size)
	if !s.budget.reserve(bufferSize(size), s.budget.limit/warmShare) {
		return false
	}
	s.mu.Lock()
	f := s.newPrefetchLocked(0, size, forPrefetch)
	s.mu.Unlock()
	f.run(s.reader)
	if f.result.Err != nil {
		f.release()
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ahead = append(s.ahead, f)
	s.idle = s.newIdleTimer()
	return true
}

// ReadAt fills p with the bytes at off, which must all be within the value. If it fails, it returns
// the number of leading bytes that are valid.
func (s *Stream) ReadAt(ctx context.Context, p []byte, off int64) (int, error) {
	r := s.begin(off, len(p))
	defer s.end(r)
	return s.fill(ctx, r, p)
}

// Borrow is like ReadAt for a caller that only passes the bytes on. It returns them in the client's own
// memory, which saves a copy. They are valid until the caller calls release, even if the Stream is closed.
func (s *Stream) Borrow(ctx context.Context, off int64, size int) (data []byte, release func(), err error) {
	r := s.begin(off, size)
	defer s.end(r)
	if len(r.prefetches) == 1 {
		f := r.prefetches[0]
		if f.end >= off+int64(size) && s.await(f, ctx.Done()) && f.result.Err == nil && !f.result.deferred {
			return f.buf.Bytes[off-f.start:][:size], f.release, nil
		}
	}
	buf := s.reader.Buffers().Get(size)
	if _, err := s.fill(ctx, r, buf.Bytes); err != nil {
		buf.Free()
		return nil, nil, err
	}
	return buf.Bytes, buf.Free, nil
}

// A streamRead is a call of ReadAt or Borrow to which the stream has adapted its window.
type streamRead struct {
	off        int64
	access     access
	usesWindow bool
	prefetches []*prefetch // hold its leading bytes, and must be released
}

// begin starts a read of size bytes at off. The caller must call end.
func (s *Stream) begin(off int64, size int) streamRead {
	s.mu.Lock()
	defer s.mu.Unlock()
	kind := s.scan.observe(off, int64(size))
	r := streamRead{off: off, access: s.accessLocked(kind, size), usesWindow: s.usesWindowLocked(off)}
	if r.usesWindow {
		s.readers.Add(1)
		r.prefetches = s.advanceLocked(off, off+int64(size), kind)
	}
	return r
}

func (s *Stream) end(r streamRead) {
	if r.usesWindow {
		s.readers.Add(-1)
	}
}

// fill copies to p what the prefetches of a read hold, releases them, and reads the rest.
func (s *Stream) fill(ctx context.Context, r streamRead, p []byte) (int, error) {
	n, err := s.readPrefetched(ctx, r.prefetches, p, r.off)
	if err != nil || n == len(p) {
		return n, err
	}
	rg := Range{Key: s.key, Manifest: s.manifest, Offset: r.off + int64(n), Dst: p[n:], access: r.access}
	result := s.reader.Read(ctx, []Range{rg})[0]
	if r.usesWindow {
		s.observe(result, rg.end(), false)
	}
	if result.Err != nil {
		return n, result.Err
	}
	return len(p), nil
}

// accessLocked returns the access to request for a read of the given kind and size. A mistake costs
// transfers, so the read counts as a sample unless the evidence is strong.
func (s *Stream) accessLocked(kind access, size int) access {
	switch {
	case s.scan.active() || size >= layout.ChunkSize:
		return accessScan
	case kind == accessRandom && s.manifest.Size >= minRandomSize && size < minScan:
		return accessRandom
	}
	return accessSample
}

// usesWindowLocked reports whether a read at off may move the window. A seek discards the window, so a read
// elsewhere bypasses it if another is using it, or if a later read of the same scan has overtaken this one.
func (s *Stream) usesWindowLocked(off int64) bool {
	if s.continuesLocked(off) {
		return true
	}
	overtaken := len(s.ahead) > 0 && off < s.ahead[0].start && s.scan.active()
	return !overtaken && s.readers.Load() == 0
}

// advanceLocked moves the window past a read from off up to end. It returns the prefetches that hold the
// read's leading bytes. The caller must release them.
func (s *Stream) advanceLocked(off, end int64, kind access) (held []*prefetch) {
	size := end - off
	continues := s.seekLocked(off)
	if continues && kind == accessScan {
		s.sequential += size
	}
	s.next = end

	// Reads of less than a block go through the window, or each would fetch the block again.
	buffered := continues && size < layout.BlockSize && end < s.manifest.Size
	if buffered && len(s.ahead) == 0 {
		s.extendLocked(off, s.manifest.Size)
	}
	fastEnough := (s.source.resident() && size >= largeRead) || (s.inSharedMemoryLocked(off) && size >= minUnbuffered)
	for _, f := range s.ahead {
		f.retain()
		held = append(held, f)
		if f.end >= end {
			break
		}
	}
	s.dropBeforeLocked(end)
	if buffered || (s.sequential > 0 && !fastEnough) {
		s.extendLocked(end, s.manifest.Size)
	}
	return held
}

// inSharedMemoryLocked reports whether the window is closed and the bytes at pos are expected to be in
// shared memory.
func (s *Stream) inSharedMemoryLocked(pos int64) bool {
	return s.source == fromSharedMemory && len(s.ahead) == 0 && pos >= s.coldUntil
}

// readPrefetched fills as much of p, the buffer for the bytes at off, as the prefetches hold, and releases
// them. If ctx is done, it stops early and leaves it to the read of the rest to report that.
func (s *Stream) readPrefetched(ctx context.Context, prefetches []*prefetch, p []byte, off int64) (int, error) {
	defer func() {
		for _, f := range prefetches {
			f.release()
		}
	}()
	n := 0
	for _, f := range prefetches {
		if ctx.Err() != nil || !s.await(f, ctx.Done()) {
			break
		}
		if f.result.Err != nil {
			return n, f.result.Err
		}
		for n < len(p) && off+int64(n) < f.end {
			rg, deferred := f.rangeAt(off + int64(n))
			dst := p[n:min(len(p), n+len(rg.Dst))]
			var err error
			switch {
			case !deferred:
				copy(dst, rg.Dst)
			case len(p) >= minUnbuffered && !f.evicted.Load():
				err = s.copyUnbuffered(ctx, f, rg, dst)
			default:
				err = s.copyBuffered(ctx, f, rg, dst)
			}
			if err != nil {
				return n, err
			}
			n += len(dst)
		}
	}
	return n, nil
}

// copyUnbuffered fills dst with the leading bytes of a range that f has deferred.
func (s *Stream) copyUnbuffered(ctx context.Context, f *prefetch, rg Range, dst []byte) error {
	rg.Dst = dst
	rg.purpose = forDeferredCopy
	result := s.reader.Read(ctx, []Range{rg})[0]
	if !result.source.resident() {
		f.evicted.Store(true)
	}
	return result.Err
}

// copyBuffered is like copyUnbuffered, but reads the whole range and keeps it for the following reads.
func (s *Stream) copyBuffered(ctx context.Context, f *prefetch, rg Range, dst []byte) error {
	buffer := s.readDeferred(ctx, rg)
	defer buffer.release()
	if buffer.result.Err != nil {
		return buffer.result.Err
	}
	copy(dst, buffer.buf.Bytes)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ahead) > 0 && s.ahead[0] == f && buffer.start <= s.next {
		buffer.retain()
		s.ahead = slices.Insert(s.ahead, 0, buffer)
	}
	return nil
}

// readDeferred reads a deferred range into a buffer of its own, which unlike the prefetch's is likely to be
// in the CPU's cache. The caller must release the result.
func (s *Stream) readDeferred(ctx context.Context, rg Range) *prefetch {
	rg.purpose = forDeferredCopy
	f := newPrefetch(ctx, rg, len(rg.Dst))
	f.observed.Store(true) // the source that matters is that of the prefetch which deferred the range
	f.run(s.reader)
	return f
}

// WriteRange writes the bytes from off up to end to w, without copying the data that it has read
// ahead and without reading beyond end. It returns the number of bytes written. In addition to the
// budget, it may use one chunk of memory.
func (s *Stream) WriteRange(w io.Writer, off, end int64) (int64, error) {
	s.mu.Lock()
	s.scan.announce(off, end)
	s.mu.Unlock()
	pos := off
	for pos < end {
		f := s.take(pos, end)
		n, err := s.write(w, f, pos, min(end, f.end))
		f.release()
		pos += n
		if err != nil {
			s.mu.Lock()
			s.resetLocked()
			s.mu.Unlock()
			return pos - off, err
		}
	}
	return pos - off, nil
}

// take returns a finished prefetch that holds the byte at pos, and opens the window behind it fully, up to
// stop. The prefetch is no longer the stream's, so a writer that blocks leaves the stream idle.
func (s *Stream) take(pos, stop int64) *prefetch {
	s.readers.Add(1)
	defer s.readers.Add(-1)

	s.mu.Lock()
	s.seekLocked(pos)
	size := s.span(pos, stop).Length
	inSharedMemory := s.inSharedMemoryLocked(pos)
	var f *prefetch
	switch {
	case inSharedMemory:
		f = s.newPrefetchLocked(pos, size, forCaller)
	case len(s.ahead) == 0:
		f = s.startLocked(pos, size, forCaller)
	default:
		f = s.ahead[0]
		s.ahead = slices.Delete(s.ahead, 0, 1)
	}
	s.next = f.end
	if !inSharedMemory {
		s.sequential = s.manifest.Size
		s.extendLocked(f.end, stop)
	}
	s.mu.Unlock()

	if inSharedMemory {
		// It costs a third less CPU time if the bytes are still in this core's cache when they are written.
		f.run(s.reader)
	}
	s.await(f, nil)
	return f
}

// write writes the bytes of a finished prefetch from off up to end, and returns how many it has written.
func (s *Stream) write(w io.Writer, f *prefetch, off, end int64) (int64, error) {
	pos := off
	err := f.result.Err
	for pos < end && err == nil {
		rg, deferred := f.rangeAt(pos)
		rg.Dst = rg.Dst[:min(rg.end(), end)-pos]
		var n int64
		if deferred {
			buffer := s.readDeferred(s.ctx, rg)
			n, err = s.write(w, buffer, pos, buffer.end)
			buffer.release()
		} else {
			n, err = bytes.NewReader(rg.Dst).WriteTo(w)
		}
		pos += n
	}
	return pos - off, err
}

// await waits for a prefetch, and returns false if canceled is closed first.
func (s *Stream) await(f *prefetch, canceled <-chan struct{}) bool {
	waited := !f.ready()
	if waited {
		select {
		case <-f.done:
		case <-canceled:
			return false
		}
	}
	if !f.observed.Swap(true) {
		s.observe(f.result, f.end, waited)
	}
	return true
}

// observe adapts the read-ahead to the result of a read that ends at the given offset. waited means that it
// was a prefetch that came too late.
func (s *Stream) observe(result Result, end int64, waited bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if result.Err != nil {
		s.resetLocked() // the next read tries again
		return
	}
	s.source = result.source
	if waited && s.idle != nil {
		s.idle.Reset(releaseAfter)
	}
	if result.source != fromOrigin {
		return
	}
	// Others who read the same value make a part of it cached, so one hit does not end a cold read.
	s.coldUntil = end + int64(s.reader.Parallelism())*layout.MaxFetchBytes
	if waited {
		// Prefetches that start together arrive together, so the reader may wait only once in a round
		// trip. A constant step would then take many of those to open a large window.
		allowed := s.reader.Parallelism() + s.extra
		s.extra = min(s.extra+allowed/2, machine.MaxRequests)
	}
}

// continuesLocked reports whether a read at off continues the previous one. Skipping forward within the
// window counts as continuing.
func (s *Stream) continuesLocked(off int64) bool {
	inWindow := len(s.ahead) > 0 && s.ahead[0].start <= off && off < s.ahead[len(s.ahead)-1].end
	return off == s.next || inWindow
}

// seekLocked prepares for a read at off and reports whether that continues the previous one. Afterwards the
// first prefetch, if there is one, holds the byte at off.
func (s *Stream) seekLocked(off int64) bool {
	if s.continuesLocked(off) {
		s.dropBeforeLocked(off)
		return true
	}
	s.resetLocked()
	return false
}

// extendLocked starts prefetches until the window that begins at pos is covered, they reach stop, or
// the budget is exhausted. If there are prefetches already, the first must hold the byte at pos.
func (s *Stream) extendLocked(pos, stop int64) {
	end := pos
	if len(s.ahead) > 0 {
		end = s.ahead[len(s.ahead)-1].end
	}
	if len(s.ahead) == 0 && end >= stop {
		s.budget.leave(&s.member)
		return
	}
	if s.idle == nil {
		s.idle = s.newIdleTimer()
	}
	s.idle.Reset(releaseAfter)

	unit := int64(layout.ChunkSize) // the largest prefetch
	if hasOwners(s.manifest) {
		unit *= layout.RunChunks
	}
	growth := int64(warmGrowth)
	limit := s.reader.Parallelism()
	divisor := warmShare
	if pos < s.coldUntil {
		growth = coldGrowth
		limit += s.extra
		divisor = 1
	}
	share := func() int64 { return int64(s.budget.share(&s.member) / divisor) }
	wanted := min(max(minWindow, growth*min(s.sequential, int64(s.budget.limit))), int64(limit)*unit)
	window := min(wanted, share())
	if window <= end-pos || end >= stop {
		return
	}
	for window < wanted && s.budget.evictIdle(&s.member) {
		window = min(wanted, share())
	}
	for end-pos < window && end < stop && len(s.ahead) < limit {
		// Half a window per prefetch lets one be consumed while the next is in flight. Ending at
		// a block boundary keeps the next from fetching the same block.
		span := s.span(end, stop)
		size := max(layout.BlockSize, 1<<(bits.Len64(uint64(window))-1)/2)
		if hasOwners(s.manifest) && size > layout.ChunkSize {
			size = int(min(unit-end%unit, stop-end))
		} else {
			size = min(span.Length, size-span.Offset%layout.BlockSize)
		}
		for !s.budget.reserve(bufferSize(size), s.budget.limit/divisor) {
			if !s.budget.evictIdle(&s.member) {
				return
			}
		}
		s.ahead = append(s.ahead, s.startLocked(end, size, forPrefetch))
		end += int64(size)
	}
}

// span returns the bytes from pos to the end of its chunk, or to stop if that is closer.
func (s *Stream) span(pos, stop int64) layout.Span {
	span := s.manifest.SpanAt(pos)
	span.Length = int(min(int64(span.Length), stop-pos))
	return span
}

// newPrefetchLocked prepares a read of size bytes at off. With forPrefetch, the caller has reserved their
// memory in the budget.
func (s *Stream) newPrefetchLocked(off int64, size int, why purpose) *prefetch {
	rg := Range{Key: s.key, Manifest: s.manifest, Offset: off, access: s.accessLocked(accessSample, size), purpose: why}
	f := newPrefetch(s.ctx, rg, size)
	if why == forPrefetch {
		f.budget = s.budget
	}
	return f
}

// startLocked is like newPrefetchLocked, and runs the prefetch in the background.
func (s *Stream) startLocked(off int64, size int, why purpose) *prefetch {
	f := s.newPrefetchLocked(off, size, why)
	s.running.Go(func() { f.run(s.reader) })
	return f
}

// dropBeforeLocked releases the prefetches that end at or before pos.
func (s *Stream) dropBeforeLocked(pos int64) {
	n := 0
	for ; n < len(s.ahead) && s.ahead[n].end <= pos; n++ {
		s.ahead[n].release()
	}
	s.ahead = slices.Delete(s.ahead, 0, n)
}

// resetLocked drops all read-ahead and closes the window.
func (s *Stream) resetLocked() {
	s.dropBeforeLocked(s.manifest.Size)
	s.sequential = 0
	s.extra = 0
	if s.idle != nil {
		s.idle.Stop()
		s.idle = nil
		s.budget.leave(&s.member)
	}
}

// yield implements member.yield.
func (s *Stream) yield() bool {
	if s.readers.Load() > 0 || !s.mu.TryLock() {
		return false
	}
	defer s.mu.Unlock()
	s.resetLocked()
	return true
}

// newIdleTimer returns a timer that drops the read-ahead once the window has not moved for
// releaseAfter, unless the stream is waiting for data.
func (s *Stream) newIdleTimer() (t *time.Timer) {
	return time.AfterFunc(releaseAfter, func() {
		if !s.yield() {
			t.Reset(releaseAfter)
		}
	})
}

// Close releases the stream's memory. The caller should first cancel the contexts of any reads in
// progress, because Close waits for their prefetches.
func (s *Stream) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.resetLocked()
	s.running.Wait()
}
