package origin

import (
	"context"
	"hash/crc32"
	"io"
	"sync"
)

// A Payload lends a caller's bytes to a driver for one attempt. An HTTP transport or an abandoned
// file system call may go on reading after the attempt, when the caller has reused its buffers. Such
// reads fail, so they cannot send wrong bytes.
type Payload struct {
	ctx      context.Context // of the attempt
	segments [][]byte
	progress func()

	mu      sync.Mutex
	revoked bool
}

func newPayload(ctx context.Context, segments ...[]byte) *Payload {
	w := watchdogOf(ctx)
	p := &Payload{ctx: ctx, segments: segments, progress: w.progress}
	w.transferred = p.Size()
	return p
}

func (p *Payload) revoke() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.revoked = true
}

// Size returns the number of bytes.
func (p *Payload) Size() (size int64) {
	for _, s := range p.segments {
		size += int64(len(s))
	}
	return size
}

// Checksum returns the CRC-32 of the bytes. Call it only on the attempt's goroutine.
func (p *Payload) Checksum(table *crc32.Table) (sum uint32) {
	for _, s := range p.segments {
		sum = crc32.Update(sum, table, s)
	}
	return sum
}

// Open returns a reader of the bytes. Reading counts as progress of the attempt.
func (p *Payload) Open() *io.SectionReader { return io.NewSectionReader(p, 0, p.Size()) }

// ReadAt implements io.ReaderAt.
func (p *Payload) ReadAt(b []byte, off int64) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.revoked {
		return 0, context.Canceled
	}
	if err := expired(p.ctx); err != nil {
		return 0, err
	}
	p.progress()
	n := 0
	for _, s := range p.segments {
		skipped := min(off, int64(len(s)))
		off -= skipped
		n += copy(b[n:], s[skipped:])
		if n == len(b) {
			return n, nil
		}
	}
	return n, io.EOF
}
