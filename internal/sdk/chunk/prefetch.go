package chunk

import (
	"context"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma/bufpool"
)

// A prefetch reads a range within one chunk, or one run of chunks, into a buffer of its own. A stream's
// window and any number of reads can refer to it. It is safe for concurrent use.
type prefetch struct {
	ctx        context.Context
	cancel     context.CancelFunc
	start, end int64
	request    Range   // lacks Dst
	budget     *Budget // is charged for buf; may be nil

	done    chan struct{} // closed once the following fields are set
	buf     bufpool.Buffer
	ranges  []Range // one for each chunk, because only some may be deferred
	results []Result
	result  Result // of all ranges together

	refs     atomic.Int32
	unshared atomic.Bool // either run or the last reference has finished with buf
	observed atomic.Bool // the stream has adapted to the result
	evicted  atomic.Bool // a deferred chunk has left memory, so each unbuffered read might load it again

	copiedMu sync.Mutex
	copied   *prefetch // the latest deferred range that was copied for small reads; may be nil
}

// bufferSize returns the memory that a buffer of n bytes takes on the heap.
func bufferSize(n int) int { return 1 << bits.Len(uint(n-1)) }

// newPrefetch prepares a read like rg, into a new buffer of the given size instead of rg.Dst. The caller
// must run it and release it.
func newPrefetch(ctx context.Context, rg Range, size int) *prefetch {
	f := &prefetch{
		start:   rg.Offset,
		end:     rg.Offset + int64(size),
		request: rg,
		done:    make(chan struct{}),
	}
	f.ctx, f.cancel = context.WithCancel(ctx)
	f.retain()
	return f
}

// run takes the buffer and fills it. Taking it may register memory, so the caller must hold no lock.
func (f *prefetch) run(reader RangeReader) {
	f.buf = reader.Buffers().Get(int(f.end - f.start))
	rg := f.request
	for span := range rg.Manifest.Spans(f.start, f.end-f.start) {
		rg.Dst = f.buf.Bytes[rg.Offset-f.start:][:span.Length]
		f.ranges = append(f.ranges, rg)
		rg.Offset = rg.end()
	}
	f.results = reader.Read(f.ctx, f.ranges)
	for _, result := range f.results {
		f.result = f.result.merge(result)
	}
	f.releaseBuffer()
	close(f.done)
}

func (f *prefetch) ready() bool {
	select {
	case <-f.done:
		return true
	default:
		return false
	}
}

// rangeAt returns what a finished prefetch has from pos to the end of that chunk. If the copy is deferred,
// only the length of rg.Dst is valid.
func (f *prefetch) rangeAt(pos int64) (rg Range, deferred bool) {
	i := slices.IndexFunc(f.ranges, func(rg Range) bool { return pos < rg.end() })
	rg = f.ranges[i]
	rg.Dst = rg.Dst[pos-rg.Offset:]
	rg.Offset = pos
	return rg, f.results[i].deferred
}

// readCopied fills dst with the bytes at off if f.copied has them all, and reports whether it has.
func (f *prefetch) readCopied(dst []byte, off int64) bool {
	f.copiedMu.Lock()
	defer f.copiedMu.Unlock()
	c := f.copied
	if c == nil || off < c.start || off+int64(len(dst)) > c.end {
		return false
	}
	copy(dst, c.buf.Bytes[off-c.start:])
	return true
}

// setCopied replaces f.copied, and takes over the caller's reference to c, which may be nil.
func (f *prefetch) setCopied(c *prefetch) {
	f.copiedMu.Lock()
	defer f.copiedMu.Unlock()
	if f.copied != nil {
		f.copied.release()
	}
	f.copied = c
}

func (f *prefetch) retain() { f.refs.Add(1) }

// release drops a reference. Dropping the last one cancels the read.
func (f *prefetch) release() {
	if f.refs.Add(-1) == 0 {
		f.cancel()
		f.setCopied(nil)
		f.releaseBuffer()
	}
}

// releaseBuffer is called after the read and after the last reference. The later call frees the memory.
func (f *prefetch) releaseBuffer() {
	if !f.unshared.Swap(true) {
		return
	}
	f.buf.Free()
	if f.budget != nil {
		f.budget.release(bufferSize(int(f.end - f.start)))
	}
}
