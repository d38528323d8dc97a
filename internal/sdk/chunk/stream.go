package chunk

import (
	"context"
	"io"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minWindow is the number of bytes that a stream reads ahead at first.
	minWindow = 2 * layout.BlockSize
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
	// Range.Random. In a smaller one, a seek usually leads to a footer or an index.
	minRandomSize = 64 << 20
)

// RangeReader reads ranges of values. *Reader implements it.
type RangeReader interface {
	Read(ctx context.Context, ranges []Range)
	Parallelism() int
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
// On one of several hosts, what the local node has or fetches for a prefetch stays in its shared memory,
// and is copied a chunk at a time when the reader gets there. The ranks of a host then do not each fill
// a window of their own. What that node has just fetched from the origin stays there on a single host too.
type Stream struct {
	ctx      context.Context
	reader   RangeReader
	budget   *Budget
	key      []byte
	manifest *layout.Manifest
	member   member
	running  sync.WaitGroup // counts the prefetches in flight
	waiters  atomic.Int32   // calls of WriteRange that wait for a prefetch without holding mu
	scan     scanDetector

	mu         sync.Mutex  // held during a read
	next       int64       // offset at which the last read ended, or -1
	stop       int64       // offset beyond which nothing is read ahead
	sequential int64       // bytes read sequentially, not counting the first read
	resident   bool        // the latest bytes were in a node's memory
	local      bool        // the latest bytes were in shared memory
	coldUntil  int64       // the bytes before this offset are expected to come from the origin
	extra      int         // prefetches allowed in addition to RangeReader.Parallelism while cold
	ahead      []*prefetch // consecutive; the first may start before next, or be collected from the second
	idle       *time.Timer // drops the read-ahead
}

// A prefetch is a range within one chunk, or one run of chunks, that is being read in the background.
type prefetch struct {
	request [1]Range // valid once done is closed
	start   int64
	end     int64
	done    chan struct{}
	cancel  context.CancelFunc
	buf     *[]byte
	budget  *Budget      // is charged for buf; may be nil
	users   atomic.Int32 // the stream and the goroutine that fills buf
}

// NewStream returns a Stream for the value with the given key and manifest, which must not be
// modified. Canceling ctx ends all read-ahead. The caller must close the Stream.
func NewStream(ctx context.Context, reader RangeReader, budget *Budget, key []byte, m *layout.Manifest) *Stream {
	s := &Stream{ctx: ctx, reader: reader, budget: budget, key: key, manifest: m, next: -1}
	s.member.yield = s.yield
	return s
}

// ReadAt fills p with the bytes at off, which must all be within the value. If it fails, it returns
// the number of leading bytes that are valid. Only one of several concurrent calls takes part in
// read-ahead.
func (s *Stream) ReadAt(ctx context.Context, p []byte, off int64) (int, error) {
	kind := s.scan.observe(off, int64(len(p)))
	if !s.joinReadAhead(off) {
		rg := s.readDirect(ctx, p, off, kind)
		if rg.Err != nil {
			return 0, rg.Err
		}
		return len(p), nil
	}
	defer s.mu.Unlock()
	end := off + int64(len(p))
	continues := s.seekLocked(off)
	if continues && kind == accessScan {
		s.sequential += int64(len(p))
	}
	s.next = end
	s.stop = s.manifest.Size
	useful := s.sequential > 0 || (continues && len(p) < layout.BlockSize)
	readAhead := useful && !(s.resident && len(p) >= largeRead)
	n := 0
	for n < len(p) && ctx.Err() == nil { // if ctx is done, the direct read reports that
		pos := off + int64(n)
		// Reads of less than a block go through the window, or each would fetch the block again.
		if readAhead && (len(s.ahead) > 0 || len(p)-n < layout.BlockSize) {
			s.extendLocked(pos)
		}
		if len(s.ahead) == 0 {
			break
		}
		data, err := s.awaitLocked(ctx, pos)
		if err != nil {
			return n, err
		}
		n += copy(p[n:], data)
		s.dropBeforeLocked(off + int64(n))
	}
	if n == len(p) {
		return n, nil
	}
	if readAhead {
		s.extendLocked(end)
	}
	rg := s.readDirect(ctx, p[n:], off+int64(n), kind)
	if rg.Err != nil {
		s.resetLocked()
		return n, rg.Err
	}
	s.observeLocked(&rg, false)
	return len(p), nil
}

// joinReadAhead locks the stream, unless the read at off must bypass the window. That is so if another
// read is in progress, or if it is a read of a scan that a later one has overtaken. Treating that as a
// seek would discard the window.
func (s *Stream) joinReadAhead(off int64) bool {
	if !s.mu.TryLock() {
		return false
	}
	if len(s.ahead) > 0 && off < s.ahead[0].start && s.scan.active() {
		s.mu.Unlock()
		return false
	}
	return true
}

// observeLocked adapts the read-ahead to a range that has been read, and that the reader may have had
// to wait for.
func (s *Stream) observeLocked(rg *Range, waited bool) {
	if rg.Again {
		return // the prefetch that left it has been observed
	}
	s.resident = rg.Resident
	s.local = rg.Local
	if waited && s.idle != nil {
		s.idle.Reset(releaseAfter)
	}
	// Others who read the same value make a part of it cached, so one hit does not end a cold read.
	if rg.Cold {
		s.coldUntil = rg.Offset + int64(len(rg.Dst)) + int64(s.reader.Parallelism())*layout.MaxFetchBytes
	}
	if rg.Cold && waited {
		// Prefetches that start together arrive together, so the reader may wait only once in a round
		// trip. A constant step would then take many of those to open a large window.
		allowed := s.reader.Parallelism() + s.extra
		s.extra = min(s.extra+allowed/2, machine.MaxRequests)
	}
}

func (s *Stream) readDirect(ctx context.Context, p []byte, off int64, kind access) Range {
	request := []Range{{
		Key:      s.key,
		Manifest: s.manifest,
		Offset:   off,
		Dst:      p,
		Scan:     s.scan.active(),
		Random:   kind == accessRandom && s.manifest.Size >= minRandomSize && len(p) < minScan,
	}}
	s.reader.Read(ctx, request)
	return request[0]
}

// WriteRange writes the bytes from off up to end to w, without copying the data that it has read
// ahead and without reading beyond end. It returns the number of bytes written. In addition to the
// budget, it may use one chunk of memory.
func (s *Stream) WriteRange(w io.Writer, off, end int64) (int64, error) {
	s.scan.announce(off, end)
	pos := off
	for pos < end {
		f := s.readLocal(pos, end)
		if f == nil {
			f = s.take(pos, end)
		}
		waited := !f.ready()
		s.await(f)
		err := f.request[0].Err
		if err == nil {
			s.mu.Lock()
			s.observeLocked(&f.request[0], waited)
			s.mu.Unlock()
			pos, err = s.write(w, f, pos, min(end, f.end))
		}
		f.release()
		if err != nil {
			s.mu.Lock()
			s.resetLocked()
			s.mu.Unlock()
			return pos - off, err
		}
	}
	return pos - off, nil
}

// write writes the bytes of a finished prefetch from pos up to end, and returns how far it got.
func (s *Stream) write(w io.Writer, f *prefetch, pos, end int64) (_ int64, err error) {
	if f.request[0].Left {
		for pos < end && err == nil {
			piece := s.collect(s.ctx, pos, end)
			if err = piece.request[0].Err; err == nil {
				pos, err = s.write(w, piece, pos, piece.end)
			}
			piece.release()
		}
		return pos, err
	}
	data := f.request[0].Dst[pos-f.start : end-f.start]
	n, err := w.Write(data)
	if err == nil && n < len(data) {
		err = io.ErrShortWrite
	}
	return pos + int64(n), err
}

// collect reads bytes that a prefetch has left in shared memory, from pos to the end of its chunk or to
// stop. It does so on the caller's goroutine.
func (s *Stream) collect(ctx context.Context, pos, stop int64) *prefetch {
	size := min(int64(s.manifest.SpanAt(pos).Length), stop-pos)
	f, read := s.newPrefetch(pos, int(size), nil)
	defer context.AfterFunc(ctx, f.cancel)()
	f.request[0].Again = true
	f.request[0].Scan = true
	read()
	return f
}

// await waits for a prefetch that has left the stream. However long that takes, the stream is not idle.
func (s *Stream) await(f *prefetch) {
	s.waiters.Add(1)
	defer s.waiters.Add(-1)
	<-f.done
}

// readLocal reads from pos to the end of its chunk on the caller's goroutine, if the previous read
// found its bytes in shared memory and nothing has been read ahead. Otherwise it returns nil.
//
// Such a read has no latency to hide, and it costs a third less CPU time if the bytes are still in
// the core's cache when they are written.
func (s *Stream) readLocal(pos, stop int64) *prefetch {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.local || len(s.ahead) > 0 || pos < s.coldUntil {
		return nil
	}
	s.stop = stop
	f, read := s.newPrefetch(pos, s.spanLocked(pos).Length, nil)
	s.next = f.end
	read()
	return f
}

// take opens the window fully and removes the prefetch that holds the byte at pos. The stream is not
// locked while the caller uses it, so a writer that blocks leaves the stream idle.
func (s *Stream) take(pos, stop int64) *prefetch {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seekLocked(pos)
	s.stop = stop
	s.sequential = s.manifest.Size
	var f *prefetch
	if len(s.ahead) > 0 {
		f = s.ahead[0]
		s.ahead = slices.Delete(s.ahead, 0, 1)
	} else {
		f = s.start(pos, s.spanLocked(pos).Length, nil)
	}
	s.next = f.end
	s.extendLocked(f.end)
	return f
}

// seekLocked prepares for a read at off and reports whether that continues the previous one.
// Skipping forward within the window counts as continuing.
func (s *Stream) seekLocked(off int64) bool {
	inWindow := len(s.ahead) > 0 && s.ahead[0].start <= off && off < s.ahead[len(s.ahead)-1].end
	if off == s.next || inWindow {
		s.dropBeforeLocked(off)
		return true
	}
	s.resetLocked()
	return false
}

// extendLocked starts prefetches until the window that begins at pos is covered or the budget is
// exhausted. If there are prefetches already, the first must hold the byte at pos.
func (s *Stream) extendLocked(pos int64) {
	end := pos
	if len(s.ahead) > 0 {
		end = s.ahead[len(s.ahead)-1].end
	}
	if len(s.ahead) == 0 && end >= s.stop {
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
	if window <= end-pos || end >= s.stop {
		return
	}
	for window < wanted && s.budget.evictIdle(&s.member) {
		window = min(wanted, share())
	}
	for end-pos < window && end < s.stop && len(s.ahead) < limit {
		// Half a window per prefetch lets one be consumed while the next is in flight. Ending at
		// a block boundary keeps the next from fetching the same block.
		span := s.spanLocked(end)
		size := max(layout.BlockSize, 1<<(bits.Len64(uint64(window))-1)/2)
		if hasOwners(s.manifest) && size > layout.ChunkSize {
			size = int(min(unit-end%unit, s.stop-end))
		} else {
			size = min(span.Length, size-span.Offset%layout.BlockSize)
		}
		for !s.budget.reserve(bufferSize(size), s.budget.limit/divisor) {
			if !s.budget.evictIdle(&s.member) {
				return
			}
		}
		s.ahead = append(s.ahead, s.start(end, size, s.budget))
		end += int64(size)
	}
}

// spanLocked returns the bytes from pos to the end of its chunk, or to s.stop if that is closer.
func (s *Stream) spanLocked(pos int64) layout.Span {
	span := s.manifest.SpanAt(pos)
	span.Length = int(min(int64(span.Length), s.stop-pos))
	return span
}

// bufferSize returns the memory that protoalias.Buffers uses for n bytes.
func bufferSize(n int) int { return 1 << bits.Len(uint(n-1)) }

// start begins reading size bytes at off. If budget is not nil, the caller has reserved their memory
// there.
func (s *Stream) start(off int64, size int, budget *Budget) *prefetch {
	f, read := s.newPrefetch(off, size, budget)
	s.running.Go(read)
	return f
}

// newPrefetch is like start, but leaves it to the caller to call read.
func (s *Stream) newPrefetch(off int64, size int, budget *Budget) (f *prefetch, read func()) {
	ctx, cancel := context.WithCancel(s.ctx)
	f = &prefetch{
		start:  off,
		end:    off + int64(size),
		done:   make(chan struct{}),
		cancel: cancel,
		buf:    protoalias.Buffers.Get(size),
		budget: budget,
	}
	f.request[0] = Range{
		Key:       s.key,
		Manifest:  s.manifest,
		Offset:    off,
		Dst:       *f.buf,
		ReadAhead: budget != nil,
		Lazy:      budget != nil,
		Scan:      s.scan.active(),
	}
	f.users.Store(2)
	return f, func() {
		s.reader.Read(ctx, f.request[:])
		f.release()
		close(f.done)
	}
}

func (f *prefetch) ready() bool {
	select {
	case <-f.done:
		return true
	default:
		return false
	}
}

// release ends one use of f. The first cancels the read, and the second frees the memory.
func (f *prefetch) release() {
	f.cancel()
	if f.users.Add(-1) > 0 {
		return
	}
	protoalias.Buffers.Put(f.buf)
	if f.budget != nil {
		f.budget.release(bufferSize(int(f.end - f.start)))
	}
}

// awaitLocked waits for the first prefetch and returns its bytes from pos on. It returns none if ctx
// is done first.
func (s *Stream) awaitLocked(ctx context.Context, pos int64) ([]byte, error) {
	f := s.ahead[0]
	waited := !f.ready()
	select {
	case <-f.done:
	case <-ctx.Done():
		return nil, nil
	}
	rg := &f.request[0]
	if rg.Err != nil {
		s.resetLocked() // the next read tries again
		return nil, rg.Err
	}
	s.observeLocked(rg, waited)
	if !rg.Left {
		return rg.Dst[pos-f.start:], nil
	}
	piece := s.collect(ctx, pos, f.end)
	s.ahead = slices.Insert(s.ahead, 0, piece)
	if err := piece.request[0].Err; err != nil {
		s.resetLocked()
		if ctx.Err() != nil {
			return nil, nil
		}
		return nil, err
	}
	return piece.request[0].Dst, nil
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
	if s.waiters.Load() > 0 || !s.mu.TryLock() {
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
// progress, because Close waits for them.
func (s *Stream) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.resetLocked()
	s.running.Wait()
}
