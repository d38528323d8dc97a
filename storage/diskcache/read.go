package diskcache

import (
	"context"
	"errors"
	"io/fs"
	"math/bits"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
)

var errDamaged = errors.New("checksum mismatch")

// isDamage reports whether the error of a read is evidence that the data is lost.
func isDamage(err error) bool { return errors.Is(err, errDamaged) || fsutil.IsDamage(err) }

// An Extent describes whole blocks of a chunk (see layout.BlockRange) that ReadMany has put in a buffer.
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

// BufferSize returns the size of the buffer that a Read needs for n bytes at offset off of a chunk of
// the given size. It is a multiple of Alignment.
func BufferSize(size, off, n int) int {
	start, end := layout.BlockRange(size, off, n)
	if start == 0 {
		return spanSize(prefixSize(size) + end)
	}
	return spanSize(prefixSize(size)) + spanSize(end-start)
}

// A Read is a request for the blocks that hold Length bytes at Offset of a chunk.
type Read struct {
	Key            Key
	Offset, Length int
	// Buf must start at a multiple of Alignment and have BufferSize bytes. Any part of it may be
	// overwritten, but only with data of the chunk's namespace.
	Buf []byte
	// Release is called exactly once, when the drive can no longer write to Buf: before ReadMany
	// returns or, if it has abandoned the read, later and on another goroutine.
	Release func()

	// The outcome.
	Found  bool
	Extent Extent
}

// ReadMany reads blocks of chunks concurrently, straight into their buffers. It does not verify the
// blocks. If they turn out to be damaged, call ReadAt, which deletes the chunk.
//
// Reads that take more than a second are abandoned and reported as misses.
func (c *Cache) ReadMany(ctx context.Context, reads []Read) {
	var records []*recordRead
	for i := range reads {
		r := &reads[i]
		r.Found = false
		h := r.Key.hash()
		p, ok := c.use(&h)
		if !ok {
			r.Release()
		} else if record := p.prepare(&h, r); record != nil {
			records = append(records, record)
		}
	}
	readRecords(ctx, records)
}

// use is like find, and counts a read toward the estimate of how long chunks stay in use.
func (c *Cache) use(k *hashedKey) (place, bool) {
	p, ok := c.find(k, true)
	if ok {
		p.drive.mu.Lock()
		defer p.drive.mu.Unlock()
		p.drive.namespaceLocked(k.Namespace).observe(k.fingerprint, c.now())
	}
	return p, ok
}

// prepare returns what has to be read from the drive for r, or nil if it has served r from the queue.
func (p place) prepare(k *hashedKey, r *Read) *recordRead {
	start, end := layout.BlockRange(k.Size, r.Offset, r.Length)
	if p.queued == nil {
		return newRecordRead(p, k, r, start, end)
	}
	r.Extent = p.queued.read(start, end, r.Buf)
	p.queued.buffer.release()
	r.Found = true
	r.Release()
	return nil
}

// readRecords divides reads into batches, and waits for those for at most driveTimeout.
func readRecords(ctx context.Context, records []*recordRead) {
	if len(records) == 0 {
		return
	}
	var batches []*readBatch
	for _, r := range records {
		i := slices.IndexFunc(batches, func(b *readBatch) bool { return b.accepts(r) })
		if i < 0 {
			i = len(batches)
			batches = append(batches, &readBatch{drive: r.drive})
		}
		batches[i].add(r)
	}
	deadline, cancel := context.WithTimeout(context.Background(), driveTimeout)
	defer cancel()
	for _, b := range batches {
		b.start(ctx, deadline.Done())
	}
	for _, b := range batches {
		b.wait(deadline.Done())
	}
}

// buffers holds aligned buffers. Those in buffers[i] have 2^i + 4*Alignment bytes, so the overhead
// of a read does not double the size.
var buffers [32]sync.Pool

// ReadAt reads and verifies len(dst) bytes at offset off of a chunk, and reports whether it
// succeeded. It deletes a damaged chunk. It waits no longer than ReadMany, and does not retain dst.
func (c *Cache) ReadAt(ctx context.Context, k Key, dst []byte, off int) bool {
	h := k.hash()
	p, ok := c.use(&h)
	return ok && p.readVerified(ctx, &h, dst, off)
}

func (p place) readVerified(ctx context.Context, k *hashedKey, dst []byte, off int) bool {
	start, end := layout.BlockRange(k.Size, off, len(dst))
	class := bits.Len(uint(max(end-start, 1) - 1))
	buf, _ := buffers[class].Get().(*[]byte)
	if buf == nil {
		b := alignedBuffer(1<<class + 4*Alignment)
		buf = &b
	}
	r := &Read{Key: k.Key, Offset: off, Length: len(dst), Buf: *buf, Release: func() {}}
	if record := p.prepare(k, r); record != nil {
		readRecords(ctx, []*recordRead{record})
	}
	if !r.Found {
		return false // the drive may still write to buf, so leave it to the garbage collector
	}
	e := r.Extent
	defer buffers[class].Put(buf)
	if !e.Verify(*buf) {
		p.readFailed(errDamaged)
		return false
	}
	copy(dst, (*buf)[e.Offset+off-e.Start:])
	return true
}

// readFailed handles the error of a read, which its caller reports as a miss.
func (p place) readFailed(cause error) {
	switch {
	case p.segment == nil, errors.Is(cause, fs.ErrClosed):
		// The chunk is not on the drive yet, or has just been evicted.
	case isDamage(cause):
		p.discard(cause)
	default:
		p.drive.monitor.failed(cause)
		p.drive.log.Warn("failed to read a chunk of the disk tier", "err", cause)
	}
}

// discard deletes a damaged chunk.
func (p place) discard(cause error) {
	d := p.drive
	d.mu.Lock()
	existed := d.index.delete(p.segment, p.slot)
	d.mu.Unlock()
	if !existed {
		return // the read failed because of a concurrent eviction
	}
	d.cache.corruptions.Add(1)
	d.monitor.failed(cause)
	d.log.Warn("discarded a damaged chunk of the disk tier",
		"file", p.segment.data.path, "offset", p.offset, "err", cause)
}

// read copies blocks of a chunk that is not written yet to buf.
func (w *write) read(start, end int, buf []byte) Extent {
	w.encoded.Wait()
	prefix := prefixSize(w.key.Size)
	return Extent{
		Length:    copy(buf, w.record[prefix:][start:end]),
		Start:     start,
		Checksum:  decodeHeader(w.record).checksum,
		BlockSums: slices.Clone(w.record[headerSize:prefix]),
	}
}
