package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/storage/layout"
)

// Reader reads one version of a value in bounded memory. If the key is overwritten or deleted, that
// version remains readable for a grace period, after which reads fail with [ErrChanged].
//
// ReadAt may be called concurrently with any method. The other methods share a position and must
// not be called concurrently with each other.
type Reader struct {
	c      *Client
	ctx    context.Context
	cancel context.CancelCauseFunc
	info   Info
	inline []byte
	large  *chunked // nil if the value is not stored as chunks

	pos   int64
	ahead []*chunkFetch // consecutive chunks for sequential reads
	depth int           // number of chunks to prefetch; grows while reads are sequential

	// recent is the chunk that served the last small ReadAt. Chunks are validated as a whole, so
	// without this cache every small read would transfer an entire chunk.
	recent struct {
		sync.Mutex
		chunk
		span layout.Span
	}
}

// chunkFetch is a chunk that is being read in the background.
type chunkFetch struct {
	start int64 // offset of span within the value
	span  layout.Span
	done  chan struct{} // closed when chunk and err are set
	chunk
	err error
}

func (f *chunkFetch) end() int64 { return f.start + int64(f.span.Length) }

// Open returns a Reader for the key's current value. The caller must close it. ctx covers all
// reads; if it has no deadline, Config.CallTimeout applies to each chunk.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	v, large, err := c.lookup(ctx, bytes.Clone(key), opts)
	if err != nil {
		return nil, err
	}
	r := &Reader{c: c, info: describe(v, large), inline: v.Data, large: large}
	r.ctx, r.cancel = context.WithCancelCause(ctx)
	return r, nil
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return r.info }

// Size returns the length of the value in bytes.
func (r *Reader) Size() int64 { return r.info.Size }

// check returns an error unless a byte can be read at the given offset.
func (r *Reader) check(off int64) error {
	switch {
	case errors.Is(context.Cause(r.ctx), fs.ErrClosed):
		return fs.ErrClosed
	case off < 0:
		return fmt.Errorf("%w: negative offset %d", ErrInvalid, off)
	case off >= r.info.Size:
		return io.EOF
	}
	return nil
}

// ReadAt implements [io.ReaderAt]. It reads the chunks of the range in parallel.
func (r *Reader) ReadAt(p []byte, off int64) (n int, err error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := r.check(off); err != nil {
		return 0, err
	}
	n = int(min(int64(len(p)), r.info.Size-off))
	if r.large == nil {
		copy(p, r.inline[off:])
	} else if span := r.large.m.SpanAt(off); n <= span.Length {
		err = r.readWithinChunk(p[:n], span)
	} else {
		err = r.c.readRange(r.ctx, r.large, p[:n], off)
	}
	switch {
	case err != nil:
		return 0, err
	case n < len(p):
		return n, io.EOF
	}
	return n, nil
}

func (r *Reader) readWithinChunk(p []byte, span layout.Span) error {
	r.recent.Lock()
	defer r.recent.Unlock()
	if r.recent.data == nil || r.recent.span.ID != span.ID || r.recent.span.Index != span.Index {
		r.recent.Unlock()
		ch, err := r.c.readChunk(r.ctx, r.large, span)
		r.recent.Lock()
		if err != nil {
			return err
		}
		r.recent.release()
		r.recent.chunk, r.recent.span = ch, span
	}
	copy(p, r.recent.data[span.Offset:])
	return nil
}

// Read implements [io.Reader]. Sequential reads prefetch the following chunks.
func (r *Reader) Read(p []byte) (int, error) {
	data, err := r.peek()
	n := copy(p, data)
	r.pos += int64(n)
	return n, err
}

// WriteTo implements [io.WriterTo]. It passes chunks to w without copying them.
func (r *Reader) WriteTo(w io.Writer) (int64, error) {
	for start := r.pos; ; {
		data, err := r.peek()
		if errors.Is(err, io.EOF) {
			return r.pos - start, nil
		}
		if err == nil {
			var n int
			if n, err = w.Write(data); err == nil && n < len(data) {
				err = io.ErrShortWrite
			}
			r.pos += int64(n)
		}
		if err != nil {
			return r.pos - start, err
		}
	}
}

// peek returns the bytes from the current read position to the end of the chunk that contains it.
// They are valid until the next call.
func (r *Reader) peek() ([]byte, error) {
	if err := r.check(r.pos); err != nil {
		return nil, err
	}
	if r.large == nil {
		return r.inline[r.pos:], nil
	}
	switch {
	case len(r.ahead) > 0 && r.ahead[0].start <= r.pos && r.pos < r.ahead[0].end():
	case len(r.ahead) > 0 && r.ahead[0].end() == r.pos:
		r.discard(1)
		r.depth = min(2*r.depth, readWindow)
	default:
		r.discard(len(r.ahead))
		r.depth = 1
	}
	next := r.pos
	if len(r.ahead) > 0 {
		next = r.ahead[len(r.ahead)-1].end()
	}
	for len(r.ahead) < r.depth && next < r.info.Size {
		f := &chunkFetch{start: next, span: r.large.m.SpanAt(next), done: make(chan struct{})}
		next = f.end()
		r.ahead = append(r.ahead, f)
		go func() {
			defer close(f.done)
			f.chunk, f.err = r.c.readChunk(r.ctx, r.large, f.span)
		}()
	}
	f := r.ahead[0]
	if <-f.done; f.err != nil {
		r.discard(len(r.ahead)) // the next read tries again
		return nil, f.err
	}
	return f.data[f.span.Offset:][r.pos-f.start : f.span.Length], nil
}

// discard releases the first n prefetched chunks.
func (r *Reader) discard(n int) {
	for _, f := range r.ahead[:n] {
		<-f.done
		f.release()
	}
	r.ahead = slices.Delete(r.ahead, 0, n)
}

// Seek implements [io.Seeker]. Seeking past the end is allowed; reads then return [io.EOF].
func (r *Reader) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekStart:
	case io.SeekCurrent:
		offset += r.pos
	case io.SeekEnd:
		offset += r.info.Size
	default:
		return 0, fmt.Errorf("seek: %w: unknown whence value %d", ErrInvalid, whence)
	}
	if err := r.check(offset); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	r.pos = offset
	return offset, nil
}

// Close stops prefetching and releases the Reader's memory. It always returns nil.
func (r *Reader) Close() error {
	r.cancel(fs.ErrClosed)
	r.discard(len(r.ahead))
	r.recent.Lock()
	defer r.recent.Unlock()
	r.recent.release()
	r.recent.chunk = chunk{}
	return nil
}
