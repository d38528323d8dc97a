package client

import (
	"context"
	"io"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/object"
)

// Writer streams a value of any size in bounded memory. Nothing is visible until Close, which
// replaces the key's value atomically. After any error the Writer is aborted and Close returns that
// error. A Writer is not safe for concurrent use.
type Writer struct{ value *object.Writer }

// Create returns a Writer for key. The caller must call Close or Abort; deferring Abort is always
// safe. Preconditions and the TTL apply at Close, although a conflict may be reported earlier.
//
// ctx covers the whole write. If it has no deadline, the write continues for as long as it makes
// progress.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := writeOptions("put", opts)
	if err != nil {
		return nil, err
	}
	return newWriter(c.objects.Create(ctx, c.fullKey(key), o))
}

func newWriter(value *object.Writer, err error) (*Writer, error) {
	if err != nil {
		return nil, err
	}
	return &Writer{value: value}, nil
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) { return w.value.Write(p) }

// CopyRange appends the n bytes at offset off of the value that r reads. It does not change r's
// position, and r may be closed as soon as CopyRange returns.
//
// If r reads a large value of the Writer's namespace, no bytes move: the new value shares its
// chunks. All chunks that were written along with a shared one are kept, and count against the
// storage quota, for as long as the new value exists. Any other source is read and written.
func (w *Writer) CopyRange(r *Reader, off, n int64) error { return w.value.CopyRange(r.value, off, n) }

// Rewind empties the Writer and returns a Reader of the bytes that it held, without making them
// visible. It lets a caller revise what it has streamed, by passing the ranges to keep to
// [Writer.CopyRange]. The Reader is valid until the Writer is closed or aborted, and its Info has
// only a size. The caller must close it.
//
// The discarded bytes, rounded up to a chunk, count against the storage quota for as long as the
// value exists. A Writer of a part cannot be rewound.
func (w *Writer) Rewind() (*Reader, error) {
	held, err := w.value.Rewind()
	if err != nil {
		return nil, err
	}
	return &Reader{value: held}, nil
}

// SetModTime is like the option [ModTime], for a time that is not known when the Writer is created.
// An invalid time aborts the Writer.
func (w *Writer) SetModTime(t time.Time) { w.value.SetModTime(t) }

// Size returns the length in bytes of the value so far.
func (w *Writer) Size() int64 { return w.value.Size() }

// ReadFrom implements [io.ReaderFrom]. An error from r aborts the Writer, so that a truncated value
// cannot be committed.
func (w *Writer) ReadFrom(r io.Reader) (int64, error) { return w.value.ReadFrom(r) }

// Close commits the value. It returns the same errors as [Client.Put], or [fs.ErrClosed] if the
// Writer was already committed or Abort was called.
func (w *Writer) Close() error { return w.value.Close() }

// Info returns the size, version, ETag and digest of the value after a successful Close. A part has
// no version.
func (w *Writer) Info() Info { return Info(w.value.Info()) }

// Abort discards the data and leaves the key unchanged. It does nothing after Close.
func (w *Writer) Abort() { w.value.Abort() }
