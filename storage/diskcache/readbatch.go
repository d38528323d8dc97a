package diskcache

import (
	"bytes"
	"context"
	"io/fs"
	"time"
)

const (
	// maxBatches bounds the batches in flight to one drive, and thus the threads that a hung drive
	// blocks.
	maxBatches = 32
	// A batch takes no more reads once it has maxBatchRead bytes. That bounds the bytes in flight, so
	// a drive that is merely busy does not look slow.
	maxBatchRead = 1 << 20
	// maxSpans bounds the spans of a batch.
	maxSpans = 32
)

// A span is an aligned range of a data file, and the buffer that receives it.
type span struct {
	file   *dataFile
	offset int64
	buf    []byte
	at     int // the position in buf of the first byte that was asked for
	err    error
}

// newSpan returns the span that holds n bytes at offset off of a file.
func newSpan(file *dataFile, buf []byte, off int64, n int) span {
	at := int(off % Alignment)
	return span{file: file, offset: off - int64(at), buf: buf[:alignUp(at+n)], at: at}
}

// readSpans reads the spans and sets their errors. Either all or none of their files are asynchronous.
func readSpans(spans []*span) {
	open := make([]*span, 0, len(spans))
	for _, s := range spans {
		if s.file.acquire() {
			open = append(open, s)
		} else {
			s.err = fs.ErrClosed
		}
	}
	rest := open
	if len(open) > 1 && open[0].file.async {
		rest = readAtOnce(open)
	}
	for _, s := range rest {
		s.err = s.file.readAt(s.buf, s.offset)
	}
	for _, s := range open {
		s.file.release()
	}
}

// A recordRead reads the prefix of a record and some blocks of its chunk.
type recordRead struct {
	place
	*Read      // must not be used once the read is abandoned
	release    func()
	identity   identity
	start, end int  // of the blocks in the chunk
	prefix     span // includes the blocks if start is 0
	blocks     span
}

func newRecordRead(p place, k *hashedKey, r *Read, start, end int) *recordRead {
	rr := &recordRead{place: p, Read: r, release: r.Release, identity: k.identity, start: start, end: end}
	prefix := prefixSize(k.Size)
	if start == 0 {
		rr.prefix = newSpan(&p.segment.data, r.Buf, p.offset, prefix+end)
		return rr
	}
	rr.prefix = newSpan(&p.segment.data, r.Buf, p.offset, prefix)
	rr.blocks = newSpan(&p.segment.data, r.Buf[spanSize(prefix):], p.offset+int64(prefix+start), end-start)
	return rr
}

// extent describes what the read has put in its buffer.
func (r *recordRead) extent() (Extent, error) {
	if r.prefix.err != nil {
		return Extent{}, r.prefix.err
	}
	if r.blocks.err != nil {
		return Extent{}, r.blocks.err
	}
	prefix := r.Buf[r.prefix.at:][:prefixSize(r.Key.Size)]
	h := decodeHeader(prefix)
	if h.identity != r.identity {
		return Extent{}, errDamaged
	}
	e := Extent{Offset: r.prefix.at + len(prefix), Length: r.end - r.start, Start: r.start, Checksum: h.checksum}
	if r.start > 0 {
		e.Offset = spanSize(len(prefix)) + r.blocks.at
	}
	e.BlockSums = bytes.Clone(prefix[headerSize:])
	return e, nil
}

// A readBatch holds reads of one drive that share a thread. A thread for each read would cost more
// CPU time than the reads themselves.
type readBatch struct {
	drive    *drive
	reads    []*recordRead
	spans    []*span
	bytes    int
	finished chan struct{} // nil unless the batch has started
}

// accepts reports whether r may join the batch, which is not empty.
func (b *readBatch) accepts(r *recordRead) bool {
	async := r.prefix.file.async && b.spans[0].file.async
	return async && r.drive == b.drive && b.bytes < maxBatchRead && len(b.spans)+2 <= maxSpans
}

func (b *readBatch) add(r *recordRead) {
	b.reads = append(b.reads, r)
	b.spans = append(b.spans, &r.prefix)
	if r.start > 0 {
		b.spans = append(b.spans, &r.blocks)
	}
	b.bytes += len(r.prefix.buf) + len(r.blocks.buf)
}

// start starts the batch when the drive has room for it. It gives up at once while a batch is overdue,
// so only the first reads wait for a drive that has hung.
func (b *readBatch) start(ctx context.Context, expired <-chan struct{}) {
	d := b.drive
	if d.monitor.overdue.Load() > 0 {
		d.cache.abandonedReads.Add(uint64(len(b.reads)))
		return
	}
	select {
	case d.readSlots <- struct{}{}:
	case <-ctx.Done():
		return
	case <-expired:
		d.cache.abandonedReads.Add(uint64(len(b.reads)))
		return
	}
	b.finished = make(chan struct{})
	go func() {
		start := time.Now()
		readSpans(b.spans)
		d.monitor.finished(len(b.reads), time.Since(start))
		d.cache.readBytes.Add(uint64(b.bytes))
		<-d.readSlots
		close(b.finished)
	}()
}

// wait sets the outcomes of the batch's reads if it finishes in time.
func (b *readBatch) wait(expired <-chan struct{}) {
	if b.finished == nil {
		b.releaseBuffers()
		return
	}
	select {
	case <-b.finished:
	case <-expired:
	}
	select {
	case <-b.finished: // also if another drive has used up the time
	default:
		b.abandon()
		return
	}
	for _, r := range b.reads {
		var err error
		r.Extent, err = r.extent()
		r.Found = err == nil
		if err != nil {
			r.readFailed(err)
		}
	}
	b.releaseBuffers()
}

// abandon releases the buffers in the background, once the drive is done with them.
func (b *readBatch) abandon() {
	d := b.drive
	d.cache.abandonedReads.Add(uint64(len(b.reads)))
	d.monitor.overdue.Add(1)
	go func() {
		<-b.finished
		d.monitor.overdue.Add(-1)
		b.releaseBuffers()
	}()
}

func (b *readBatch) releaseBuffers() {
	for _, r := range b.reads {
		r.release()
	}
}
