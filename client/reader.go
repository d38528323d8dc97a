package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// Reader reads one version of a value in bounded memory. That version remains readable until Close
// even if the key is overwritten or deleted. Reads fail with [ErrChanged] only if the Client could
// not reach the key's shard for about half of the cluster's grace period, or if a read-only token
// has too many replaced values open.
//
// A read transfers only the 32 KiB blocks that it overlaps. While consecutive reads are sequential,
// the Reader also reads ahead, by a distance that grows with the number of bytes read. The memory
// for that comes from Config.ReadAheadBytes and is returned when the Reader is idle, so an open
// Reader costs almost nothing.
//
// ReadAt and ReadAtContext may be called concurrently with any method. The other methods share a
// position and must not be called concurrently with each other.
type Reader struct {
	space   space
	objects *object.Namespace
	// open returns a Reader of another form of the same value, which ends with this one.
	open   func(object.Object) *Reader
	ctx    context.Context
	cancel context.CancelCauseFunc
	info   Info
	pos    int64

	object object.Object
	stream *chunk.Stream // nil if the value is not stored as chunks
	// moved continues for a Reader of a copy that the origin has made since it was opened.
	moved atomic.Pointer[Reader]
}

// Open returns a Reader for the key's current value. The caller must close it. ctx covers all
// reads; if it has no deadline, Config.CallTimeout applies to each chunk.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	o, err := c.lookup(ctx, bytes.Clone(key), opts)
	if err != nil {
		return nil, err
	}
	info, err := c.describe(ctx, &o, c.readOptions(opts).Consistency)
	if err != nil {
		return nil, err
	}
	r := c.newReader(ctx, o, info)
	if m := r.manifest(); m != nil {
		ns := c.cluster.Namespace()
		upload.Hold(r.ctx, c.uploads(), &kvdv1.UploadRequest{NamespaceId: ns.ID, Key: c.cluster.StoredKey(o.Key), Id: m.ID[:]}, ns.ChunkGrace)
	}
	return r, nil
}

func (c *Client) newReader(ctx context.Context, o object.Object, info Info) *Reader {
	r := &Reader{space: c.space(), objects: c.objects, object: o, info: info}
	r.ctx, r.cancel = context.WithCancelCause(ctx)
	r.open = func(o object.Object) *Reader { return c.newReader(r.ctx, o, info) }
	if o.Manifest != nil {
		r.stream = chunk.NewStream(r.ctx, c.chunks, c.readAhead, o.Key, o.Manifest)
	}
	return r
}

// manifest returns the manifest of a replicated large value, and nil for any other value.
func (r *Reader) manifest() *layout.Manifest {
	if r.object.Manifest == nil || r.object.Manifest.Cached() {
		return nil
	}
	return r.object.Manifest
}

// follow reports whether a read that has failed with err can continue with r.moved. The object that a
// copy borrows may be deleted as soon as the origin has made the copy.
func (r *Reader) follow(ctx context.Context, err error) bool {
	if !errors.Is(err, ErrChanged) || r.object.Manifest.OriginKey == "" {
		return false
	}
	o, err := r.objects.Lookup(ctx, r.object.Key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if err != nil || o.Version != r.object.Version || o.SameBytes(&r.object) {
		return false
	}
	if moved := r.open(o); !r.moved.CompareAndSwap(nil, moved) {
		_ = moved.Close()
	}
	return true
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return r.info }

// Stat is like Info, but includes the attributes of an origin object; see [WithAttributes]. Reading the
// start of the object first saves a request to the origin.
func (r *Reader) Stat(ctx context.Context) (Info, error) {
	return withOriginAttributes(ctx, r.objects, &r.object, r.info)
}

// StatForWrite is like Stat, for a caller that passes the attributes on with [AttributesOf]. It prefers the
// origin's word to the cache's, and fails instead of leaving them unknown.
func (r *Reader) StatForWrite(ctx context.Context) (Info, error) {
	if !r.object.LacksAttributes() {
		return r.info, nil
	}
	info, _, err := r.askOrigin(ctx)
	return info, err
}

// askOrigin describes a value that is read from the origin, and reports whether that still has it.
func (r *Reader) askOrigin(ctx context.Context) (info Info, current bool, err error) {
	encoded, current, err := r.objects.OriginAttributes(ctx, &r.object, true)
	if err != nil {
		return Info{}, false, err
	}
	info = r.info
	if r.object.LacksAttributes() {
		info.setAttributes(encoded)
	}
	return info, current, nil
}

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
func (r *Reader) ReadAt(p []byte, off int64) (int, error) { return r.readAt(r.ctx, p, off) }

// ReadAtContext is like ReadAt, but also fails when ctx is done. The Reader remains usable. It lets
// a server keep a Reader open across requests that have their own deadlines.
func (r *Reader) ReadAtContext(ctx context.Context, p []byte, off int64) (int, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(r.ctx, cancel)
	defer stop()
	return r.readAt(ctx, p, off)
}

func (r *Reader) readAt(ctx context.Context, p []byte, off int64) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := r.check(off); err != nil {
		return 0, err
	}
	if moved := r.moved.Load(); moved != nil {
		return moved.readAt(ctx, p, off)
	}
	size := int(min(int64(len(p)), r.info.Size-off))
	if r.stream == nil {
		copy(p, r.object.Data[off:])
	} else if n, err := r.stream.ReadAt(ctx, p[:size], off); err != nil {
		if r.follow(ctx, err) {
			return r.readAt(ctx, p, off)
		}
		r.objects.NoteReadError(ctx, &r.object, err)
		return n, err
	}
	if size < len(p) {
		return size, io.EOF
	}
	return size, nil
}

// HasPrefix reports whether r's value starts with all of prefix's, as it does if it was only appended
// to since prefix was opened. It compares the bytes, except for those that both values share as chunks.
func (r *Reader) HasPrefix(ctx context.Context, prefix *Reader) (bool, error) {
	size := prefix.Size()
	if size > r.Size() {
		return false, nil
	}
	// Unrelated values nearly always differ at once, so the first read is small.
	step := int64(4 << 10)
	var ours, theirs []byte
	for off := int64(0); off < size; {
		if n := r.sharedAt(prefix, off); n > 0 {
			off += n
			continue
		}
		n := int(min(step, size-off))
		ours = slices.Grow(ours[:0], n)[:n]
		theirs = slices.Grow(theirs[:0], n)[:n]
		if _, err := r.ReadAtContext(ctx, ours, off); err != nil {
			return false, err
		}
		if _, err := prefix.ReadAtContext(ctx, theirs, off); err != nil {
			return false, err
		}
		if !bytes.Equal(ours, theirs) {
			return false, nil
		}
		off += int64(n)
		step = layout.ChunkSize
	}
	return true, nil
}

// sharedAt returns a number of bytes at off for which both values refer to the same part of a chunk.
func (r *Reader) sharedAt(other *Reader, off int64) int64 {
	if r.manifest() == nil || other.manifest() == nil || r.space != other.space {
		return 0
	}
	a := r.manifest().SpanAt(off)
	b := other.manifest().SpanAt(off)
	if a.ID != b.ID || a.Index != b.Index || a.Offset != b.Offset {
		return 0
	}
	return int64(min(a.Length, b.Length))
}

// Read implements [io.Reader]. It fills p unless it fails or reaches the end of the value.
func (r *Reader) Read(p []byte) (int, error) {
	n, err := r.ReadAt(p, r.pos)
	r.pos += int64(n)
	if n > 0 && err == io.EOF {
		return n, nil
	}
	return n, err
}

// WriteTo implements [io.WriterTo]. It passes chunks to w without copying them.
func (r *Reader) WriteTo(w io.Writer) (int64, error) {
	n, err := r.WriteRange(w, r.pos, r.info.Size)
	r.pos += n
	return n, err
}

// WriteRange is like [Reader.WriteTo] for the n bytes at offset off, or as many as the value has.
// It reads nothing beyond them and does not change the position.
func (r *Reader) WriteRange(w io.Writer, off, n int64) (int64, error) {
	switch err := r.check(off); {
	case err == io.EOF:
		return 0, nil
	case err != nil:
		return 0, err
	case n < 0:
		return 0, fmt.Errorf("%w: negative length %d", ErrInvalid, n)
	}
	end := off + min(n, r.info.Size-off)
	if r.stream == nil {
		return bytes.NewReader(r.object.Data[off:end]).WriteTo(w)
	}
	if moved := r.moved.Load(); moved != nil {
		return moved.WriteRange(w, off, n)
	}
	written, err := r.stream.WriteRange(w, off, end)
	if r.follow(r.ctx, err) {
		rest, err := r.WriteRange(w, off+written, end-off-written)
		return written + rest, err
	}
	r.objects.NoteReadError(r.ctx, &r.object, err)
	return written, err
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

// Close stops reading ahead and releases the Reader's memory. It always returns nil.
func (r *Reader) Close() error {
	r.cancel(fs.ErrClosed)
	if r.stream != nil {
		r.stream.Close()
	}
	if moved := r.moved.Load(); moved != nil {
		return moved.Close()
	}
	return nil
}
