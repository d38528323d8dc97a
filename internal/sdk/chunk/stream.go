package chunk

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/bits"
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
	// leadingPrefetches is the number of prefetches that a cold scan from the start of a value may have at once.
	// Growing to it would take four round trips, which is more than a file of a few hundred MiB needs.
	leadingPrefetches = 32
	// warmShare is the inverse of the part of the budget that streams use for cached data. More
	// would not be faster.
	warmShare = 4
	// minRandomSize is the size from which a value is not expected to be read completely; see
	// accessRandom. In a smaller one, a seek usually leads to a footer or an index.
	minRandomSize = 64 << 20
	// connectionRate is the bytes per second that an object store sends on one connection. It converts the
	// origin's latency to the size of a gap that is faster to read than to seek over.
	connectionRate = 90e6
	// skipLimit bounds that size, because a congested link also looks like latency.
	skipLimit = 16 << 20
)

// RangeReader reads ranges of values. *Reader implements it.
type RangeReader interface {
	Read(ctx context.Context, ranges []Range) []Result
	Parallelism() int
	Buffers() *bufpool.Pool
}

// Stream reads one value, and reads ahead of its scans (scan.go). It is safe for concurrent use.
//
// Bytes that have not been read ahead go straight into the caller's buffer, so a stream works
// without any memory of its own, and samples fetch only what they ask for. Each scan has a window, the range
// after it that the stream reads ahead, which is twice as long as the scan. It survives seeks, whereas that
// of a large sample does not. All windows together are limited by the stream's share of the Budget, and each
// by RangeReader.Parallelism prefetches. A prefetch is at most a chunk or, for an origin object, a run of
// chunks, so a window reaches all nodes.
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
	readers  atomic.Int32   // calls that wait for bytes; the stream is not idle meanwhile

	mu        sync.Mutex // never held while a call waits for bytes
	scan      scanDetector
	ahead     readAhead
	source    source      // of the latest bytes
	coldUntil int64       // until ahead.clock gets here, bytes are expected to come from the origin
	resetAt   int64       // ahead.clock at the latest reset; earlier reads do not count toward a window
	maxSkip   int64       // see scanDetector.observe; from the latest read that went to the origin itself
	expected  int64       // see Expect; zero once a read has begun
	extra     int         // prefetches allowed in addition to RangeReader.Parallelism while cold
	idle      *time.Timer // drops the read-ahead
	activeAt  time.Time   // when idle was last postponed
}

// NewStream returns a Stream for the value with the given key and manifest, which must not be
// modified. Canceling ctx ends all read-ahead. The caller must close the Stream.
func NewStream(ctx context.Context, reader RangeReader, budget *Budget, key []byte, m *layout.Manifest) *Stream {
	s := &Stream{ctx: ctx, reader: reader, budget: budget, key: key, manifest: m}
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
	f := s.newPrefetch(0, size, accessSample, forPrefetch)
	f.run(s.reader)
	if f.result.Err != nil {
		f.release()
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ahead.insert(f)
	s.idle = s.newIdleTimer()
	return true
}

// Expect announces that the next read is the first part of a larger one, which continues up to end. If that part
// has to wait for the origin, the stream fetches the rest meanwhile. Without the announcement, it would take the
// part for a sample, and read ahead only after another round trip to the origin.
func (s *Stream) Expect(end int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expected = min(end, s.manifest.Size)
}

// ReadAt fills p with the bytes at off, which must all be within the value. If it fails, it returns
// the number of leading bytes that are valid.
func (s *Stream) ReadAt(ctx context.Context, p []byte, off int64) (int, error) {
	r := s.begin(off, len(p))
	defer s.end()
	return s.fill(ctx, r, p)
}

// Borrow is like ReadAt for a caller that only passes the bytes on. It returns them in the client's own
// memory, which saves a copy. They are valid until the caller calls release, even if the Stream is closed.
func (s *Stream) Borrow(ctx context.Context, off int64, size int) (data []byte, release func(), err error) {
	r := s.begin(off, size)
	defer s.end()
	if len(r.prefetches) == 1 {
		f := r.prefetches[0]
		holdsAll := f.start <= off && off+int64(size) <= f.end
		if holdsAll && s.await(f, ctx.Done()) && f.result.Err == nil && !f.result.deferred {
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

// A streamRead is a call of ReadAt or Borrow to which the stream has adapted its windows.
type streamRead struct {
	off        int64
	access     access
	seek       bool
	prefetches []*prefetch // overlap it, and must be released
	onMiss     func()      // see Range.onMiss
}

// begin starts a read of size bytes at off. The caller must call end.
func (s *Stream) begin(off int64, size int) streamRead {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readers.Add(1)
	end := off + int64(size)
	p := s.recordLocked(off, end)
	r := streamRead{off: off, access: s.accessOf(p, size), seek: p.seek}
	if s.expected > end {
		rest := window{start: end, stop: s.expected, behind: s.manifest.Size, expected: true}
		r.onMiss = sync.OnceFunc(func() { s.extend(rest) })
	}
	s.expected = 0

	// Sequential reads of less than a block go through a window, or each would fetch the block again.
	buffered := !p.seek && size < layout.BlockSize && end < s.manifest.Size
	if buffered && !s.ahead.holds(off) {
		s.extendLocked(window{start: off, stop: s.manifest.Size, behind: p.sequential}, r.access)
	}
	w := s.windowLocked(p, off, end)
	r.prefetches = s.ahead.retain(off, end)
	s.dropPassedLocked(p.start, off, end)
	if buffered || w.behind > 0 {
		s.extendLocked(w, r.access)
	}
	return r
}

func (s *Stream) end() { s.readers.Add(-1) }

// recordLocked adds a read to the stream's history. If the read leaves a sample, it drops the sample's window.
func (s *Stream) recordLocked(off, end int64) pattern {
	// Concurrent reads hide the origin's latency by themselves, and one of them may still need the window.
	alone := s.readers.Load() == 1
	var maxSkip int64
	if alone && s.coldLocked() {
		maxSkip = s.maxSkip
	}
	p := s.scan.observe(off, end-off, maxSkip)
	s.ahead.clock += p.advance
	// A window can wait long for its reader, by when the cause of a failure may have passed.
	if p.seek {
		s.ahead.drop(func(e readAheadEntry) bool { return e.ready() && e.result.Err != nil })
	}
	if p.seek && alone && !s.ahead.holds(off) {
		s.ahead.drop(func(e readAheadEntry) bool { return !e.forScan })
		if s.ahead.empty() {
			s.releaseLocked()
		}
	}
	return p
}

// accessOf returns the access to request for a read of the given size. A mistake costs transfers, so the
// read counts as a sample unless the evidence is strong.
func (s *Stream) accessOf(p pattern, size int) access {
	switch {
	case p.access == accessScan || size >= layout.ChunkSize:
		return accessScan
	case p.access == accessRandom && s.manifest.Size >= minRandomSize && size < minScan:
		return accessRandom
	}
	return accessSample
}

// windowLocked returns the window to open after a read from off up to end. Its field behind is zero if
// reading ahead would not help.
func (s *Stream) windowLocked(p pattern, off, end int64) window {
	size := end - off
	resident := s.source.resident() && !s.coldLocked()
	fastEnough := (resident && size >= largeRead) || (s.inSharedMemoryLocked(off) && size >= minUnbuffered)
	// The small reads of headers must not open a window for the large reads between them.
	header := resident && size < minUnbuffered && !s.ahead.holds(p.end)

	w := window{start: end, stop: s.manifest.Size}
	switch {
	case fastEnough:
	case p.scanned == 0 || header:
		w.behind = p.sequential
	default:
		stop := s.scan.unreadUntil(p.end, s.manifest.Size)
		w = window{start: p.end, stop: stop, behind: p.scanned, forScan: true, leading: p.leading()}
	}
	w.behind = min(w.behind, s.ahead.clock-s.resetAt)
	return w
}

// dropPassedLocked releases the prefetches that a read from off up to end leaves behind, in an interval that
// begins at start. One that was skipped may finish first: the origin is already sending it, and a reader that
// comes back then finds it in the cache.
func (s *Stream) dropPassedLocked(start, off, end int64) {
	s.ahead.drop(func(e readAheadEntry) bool {
		return start <= e.start && e.end <= end && (e.end > off || e.ready())
	})
}

// coldLocked reports whether the next bytes are expected to come from the origin.
func (s *Stream) coldLocked() bool { return s.ahead.clock < s.coldUntil }

// inSharedMemoryLocked reports whether the bytes at pos are in no window, and are expected to be in shared
// memory.
func (s *Stream) inSharedMemoryLocked(pos int64) bool {
	return s.source == fromSharedMemory && !s.ahead.holds(pos) && !s.coldLocked()
}

// fill copies to p what the prefetches of a read hold, releases them, and reads the rest. It returns the
// number of leading bytes that are valid.
func (s *Stream) fill(ctx context.Context, r streamRead, p []byte) (int, error) {
	defer func() {
		for _, f := range r.prefetches {
			f.release()
		}
	}()
	buffered := !r.seek && len(p) < minUnbuffered
	n := 0
	for _, f := range r.prefetches {
		start := int(max(f.start-r.off, 0))
		end := min(int(f.end-r.off), len(p))
		if err := s.readDirect(ctx, p[n:start], r.off+int64(n), r); err != nil {
			return n, err
		}
		n = start
		if ctx.Err() != nil || !s.await(f, ctx.Done()) {
			break // the read of the rest reports it
		}
		if err := s.readPrefetched(ctx, f, p[n:end], r.off+int64(n), buffered); err != nil {
			return n, err
		}
		n = end
	}
	if err := s.readDirect(ctx, p[n:], r.off+int64(n), r); err != nil {
		return n, err
	}
	return len(p), nil
}

// readDirect fills p with the bytes at off, which are a part of r, without a prefetch.
func (s *Stream) readDirect(ctx context.Context, p []byte, off int64, r streamRead) error {
	if len(p) == 0 {
		return nil
	}
	began := time.Now()
	rg := Range{Key: s.key, Manifest: s.manifest, Offset: off, Dst: p, access: r.access, onMiss: r.onMiss}
	result := s.reader.Read(ctx, []Range{rg})[0]
	if errors.Is(ctx.Err(), context.Canceled) {
		return result.Err // Unlike a timeout, this says nothing about the windows, which other reads may need.
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.observeLocked(result, false)
	if result.source == fromOrigin {
		transferable := int64(time.Since(began).Seconds() * connectionRate)
		s.maxSkip = min(max(transferable-int64(len(p)), 0), skipLimit)
	}
	return result.Err
}

// readPrefetched fills p with the bytes at off, which are all within a finished prefetch. buffered means that
// small reads are likely to ask for the bytes that follow.
func (s *Stream) readPrefetched(ctx context.Context, f *prefetch, p []byte, off int64, buffered bool) error {
	err := f.result.Err
	for len(p) > 0 && err == nil {
		rg, deferred := f.rangeAt(off)
		dst := p[:min(len(p), len(rg.Dst))]
		switch {
		case !deferred:
			copy(dst, rg.Dst)
		case buffered || f.evicted.Load():
			err = s.copyBuffered(ctx, f, rg, dst)
		default:
			err = s.copyUnbuffered(ctx, f, rg, dst)
		}
		p = p[len(dst):]
		off += int64(len(dst))
	}
	return err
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
	if f.readCopied(dst, rg.Offset) {
		return nil
	}
	buffer := s.readDeferred(ctx, rg)
	if err := buffer.result.Err; err != nil {
		buffer.release()
		return err
	}
	copy(dst, buffer.buf.Bytes)
	f.setCopied(buffer)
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
	kind := accessSample
	if end-off >= minScan {
		kind = accessScan
	}
	pos := off
	for pos < end {
		f := s.take(pos, end, kind)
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
func (s *Stream) take(pos, stop int64, kind access) *prefetch {
	s.readers.Add(1)
	defer s.readers.Add(-1)

	s.mu.Lock()
	size := s.span(pos, stop).Length
	inSharedMemory := s.inSharedMemoryLocked(pos)
	var f *prefetch
	switch {
	case inSharedMemory:
		f = s.newPrefetch(pos, size, kind, forCaller)
	case s.ahead.holds(pos):
		f = s.ahead.retain(pos, pos+1)[0]
	default:
		f = s.startLocked(pos, size, kind, forCaller)
	}
	s.recordLocked(pos, min(f.end, stop))
	s.dropPassedLocked(f.start, pos, f.end)
	if !inSharedMemory {
		s.extendLocked(window{start: f.end, stop: stop, behind: s.manifest.Size}, kind)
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
		s.mu.Lock()
		defer s.mu.Unlock()
		s.observeLocked(f.result, waited)
	}
	return true
}

// observeLocked adapts the read-ahead to the result of a read. waited means that it was a prefetch that came
// too late.
func (s *Stream) observeLocked(result Result, waited bool) {
	if result.Err != nil {
		s.resetLocked() // the next read tries again
		return
	}
	s.source = result.source
	if waited && s.idle != nil {
		s.markActiveLocked()
	}
	if result.source != fromOrigin {
		return
	}
	// Others who read the same value make a part of it cached, so one hit does not end a cold read.
	s.coldUntil = s.ahead.clock + int64(s.reader.Parallelism())*layout.MaxFetchBytes
	if waited {
		// Prefetches that start together arrive together, so the reader may wait only once in a round
		// trip. A constant step would then take many of those to open a large window.
		allowed := s.reader.Parallelism() + s.extra
		s.extra = min(s.extra+allowed/2, machine.MaxRequests)
	}
}

// extend is like extendLocked for a scan, but does nothing once the stream's context has ended.
func (s *Stream) extend(w window) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() == nil {
		s.extendLocked(w, accessScan)
	}
}

// extendLocked starts prefetches until a window is covered or the budget is exhausted.
func (s *Stream) extendLocked(w window, kind access) {
	if s.ahead.empty() && w.start >= w.stop {
		s.budget.leave(&s.member)
		return
	}
	if s.idle == nil {
		s.idle = s.newIdleTimer()
	}
	s.markActiveLocked()

	growth := int64(warmGrowth)
	limit := s.reader.Parallelism()
	divisor := warmShare
	if s.coldLocked() || w.expected {
		growth = coldGrowth
		limit = s.coldLimitLocked(w)
		divisor = 1
	}
	share := func() int64 { return int64(s.budget.share(&s.member) / divisor) }
	wanted := min(max(minWindow, growth*min(w.behind, int64(s.budget.limit))), int64(limit)*s.maxPrefetch())
	for share() < min(wanted, w.stop-w.start) {
		if !s.budget.evictIdle(&s.member) {
			break
		}
	}
	allowed := share()
	length := min(wanted, allowed)

	pos := w.start
	for n := 0; n < limit && pos < min(w.start+length, w.stop); n++ {
		if gapEnd := s.ahead.gapEnd(pos, w.stop); gapEnd > pos {
			size := s.prefetchSize(pos, gapEnd, length)
			for s.ahead.bytesExcept(w.start) >= allowed || !s.budget.reserve(bufferSize(size), s.budget.limit/divisor) {
				if !s.budget.evictIdle(&s.member) && !s.ahead.evict(pos-w.start) {
					return
				}
				allowed = share()
			}
			s.ahead.insert(s.startLocked(pos, size, kind, forPrefetch))
		}
		pos = s.ahead.cover(w, pos)
	}
}

// coldLimitLocked returns the number of prefetches that a window may have while they come from the origin.
func (s *Stream) coldLimitLocked(w window) int {
	limit := s.reader.Parallelism()
	switch {
	case w.leading, w.expected:
		return max(limit+s.extra, leadingPrefetches)
	case w.forScan:
		return limit + s.extra
	}
	// A sample wastes its whole window, which must therefore not grow with the waits of earlier samples.
	return limit + min(s.extra, int(w.behind/s.maxPrefetch()/2))
}

// maxPrefetch returns the size of the largest prefetch.
func (s *Stream) maxPrefetch() int64 {
	if hasOwners(s.manifest) {
		return layout.RunChunks * layout.ChunkSize
	}
	return layout.ChunkSize
}

// prefetchSize returns the size of a prefetch at pos that ends by stop, in a window of the given length. Half a
// window lets one be consumed while the next is in flight. Ending at a block boundary keeps the next from
// fetching the same block.
func (s *Stream) prefetchSize(pos, stop, length int64) int {
	size := max(layout.BlockSize, 1<<(bits.Len64(uint64(length))-1)/2)
	if hasOwners(s.manifest) && size > layout.ChunkSize {
		run := s.maxPrefetch()
		return int(min(run-pos%run, stop-pos))
	}
	span := s.span(pos, stop)
	return min(span.Length, size-span.Offset%layout.BlockSize)
}

// span returns the bytes from pos to the end of its chunk, or to stop if that is closer.
func (s *Stream) span(pos, stop int64) layout.Span {
	span := s.manifest.SpanAt(pos)
	span.Length = int(min(int64(span.Length), stop-pos))
	return span
}

// newPrefetch prepares a read of size bytes at off. With forPrefetch, the caller has reserved their
// memory in the budget.
func (s *Stream) newPrefetch(off int64, size int, kind access, why purpose) *prefetch {
	rg := Range{Key: s.key, Manifest: s.manifest, Offset: off, access: kind, purpose: why}
	f := newPrefetch(s.ctx, rg, size)
	if why == forPrefetch {
		f.budget = s.budget
	}
	return f
}

// startLocked is like newPrefetch, and runs the prefetch in the background.
func (s *Stream) startLocked(off int64, size int, kind access, why purpose) *prefetch {
	f := s.newPrefetch(off, size, kind, why)
	s.running.Go(func() { f.run(s.reader) })
	return f
}

// resetLocked drops all read-ahead, and makes the windows start small again.
func (s *Stream) resetLocked() {
	s.releaseLocked()
	s.resetAt = s.ahead.clock
}

// releaseLocked returns the stream's memory and its share of the budget.
func (s *Stream) releaseLocked() {
	s.ahead.drop(func(readAheadEntry) bool { return true })
	s.extra = 0
	if s.idle != nil {
		s.idle.Stop()
		s.idle = nil
		s.budget.leave(&s.member)
	}
}

// yield implements member.yield.
func (s *Stream) yield() bool { return s.yieldIfIdleFor(0) }

// yieldIfIdleFor drops the read-ahead if the stream has been idle for d, and reports whether it has.
func (s *Stream) yieldIfIdleFor(d time.Duration) bool {
	if s.readers.Load() > 0 || !s.mu.TryLock() {
		return false
	}
	defer s.mu.Unlock()
	if time.Since(s.activeAt) < d {
		return false
	}
	s.resetLocked()
	return true
}

// markActiveLocked postpones the idle timer. That may have fired already, so its function checks activeAt.
func (s *Stream) markActiveLocked() {
	s.activeAt = time.Now()
	s.idle.Reset(releaseAfter)
}

// newIdleTimer returns a timer that drops the read-ahead once the window has not moved for
// releaseAfter, unless the stream is waiting for data.
func (s *Stream) newIdleTimer() (t *time.Timer) {
	return time.AfterFunc(releaseAfter, func() {
		if !s.yieldIfIdleFor(releaseAfter) {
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
