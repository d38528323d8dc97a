package object

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// moveBytes is the size of the reads with which a Writer copies bytes that it cannot share. It
// spans several chunks, which are read in parallel.
const moveBytes = 8 << 20

// A Writer streams a value, or a part of one, and commits it in Close. After any error it is aborted,
// and Close returns that error. It is not safe for concurrent use.
//
// It decides only whether the value is inline and what to commit. Where and how chunks are stored is up
// to package upload.
type Writer struct {
	ns  *Namespace
	ctx context.Context
	put put
	// These are set instead of put if the Writer writes a part.
	multipart *upload.Multipart
	part      int

	// The value shares its first baseBytes with the one that it replaces, which has baseETag.
	baseBytes int64
	baseETag  string

	inline []byte         // buffers the value until it is large enough to need chunks
	upload *upload.Upload // nil until the value is large enough to need chunks
	direct *origin.Stream // takes the place of inline and upload in a direct namespace
	info   Info
	err    error // set once the Writer is finished
}

// Create returns a Writer for key. The caller must call Close or Abort.
func (ns *Namespace) Create(ctx context.Context, key []byte, opts WriteOptions) (*Writer, error) {
	return ns.create(ctx, put{key: key, WriteOptions: opts})
}

func (ns *Namespace) create(ctx context.Context, p put) (*Writer, error) {
	if err := cmp.Or(p.check(), ns.CheckPut(p.key)); err != nil {
		return nil, fmt.Errorf("put: %w", err)
	}
	p.key = bytes.Clone(p.key)
	if ns.direct != nil {
		stream, err := ns.direct.create(ctx, &p)
		if err != nil {
			return nil, err
		}
		return &Writer{ns: ns, ctx: ctx, put: p, direct: stream}, nil
	}
	p.bulk = true
	p.lockLosses = new(ns.layers.Locks.State().Losses)
	return &Writer{ns: ns, ctx: ctx, put: p}, nil
}

// Write implements [io.Writer].
func (w *Writer) Write(p []byte) (n int, err error) {
	if w.err != nil {
		return 0, w.err
	}
	if w.direct != nil {
		n, err = w.direct.Write(p)
		return n, w.abortOn(fromOrigin(err))
	}
	if w.upload == nil && len(w.inline)+len(p) <= w.ns.inlineLimit() {
		if len(p) > cap(w.inline)-len(w.inline) { // append alone would allocate five times the final size
			w.inline = slices.Grow(w.inline, max(len(p), len(w.inline)))
		}
		w.inline = append(w.inline, p...)
		return len(p), nil
	}
	if err := w.prepare(int64(len(p))); err != nil {
		return 0, w.abortOn(err)
	}
	n, err = w.upload.Write(p)
	return n, w.abortOn(err)
}

// CopyRange appends the n bytes at offset off of the value that r reads. It shares its chunks if it can.
func (w *Writer) CopyRange(r *Reader, off, n int64) error {
	if w.err != nil {
		return w.err
	}
	if off < 0 || n < 0 || n > r.Size()-off {
		return w.abortOn(fmt.Errorf("%w: cannot copy %d bytes at offset %d of a value of %d bytes",
			conn.ErrInvalid, n, off, r.Size()))
	}
	if w.direct != nil && r.contents != nil {
		return w.abortOn(fromOrigin(w.direct.CopyRange(r.contents, off, n)))
	}
	m := r.manifest()
	if m == nil || n == 0 || w.direct != nil || r.ns.space() != w.ns.space() {
		return w.moveRange(r, off, n)
	}
	if err := w.prepare(n); err != nil {
		return w.abortOn(err)
	}
	if w.Size() == 0 && off == 0 && w.put.IfVersion != 0 && bytes.Equal(r.object.Key, w.put.key) {
		w.baseBytes = n
		w.baseETag = r.info.ETag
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

// Rewind empties the Writer and returns a Reader of the bytes that it held, without making them visible.
func (w *Writer) Rewind() (*Reader, error) {
	if w.err != nil {
		return nil, w.err
	}
	if w.multipart != nil {
		return nil, w.abortOn(fmt.Errorf("%w: cannot rewind a part; write it again", conn.ErrInvalid))
	}
	o := Object{Key: w.put.key}
	if w.direct != nil {
		info := Info{Size: w.Size()}
		held, err := w.direct.Rewind()
		if err != nil {
			return nil, w.abortOn(fromOrigin(err))
		}
		r := w.ns.newReader(w.ctx, o, info)
		r.contents = held
		return r, nil
	}
	w.baseBytes = 0
	o.Data = w.inline
	w.inline = nil
	if w.upload != nil && w.upload.Size() > 0 {
		m, err := w.upload.Rewind()
		if err != nil {
			return nil, w.abortOn(err)
		}
		o.Manifest = &m
	}
	return w.ns.newReader(w.ctx, o, Info{Size: o.Size()}), nil
}

// SetModTime sets WriteOptions.ModTime. An invalid time aborts the Writer.
func (w *Writer) SetModTime(t time.Time) {
	w.put.ModTime = t
	_ = w.abortOn(w.put.check()) // Close returns any error
}

// Size returns the length in bytes of the value so far.
func (w *Writer) Size() int64 {
	if w.direct != nil {
		return w.direct.Size()
	}
	if w.upload != nil {
		return w.upload.Size()
	}
	return max(int64(len(w.inline)), w.info.Size)
}

// prepare makes the Writer ready to add n bytes to its upload. If there is no upload yet, it starts
// one and moves the buffered bytes into it.
func (w *Writer) prepare(n int64) error {
	if w.multipart != nil && n > layout.MaxPartSize-w.upload.Size() {
		return fmt.Errorf("put part %d: %w", w.part, upload.ErrPartTooLarge)
	}
	if w.upload != nil {
		return nil
	}
	condition, err := w.ns.putCondition(w.ctx, &w.put)
	if err != nil {
		return fmt.Errorf("put: %w", err)
	}
	w.upload, err = w.ns.layers.Uploads.Begin(w.ctx, w.ns.layers.Cluster.Namespace().StoredKey(w.put.key), condition)
	if errors.Is(err, write.ErrConflict) {
		return fmt.Errorf("put: %w", err)
	}
	if err != nil {
		return err
	}
	_, err = w.upload.Write(w.inline)
	w.inline = nil
	return err
}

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
	info, err := w.commit()
	if err != nil {
		return w.abortOn(err)
	}
	if w.upload != nil {
		w.upload.Close()
	}
	w.info = info
	w.info.Dirty = w.ns.hasQueue()
	w.inline = nil
	w.err = fs.ErrClosed
	return nil
}

func (w *Writer) commit() (info Info, err error) {
	if w.direct != nil {
		return w.ns.direct.commit(&w.put, w.direct)
	}
	if w.upload == nil {
		digest := layout.Digest(w.inline)
		info = Info{Size: int64(len(w.inline)), Digest: digest, ETag: layout.ETag(digest)}
		info.Version, err = w.ns.commit(w.ctx, &w.put, w.inline, nil)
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
	info.Version, err = w.ns.commit(w.ctx, &w.put, nil, &m)
	if w.baseBytes > 0 && errors.Is(err, conn.ErrValueLost) && !errors.Is(err, conn.ErrOutcomeUnknown) {
		return w.commitUnshared(m)
	}
	return info, err
}

// commitUnshared writes the value m again in full, because the cluster lacks chunks that it shares with
// the key's current value. Those bytes can still be read if the origin has them.
func (w *Writer) commitUnshared(m layout.Manifest) (Info, error) {
	full := &Writer{ns: w.ns, ctx: w.ctx, put: w.put}
	defer full.Abort()
	if err := full.prepare(m.Size); err != nil {
		return Info{}, err
	}
	base, err := w.ns.Open(w.ctx, w.put.key, read.Linearizable)
	if err != nil {
		return Info{}, err
	}
	defer base.Close()
	if base.info.ETag != w.baseETag {
		return Info{}, &write.ConflictError{Current: base.info.Version}
	}
	uncommitted := Object{Key: w.put.key}
	uncommitted.Manifest = &m
	written := w.ns.newReader(w.ctx, uncommitted, Info{Size: m.Size})
	defer written.Close()
	// Close returns the errors of both calls.
	_ = full.moveRange(base, 0, w.baseBytes)
	_ = full.moveRange(written, w.baseBytes, m.Size-w.baseBytes)
	err = full.Close()
	return full.info, err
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
		w.inline = nil
		if w.upload != nil {
			w.upload.Abort()
		}
		if w.direct != nil {
			w.direct.Abort()
		}
	}
	return err
}
