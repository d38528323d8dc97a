package object

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"io/fs"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/storage/layout"
)

// moveBytes is the size of the reads with which a Writer copies bytes that it cannot share. It
// spans several chunks, which are read in parallel.
const moveBytes = 8 << 20

// A Writer streams a value, or a part of one, and commits it in Close. After any error it is aborted,
// and Close returns that error. It is not safe for concurrent use.
type Writer struct {
	put   put
	draft draft
	info  Info
	err   error // set once the Writer is finished

	onWrite func(bytes int) // may be nil
}

// Create returns a Writer for key. The caller must call Close or Abort.
func (ns *Namespace) Create(ctx context.Context, key []byte, opts WriteOptions) (*Writer, error) {
	return ns.create(ctx, put{key: key, WriteOptions: opts})
}

func (ns *Namespace) create(ctx context.Context, p put) (*Writer, error) {
	if err := cmp.Or(p.check(), ns.CheckPut(p.key), checkValueSize(p.ExpectedSize)); err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	p.key = bytes.Clone(p.key)
	w := &Writer{put: p}
	var err error
	w.draft, err = ns.destination.create(ns.beginChange(ctx), &w.put)
	if err != nil {
		return nil, err
	}
	return w, nil
}

// checkValueSize refuses a value that no bucket could take, before hours are spent on sending it.
func checkValueSize(size int64) error {
	if size > layout.MaxWriteBackSize {
		return fmt.Errorf("%w: %d bytes exceed the limit of %d TiB; split the file",
			kvd.ErrValueTooLarge, size, layout.MaxWriteBackSize>>40)
	}
	return nil
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) {
	return w.write(len(p), func() (int, error) { return w.draft.Write(p) })
}

// write calls add, which adds size bytes to the draft, unless the Writer cannot take them.
func (w *Writer) write(size int, add func() (int, error)) (n int, err error) {
	if w.err != nil {
		return 0, w.err
	}
	if err := checkValueSize(w.draft.size() + int64(size)); err != nil {
		return 0, w.abortOn(fmt.Errorf("put: %w", err))
	}
	n, err = add()
	if w.onWrite != nil {
		w.onWrite(n)
	}
	return n, w.abortOn(err)
}

// OnWrite makes each later Write call f with the number of bytes that it has taken.
func (w *Writer) OnWrite(f func(bytes int)) { w.onWrite = f }

// CopyRange appends the n bytes at offset off of the value that r reads. It shares its chunks if it can.
func (w *Writer) CopyRange(r *Reader, off, n int64) error {
	if w.err != nil {
		return w.err
	}
	if off < 0 || n < 0 || n > r.Size()-off {
		return w.abortOn(fmt.Errorf("%w: cannot copy %d bytes at offset %d of a value of %d bytes",
			kvd.ErrInvalid, n, off, r.Size()))
	}
	if shared, err := w.draft.share(r, off, n); shared || err != nil {
		return w.abortOn(err)
	}
	return w.moveRange(r, off, n)
}

// moveRange is like CopyRange, but always reads and writes the bytes.
func (w *Writer) moveRange(r *Reader, off, n int64) error {
	if w.err != nil || n == 0 {
		return w.err
	}
	buf := make([]byte, min(n, moveBytes))
	_, err := io.CopyBuffer(struct{ io.Writer }{w}, io.NewSectionReader(r, off, n), buf)
	return w.abortOn(err)
}

// Rewind empties the Writer and returns a Reader of the bytes that it held, without making them visible.
func (w *Writer) Rewind() (*Reader, error) {
	if w.err != nil {
		return nil, w.err
	}
	r, err := w.draft.rewind()
	return r, w.abortOn(err)
}

// SetModTime sets WriteOptions.ModTime. An invalid time aborts the Writer.
func (w *Writer) SetModTime(t time.Time) {
	w.put.ModTime = t
	_ = w.abortOn(w.put.check()) // Close returns any error
}

// SetGatewayETag stores an entity tag for kvd-s3 with the value or part. Call it after the last write, because
// the tag must describe all of the contents.
func (w *Writer) SetGatewayETag(etag string) { w.put.Attributes.GatewayETag = etag }

// Size returns the length in bytes of the value so far.
func (w *Writer) Size() int64 { return max(w.draft.size(), w.info.Size) }

// ReadFrom implements [io.ReaderFrom]. An error from r aborts the Writer, so that a truncated value
// cannot be committed.
func (w *Writer) ReadFrom(r io.Reader) (int64, error) {
	n, err := io.Copy(struct{ io.Writer }{w}, r)
	return n, w.abortOn(err)
}

// Close commits the value. Later calls return fs.ErrClosed.
func (w *Writer) Close() error {
	if w.err != nil {
		return w.err
	}
	info, err := w.draft.commit()
	if err != nil {
		return w.abortOn(err)
	}
	w.info = info
	w.err = fs.ErrClosed
	return nil
}

// Info returns the size, version, ETag and digest of the value after a successful Close. A part has
// no version.
func (w *Writer) Info() Info { return w.info }

// Abort discards the data and leaves the key unchanged. It does nothing after Close.
func (w *Writer) Abort() { _ = w.abortOn(fs.ErrClosed) }

// abortOn aborts the Writer if err is not nil, and returns err.
func (w *Writer) abortOn(err error) error {
	if err != nil && w.err == nil {
		w.err = err
		w.draft.abort()
	}
	return err
}
