package origin

import (
	"context"
	"hash/crc32"
	"io"
	"sync"
)

const (
	// maxBufferedPart is the size of the largest part that PutPartFrom holds in memory. The parts of the
	// largest objects exceed the whole memory of a small node.
	maxBufferedPart = 32 << 20
	// streamBytes is how much of a larger part is in memory at a time.
	streamBytes = 8 << 20
)

// A Payload lends a caller's bytes to a driver for one attempt. An HTTP transport or an abandoned
// file system call may go on reading after the attempt, when the caller has reused its buffers. Such
// reads fail, so they cannot send wrong bytes.
type Payload struct {
	ctx      context.Context // of the attempt
	size     int64
	load     Loader // nil if all bytes are in memory
	progress func()
	crc      func(context.Context) (uint32, error) // see PartSource.CRC32
	reserved bool                                  // memory is reserved for all bytes

	mu      sync.Mutex
	loaded  loadedRange
	loadErr error
	revoked bool
}

// A Loader returns the n bytes at an offset as consecutive segments, which stay valid until free is
// called. It must return the same bytes each time, and must return soon after ctx is done.
type Loader func(ctx context.Context, off, n int64) (segments [][]byte, free func(), err error)

// A PartSource provides the bytes of a part.
type PartSource struct {
	Size int64
	Load Loader
	// CRC32, if not nil, returns the CRC-32 (IEEE) of the bytes without loading most of them. Load may
	// then return fewer bytes than it is asked for, but at least one.
	CRC32 func(context.Context) (uint32, error)
}

func (s PartSource) fitsInMemory() bool { return s.Size <= maxBufferedPart }

func (s PartSource) payload(ctx context.Context) *Payload {
	p := newStreamedPayload(ctx, s.Size, s.Load)
	p.crc = s.CRC32
	p.reserved = s.fitsInMemory()
	return p
}

// A Content makes the Payload for each attempt at a request.
type Content func(context.Context) *Payload

func InMemory(segments ...[]byte) Content {
	return func(ctx context.Context) *Payload { return newPayload(ctx, segments...) }
}

func LoadedBy(size int64, load Loader) Content {
	return func(ctx context.Context) *Payload { return newStreamedPayload(ctx, size, load) }
}

// A loadFailure is the error of a Loader.
type loadFailure struct{ error }

func (f loadFailure) Unwrap() error { return f.error }

// lend calls send with the Payload of one attempt, and returns the store's receipt.
func (c Content) lend(ctx context.Context, send func(context.Context, *Payload) (string, error)) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	payload := c(ctx)
	defer payload.revoke()
	receipt, err := send(ctx, payload)
	cancel() // a transport that is still reading may be waiting for the Loader
	if loadErr := payload.loadError(); loadErr != nil {
		return "", loadFailure{loadErr} // the driver takes a body that fails for a fault of the store
	}
	return receipt, err
}

// A loadedRange is the range of a Payload that is in memory.
type loadedRange struct {
	offset   int64
	segments [][]byte
	frees    []func()
}

// from returns the bytes from an offset in the Payload to the end of their segment, or nil if the range
// does not contain that offset.
func (r *loadedRange) from(off int64) []byte {
	off -= r.offset
	if off < 0 {
		return nil
	}
	for _, s := range r.segments {
		if off < int64(len(s)) {
			return s[off:]
		}
		off -= int64(len(s))
	}
	return nil
}

func (r *loadedRange) release() {
	for _, free := range r.frees {
		free()
	}
	*r = loadedRange{}
}

func newPayload(ctx context.Context, segments ...[]byte) *Payload {
	var size int64
	for _, s := range segments {
		size += int64(len(s))
	}
	p := newStreamedPayload(ctx, size, nil)
	p.loaded.segments = segments
	return p
}

// newStreamedPayload returns a Payload that keeps at most streamBytes in memory. load may return fewer
// bytes than it is asked for, but at least one.
func newStreamedPayload(ctx context.Context, size int64, load Loader) *Payload {
	w := watchdogOf(ctx)
	w.transferred = size
	return &Payload{ctx: ctx, size: size, load: load, progress: w.progress}
}

func (p *Payload) revoke() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.revoked = true
	p.loaded.release()
}

// loadError returns the error with which the Loader has failed during the attempt, or nil.
func (p *Payload) loadError() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.loadErr
}

// fromLocked returns at least one of the bytes from an offset on. They are valid until the next call. If
// keep is set, the loaded bytes stay in memory, and off must not be before them or beyond their end.
func (p *Payload) fromLocked(off int64, keep bool) ([]byte, error) {
	if data := p.loaded.from(off); data != nil {
		return data, nil
	}
	if !keep {
		p.loaded.release()
		p.loaded.offset = off
	}
	segments, free, err := p.load(p.ctx, off, min(streamBytes, p.size-off))
	p.endLoadLocked(err)
	if err != nil {
		return nil, err
	}
	p.loaded.segments = append(p.loaded.segments, segments...)
	if free != nil {
		p.loaded.frees = append(p.loaded.frees, free)
	}
	return p.loaded.from(off), nil
}

// endLoadLocked records the outcome of a call to the source of the bytes.
func (p *Payload) endLoadLocked(err error) {
	if err == nil {
		p.progress()
	} else if p.ctx.Err() == nil {
		p.loadErr = err
	}
}

// Size returns the number of bytes.
func (p *Payload) Size() int64 { return p.size }

// Checksum returns the CRC-32 of the bytes. Call it only on the attempt's goroutine.
func (p *Payload) Checksum(table *crc32.Table) (sum uint32, _ error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.crc != nil && table == crc32.IEEETable {
		crc, err := p.crc(p.ctx)
		p.endLoadLocked(err)
		return crc, err
	}
	for off := int64(0); off < p.size; {
		// The bytes are kept if possible, so that sending them does not load them again.
		data, err := p.fromLocked(off, p.reserved && off > 0)
		if err != nil {
			return 0, err
		}
		sum = crc32.Update(sum, table, data)
		off += int64(len(data))
	}
	return sum, nil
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
	if err := Expired(p.ctx); err != nil {
		return 0, err
	}
	p.progress()
	n := 0
	for n < len(b) {
		if off >= p.size {
			return n, io.EOF
		}
		data, err := p.fromLocked(off, false)
		if err != nil {
			return n, err
		}
		copied := copy(b[n:], data)
		n += copied
		off += int64(copied)
	}
	return n, nil
}
