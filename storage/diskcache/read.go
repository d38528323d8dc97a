package diskcache

import (
	"bytes"
	"context"
	"errors"
	"math/bits"
	"sync"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// maxReads bounds the reads in flight to one drive, and thus the threads that a hung drive blocks.
const maxReads = 32

var errDamaged = errors.New("checksum mismatch")

// An Extent describes whole blocks of a chunk (see layout.BlockRange) that Read has put in a buffer.
type Extent struct {
	Offset, Length int // the blocks are buf[Offset:][:Length]
	Start          int // their offset in the chunk
	// Checksum is the chunk's layout.ValueSum.
	Checksum uint64
	// BlockSums holds the chunk's block checksums, or is empty if the chunk is a single block. It
	// does not alias the buffer.
	BlockSums []byte
}

// Verify reports whether the blocks in buf match their checksums.
func (e Extent) Verify(buf []byte) bool {
	blocks := buf[e.Offset:][:e.Length]
	if len(e.BlockSums) == 0 {
		return layout.ValueSum(blocks) == e.Checksum
	}
	return layout.SumOfBlockSums(e.BlockSums) == e.Checksum && layout.VerifyBlocks(e.BlockSums, blocks, e.Start)
}

// spanSize returns the most that a read of n bytes grows to when it is rounded outward.
func spanSize(n int) int { return alignUp(n + Alignment - 1) }

// BufferSize returns the size of the buffer that Read needs for n bytes at offset off of a chunk of
// the given size. It is a multiple of Alignment.
func BufferSize(size, off, n int) int {
	start, end := layout.BlockRange(size, off, n)
	if start == 0 {
		return spanSize(prefixSize(size) + end)
	}
	return spanSize(prefixSize(size)) + spanSize(end-start)
}

// Read reads the blocks that hold n bytes at offset off of a chunk straight into buf, and reports
// whether it found the chunk. It does not verify the blocks. If they turn out to be damaged, call
// ReadAt, which deletes the chunk.
//
// buf must start at a multiple of Alignment and have BufferSize bytes. Any part of it may be
// overwritten, but only with data of the chunk's namespace.
//
// A read that takes more than a second is abandoned and reported as a miss, but the drive may still
// write to buf. Read calls release exactly once, when that can no longer happen: before it returns
// or, if it has abandoned the read, later and on another goroutine.
func (c *Cache) Read(ctx context.Context, k Key, off, n int, buf []byte, release func()) (Extent, bool) {
	h := k.hash()
	p, ok := c.find(&h)
	if !ok {
		release()
		return Extent{}, false
	}
	return p.read(ctx, &h, off, n, buf, release)
}

// buffers holds aligned buffers. Those in buffers[i] have 2^i + 4*Alignment bytes, so the overhead
// of a read does not double the size.
var buffers [32]sync.Pool

// ReadAt reads and verifies len(dst) bytes at offset off of a chunk, and reports whether it
// succeeded. It deletes a damaged chunk. It waits no longer than Read, and does not retain dst.
func (c *Cache) ReadAt(ctx context.Context, k Key, dst []byte, off int) bool {
	h := k.hash()
	p, ok := c.find(&h)
	if !ok {
		return false
	}
	start, end := layout.BlockRange(k.Size, off, len(dst))
	class := bits.Len(uint(max(end-start, 1) - 1))
	buf, _ := buffers[class].Get().(*[]byte)
	if buf == nil {
		b := alignedBuffer(1<<class + 4*Alignment)
		buf = &b
	}
	e, ok := p.read(ctx, &h, off, len(dst), *buf, func() {})
	if !ok {
		return false // the drive may still write to buf, so leave it to the garbage collector
	}
	defer buffers[class].Put(buf)
	if !e.Verify(*buf) {
		p.discard(errDamaged)
		return false
	}
	copy(dst, (*buf)[e.Offset+off-e.Start:])
	return true
}

func (p place) read(ctx context.Context, k *hashedKey, off, n int, buf []byte, release func()) (Extent, bool) {
	d := p.drive
	d.mu.Lock()
	d.namespaceLocked(k.Namespace).reuse.observe(k.fingerprint, d.cache.now())
	d.mu.Unlock()

	start, end := layout.BlockRange(k.Size, off, n)
	if p.queued != nil {
		defer release()
		return p.queued.read(start, end, buf), true
	}
	var e Extent
	var err error
	if !d.await(ctx, func() { e, err = p.readRecord(k, start, end, buf) }, release) {
		return Extent{}, false
	}
	if err != nil {
		p.discard(err)
		return Extent{}, false
	}
	return e, true
}

// await runs read on another goroutine and reports whether it finished in time. It calls release
// once read has returned or will never be called.
func (d *drive) await(ctx context.Context, read, release func()) bool {
	timeout := time.NewTimer(patience)
	defer timeout.Stop()
	if !d.acquireReadSlot(ctx, timeout.C) {
		release()
		return false
	}
	finished := make(chan struct{})
	go func() {
		start := time.Now()
		read()
		d.monitor.finished(time.Since(start))
		<-d.readSlots
		close(finished)
	}()
	select {
	case <-finished:
		release()
		return true
	case <-timeout.C:
	}
	d.cache.abandonedReads.Add(1)
	d.monitor.overdue.Add(1)
	go func() {
		<-finished
		d.monitor.overdue.Add(-1)
		release()
	}()
	return false
}

// acquireReadSlot fails at once while a read is overdue, so only the first reads wait for a drive
// that has hung.
func (d *drive) acquireReadSlot(ctx context.Context, timeout <-chan time.Time) bool {
	if d.monitor.overdue.Load() == 0 {
		select {
		case d.readSlots <- struct{}{}:
			return true
		case <-ctx.Done():
			return false
		case <-timeout:
		}
	}
	d.cache.abandonedReads.Add(1)
	return false
}

// readRecord reads the record's prefix and bytes [start, end) of its chunk.
func (p place) readRecord(k *hashedKey, start, end int, buf []byte) (Extent, error) {
	prefix := prefixSize(k.Size)
	n := prefix
	if start == 0 {
		n += end
	}
	at, err := p.readSpan(buf, p.offset, n)
	if err != nil {
		return Extent{}, err
	}
	h := decodeHeader(buf[at:])
	if h.identity != k.identity {
		return Extent{}, errDamaged
	}
	e := Extent{Offset: at + prefix, Length: end - start, Start: start, Checksum: h.checksum}
	e.BlockSums = bytes.Clone(buf[at+headerSize : at+prefix])
	if start > 0 {
		used := spanSize(prefix)
		at, err = p.readSpan(buf[used:], p.offset+int64(prefix+start), e.Length)
		e.Offset = used + at
	}
	return e, err
}

func (p place) readSpan(buf []byte, off int64, n int) (at int, err error) {
	at, err = p.segment.readSpan(buf, off, n)
	p.drive.cache.readBytes.Add(uint64(alignUp(at + n)))
	return at, err
}

// readSpan reads n bytes at offset off of the data file, rounded outward to Alignment, and returns
// their position in buf.
func (s *segment) readSpan(buf []byte, off int64, n int) (at int, err error) {
	at = int(off % Alignment)
	_, err = s.data.ReadAt(buf[:alignUp(at+n)], off-int64(at))
	return at, err
}

// discard deletes a chunk that could not be read.
func (p place) discard(cause error) {
	if p.segment == nil {
		return
	}
	d := p.drive
	d.mu.Lock()
	existed := d.index.delete(p.segment, p.slot)
	d.mu.Unlock()
	if !existed {
		return // the read failed because of a concurrent eviction
	}
	d.cache.corruptions.Add(1)
	d.monitor.failed(cause)
	d.log.Warn("discarded a damaged chunk of the disk tier", "file", p.segment.path+dataSuffix, "offset", p.offset, "err", cause)
}

// read is like Cache.Read for a chunk that is not written yet.
func (w *write) read(start, end int, buf []byte) Extent {
	sums := make([]byte, layout.BlockSumsSize(len(w.data)))
	checksum := layout.PutBlockSums(sums, w.data)
	length := copy(buf, w.data[start:end])
	return Extent{Length: length, Start: start, Checksum: checksum, BlockSums: sums}
}
