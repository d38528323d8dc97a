package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// moveBytes is the size of the reads with which a Writer copies bytes that it cannot share. It
// spans several chunks, which are read in parallel.
const moveBytes = 8 << 20

// Writer streams a value of any size in bounded memory. Nothing is visible until Close, which
// replaces the key's value atomically. After any error the Writer is aborted and Close returns that
// error. A Writer is not safe for concurrent use.
type Writer struct {
	c   *Client
	ctx context.Context
	key []byte
	opt WriteOption
	// These are set instead of key and opt if the Writer writes a part.
	multipart *upload.Multipart
	part      int

	inline []byte         // buffers the value until it is large enough to need chunks
	upload *upload.Upload // nil until the value is large enough to need chunks
	info   Info
	err    error // set once the Writer is finished
}

// Create returns a Writer for key. The caller must call Close or Abort; deferring Abort is always
// safe. Preconditions and the TTL apply at Close, although a conflict may be reported earlier.
//
// ctx covers the whole write. If it has no deadline, the write continues for as long as it makes
// progress.
func (c *Client) Create(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := mergeWriteOptions(opts)
	if err := cmp.Or(err, c.checkWritable(key)); err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	o.bulk = true
	o.lockLosses = new(c.locks.State().Losses)
	return &Writer{c: c, ctx: ctx, key: bytes.Clone(key), opt: o}, nil
}

// CheckKey returns the error with which a put of key would fail because of the key itself, such as
// [ErrKeyTooLong] or [ErrInvalidKey], or because the namespace is read-only. It sends no request.
func (c *Client) CheckKey(key []byte) error { return c.checkWritable(key) }

// checkWritable fails early for a put that a node would reject.
func (c *Client) checkWritable(key []byte) error {
	return cmp.Or(c.checkDeletable(key), c.cluster.CheckNewName(key))
}

// checkDeletable fails early for a delete that a node would reject.
func (c *Client) checkDeletable(key []byte) error {
	if c.revision != "" {
		return fmt.Errorf("%w: revision %s is read-only; write to the namespace without naming a revision", ErrInvalid, c.revision)
	}
	if !c.Writable() {
		return fmt.Errorf("%w: namespace %s is a read-only cache of origin %s; change the object in the origin and run "+
			"kvctl refresh, or create a namespace with --writable", ErrInvalid, c.cfg.Namespace, c.Origin())
	}
	return c.cluster.CheckKey(key)
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) {
	if w.err != nil {
		return 0, w.err
	}
	if w.upload == nil && len(w.inline)+len(p) <= w.c.inlineLimit() {
		w.inline = append(w.inline, p...)
		return len(p), nil
	}
	if err := w.prepare(int64(len(p))); err != nil {
		return 0, w.abortOn(err)
	}
	n, err = w.upload.Write(p)
	return n, w.abortOn(err)
}

// CopyRange appends the n bytes at offset off of the value that r reads. It does not change r's
// position, and r may be closed as soon as CopyRange returns.
//
// If r reads a large value of the Writer's namespace, no bytes move: the new value shares its
// chunks. All chunks that were written along with a shared one are kept, and count against the
// storage quota, for as long as the new value exists. Any other source is read and written.
func (w *Writer) CopyRange(r *Reader, off, n int64) error {
	if w.err != nil {
		return w.err
	}
	if off < 0 || n < 0 || n > r.Size()-off {
		return w.abortOn(fmt.Errorf("%w: cannot copy %d bytes at offset %d of a value of %d bytes", ErrInvalid, n, off, r.Size()))
	}
	m := r.manifest()
	if m == nil || n == 0 || r.space != w.c.space() {
		return w.moveRange(r, off, n)
	}
	if err := w.prepare(n); err != nil {
		return w.abortOn(err)
	}
	return w.abortOn(w.upload.Share(*m, off, n))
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

// Rewind empties the Writer and returns a Reader of the bytes that it held, without making them
// visible. It lets a caller revise what it has streamed, by passing the ranges to keep to
// [Writer.CopyRange]. The Reader is valid until the Writer is closed or aborted, and its Info has
// only a size. The caller must close it.
//
// The discarded bytes, rounded up to a chunk, count against the storage quota for as long as the
// value exists. A Writer of a part cannot be rewound.
func (w *Writer) Rewind() (*Reader, error) {
	if w.err != nil {
		return nil, w.err
	}
	if w.multipart != nil {
		return nil, w.abortOn(fmt.Errorf("%w: cannot rewind a part; write it again", ErrInvalid))
	}
	o := object.Object{Key: w.key}
	o.Data = w.inline
	w.inline = nil
	if w.upload != nil && w.upload.Size() > 0 {
		m, err := w.upload.Rewind()
		if err != nil {
			return nil, w.abortOn(err)
		}
		o.Manifest = &m
	}
	return w.c.newReader(w.ctx, o, Info{Size: o.Size()}), nil
}

// SetModTime is like the option [ModTime], for a time that is not known when the Writer is created.
// An invalid time aborts the Writer.
func (w *Writer) SetModTime(t time.Time) {
	w.opt.modTime = t
	_ = w.abortOn(w.opt.checkAttributes()) // Close returns any error
}

// space identifies a namespace among all clusters.
type space struct {
	cluster   string
	namespace uint32
}

func (c *Client) space() space { return space{c.cluster.ID(), c.cluster.Namespace().ID} }

// Size returns the length in bytes of the value so far.
func (w *Writer) Size() int64 {
	if w.upload != nil {
		return w.upload.Size()
	}
	return max(int64(len(w.inline)), w.info.Size)
}

// prepare makes the Writer ready to add n bytes to its upload. If there is no upload yet, it starts
// one and moves the buffered bytes into it.
func (w *Writer) prepare(n int64) (err error) {
	if w.multipart != nil && n > MaxPartSize-w.upload.Size() {
		return fmt.Errorf("put part %d: %w", w.part, ErrPartTooLarge)
	}
	if w.upload != nil {
		return nil
	}
	precondition, err := w.c.precondition(w.ctx, w.key, w.opt)
	if err != nil {
		return fmt.Errorf("put: %w", err)
	}
	key := w.c.cluster.StoredKey(w.key)
	w.upload, err = upload.Begin(w.ctx, w.c.uploads(), &kvdv1.BeginUploadRequest{
		NamespaceId: w.c.cluster.Namespace().ID, Key: key, Precondition: precondition,
	}, w.c.inlineLimit())
	if conflict := (*upload.ConflictError)(nil); errors.As(err, &conflict) {
		return fmt.Errorf("put: %w", &ConflictError{Current: conflict.Version})
	}
	if err == nil {
		_, err = w.upload.Write(w.inline)
		w.inline = nil
	}
	return err
}

func (c *Client) uploads() upload.Cluster {
	return upload.Leaders{Cluster: c.cluster, Window: c.bulk, Shared: c.uploadSlots}
}

// ReadFrom implements [io.ReaderFrom]. An error from r aborts the Writer, so that a truncated value
// cannot be committed.
func (w *Writer) ReadFrom(r io.Reader) (int64, error) {
	n, err := io.Copy(struct{ io.Writer }{w}, r)
	return n, w.abortOn(err)
}

// Close commits the value. It returns the same errors as [Client.Put], or [fs.ErrClosed] if the
// Writer was already committed or Abort was called.
func (w *Writer) Close() error {
	if w.err != nil {
		return w.err
	}
	info, err := w.commit()
	if err != nil {
		return w.abortOn(err)
	}
	if w.upload != nil {
		w.upload.Close()
	}
	w.info = info
	w.info.Dirty = w.c.WritesBack()
	w.inline = nil
	w.err = fs.ErrClosed
	return nil
}

func (w *Writer) commit() (info Info, err error) {
	if w.upload == nil {
		digest := layout.Digest(w.inline)
		info = Info{Size: int64(len(w.inline)), Digest: digest, ETag: layout.ETag(digest)}
		info.Version, err = w.c.put(w.ctx, w.key, w.inline, false, w.opt)
		return info, err
	}
	m, err := w.upload.Finish()
	if err != nil {
		return Info{}, err
	}
	info = Info{Size: m.Size, Digest: m.Digest, ETag: m.ETag()}
	if w.multipart != nil {
		return info, w.multipart.CommitPart(w.ctx, w.part, m)
	}
	info.Version, err = w.c.put(w.ctx, w.key, m.Encode(), true, w.opt)
	return info, err
}

// Info returns the size, version, ETag and digest of the value after a successful Close. A part has
// no version.
func (w *Writer) Info() Info { return w.info }

// Abort discards the data and leaves the key unchanged. It does nothing after Close.
func (w *Writer) Abort() { _ = w.abortOn(fs.ErrClosed) }

// abortOn aborts the Writer if err is not nil, and returns err.
func (w *Writer) abortOn(err error) error {
	if err != nil && w.err == nil {
		w.err, w.inline = err, nil
		if w.upload != nil {
			w.upload.Abort()
		}
	}
	return err
}
