package object

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync/atomic"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Reader reads one version of a value in bounded memory. It is safe for concurrent use, except for the
// methods that share its position (seek.go).
type Reader struct {
	ns     *Namespace
	ctx    context.Context
	cancel context.CancelCauseFunc
	info   Info
	pos    int64

	object Object
	stream *chunk.Stream // nil if the value is not stored as chunks
	// contents, if set, takes the place of stream, and bypasses the cache of a direct namespace.
	contents *direct.Contents
	// moved, if set, serves all further reads, because the value's bytes have moved (see follow).
	moved atomic.Pointer[Reader]
	// suffix, if set, lets HasPrefix recognize a large log of a direct namespace after it is replaced.
	suffix atomic.Pointer[suffixDigest]
	// onOutcome is the argument of OnOutcome until that has been called.
	onOutcome atomic.Pointer[func(error)]
}

func (ns *Namespace) newReader(ctx context.Context, o Object, info Info) *Reader {
	r := &Reader{ns: ns, object: o, info: info}
	r.ctx, r.cancel = context.WithCancelCause(ctx)
	if o.Manifest != nil {
		r.stream = chunk.NewStream(r.ctx, ns.chunks, ns.layers.ReadAhead, o.Key, o.Manifest)
	}
	if ns.direct != nil && o.Manifest != nil {
		r.suffix.Store(ns.direct.annotate(originObject(o.Key, o.Manifest)).suffix)
	}
	return r
}

// space identifies a namespace among all clusters.
type space struct {
	cluster   string
	namespace uint32
}

func (ns *Namespace) space() space {
	return space{ns.layers.Cluster.ID(), ns.layers.Cluster.Namespace().ID}
}

// manifest returns the manifest of a replicated large value, and nil for any other value.
func (r *Reader) manifest() *layout.Manifest {
	if r.object.Manifest == nil || r.object.Manifest.Cached() || r.object.Manifest.Evictable() {
		return nil
	}
	return r.object.Manifest
}

// follow handles a read that has failed with err. If the same version of the value is now stored
// elsewhere, follow sets r.moved to a Reader of the new place and returns true.
//
// Bytes move in two cases. A queued server-side copy is read from its source object, which may be
// deleted as soon as the origin has made the copy. And an uploaded value whose nodes have failed is
// replaced by a stub, and read from the origin.
func (r *Reader) follow(ctx context.Context, err error) bool {
	copied := errors.Is(err, kvd.ErrChanged) && r.object.Manifest.OriginKey != ""
	if !copied && !errors.Is(err, kvd.ErrValueLost) {
		return false
	}
	if copied {
		r.ns.finder.invalidate(ctx, &r.object)
	}
	o, err := r.ns.Lookup(ctx, r.object.Key, read.Options{Consistency: read.Linearizable, OmitValue: true})
	if err != nil || o.Version != r.object.Version || o.SameBytes(&r.object) {
		return false
	}
	if moved := r.ns.newReader(r.ctx, o, r.info); !r.moved.CompareAndSwap(nil, moved) {
		_ = moved.Close()
	}
	return true
}

// noteError makes sure that the next lookup finds the current version, if the object's chunks are gone.
func (r *Reader) noteError(ctx context.Context, err error) {
	if err != nil {
		r.noteOutcome(err)
	}
	if errors.Is(err, kvd.ErrChanged) {
		r.ns.finder.invalidate(ctx, &r.object)
	}
}

// OnOutcome makes the Reader call f once: with the error of the first read of chunks that fails, or else with nil
// when the Reader is closed or its context is done. It must be called before the first read.
func (r *Reader) OnOutcome(f func(error)) {
	r.onOutcome.Store(&f)
	context.AfterFunc(r.ctx, func() { r.noteOutcome(nil) })
}

func (r *Reader) noteOutcome(err error) {
	if f := r.onOutcome.Swap(nil); f != nil {
		(*f)(err)
	}
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return r.info }

// Stat is like Info, but includes the attributes of an origin object.
func (r *Reader) Stat(ctx context.Context) (Info, error) {
	return r.ns.withOriginAttributes(ctx, &r.object, r.info)
}

// StatForWrite is like Stat, for a caller that will write the attributes to a new value. Wrong
// attributes would then become permanent, so it verifies cached ones with the origin, and returns
// an error instead of setting AttributesUnknown.
func (r *Reader) StatForWrite(ctx context.Context) (Info, error) {
	if !r.object.LacksAttributes() {
		return r.info, nil
	}
	info, _, err := r.askOrigin(ctx)
	return info, err
}

// askOrigin describes a value that is read from the origin, and reports whether the origin still
// has that version.
func (r *Reader) askOrigin(ctx context.Context) (info Info, current bool, err error) {
	encoded, current, err := r.ns.originAttributes(ctx, &r.object, true)
	if err != nil {
		return Info{}, false, err
	}
	info = r.info
	if r.object.LacksAttributes() {
		setAttributes(&info, encoded)
	}
	return info, current, nil
}

// Size returns the length of the value in bytes.
func (r *Reader) Size() int64 { return r.info.Size }

// Check returns an error unless a byte can be read at the given offset.
func (r *Reader) Check(off int64) error {
	switch {
	case errors.Is(context.Cause(r.ctx), fs.ErrClosed):
		return fs.ErrClosed
	case off < 0:
		return fmt.Errorf("%w: negative offset %d", kvd.ErrInvalid, off)
	case off >= r.info.Size:
		return io.EOF
	}
	return nil
}

// ReadAt implements [io.ReaderAt]. It reads the chunks of the range in parallel.
func (r *Reader) ReadAt(p []byte, off int64) (int, error) { return r.readAt(r.ctx, p, off) }

// ReadAtContext is like ReadAt, but also fails when ctx is done. The Reader remains usable.
func (r *Reader) ReadAtContext(ctx context.Context, p []byte, off int64) (int, error) {
	ctx, cancel := r.join(ctx)
	defer cancel()
	return r.readAt(ctx, p, off)
}

// Expect announces that the next read is the first part of a larger one, which continues up to end. It is a hint
// for a caller whose buffer cannot hold all that it needs; see [chunk.Stream.Expect].
func (r *Reader) Expect(end int64) {
	if r.stream != nil {
		r.stream.Expect(end)
	}
}

// join returns a context that is done when ctx or the Reader's own is.
func (r *Reader) join(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(r.ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// Borrow is like ReadAtContext for a caller that only passes the bytes on. It returns the n bytes
// at off, or as many as the value has, in the client's own memory, which saves a copy. Unless it
// fails, the caller must call release, and must neither modify the bytes nor use them after that.
// The bytes stay valid until then even if the Reader is closed.
func (r *Reader) Borrow(ctx context.Context, off int64, n int) (data []byte, release func(), err error) {
	if moved := r.moved.Load(); moved != nil {
		return moved.Borrow(ctx, off, n)
	}
	ctx, cancel := r.join(ctx)
	defer cancel()
	n = int(max(0, min(int64(n), r.info.Size-off)))
	if r.contents != nil || r.stream == nil || n == 0 {
		buf := bufpool.Heap(n)
		if _, err := r.readAt(ctx, buf.Bytes, off); err != nil {
			buf.Free()
			return nil, nil, err
		}
		return buf.Bytes, buf.Free, nil
	}
	if err := r.Check(off); err != nil {
		return nil, nil, err
	}
	data, release, err = r.stream.Borrow(ctx, off, n)
	if r.follow(ctx, err) {
		return r.Borrow(ctx, off, n)
	}
	r.noteError(ctx, err)
	return data, release, err
}

func (r *Reader) readAt(ctx context.Context, p []byte, off int64) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if err := r.Check(off); err != nil {
		return 0, err
	}
	if moved := r.moved.Load(); moved != nil {
		return moved.readAt(ctx, p, off)
	}
	size := int(min(int64(len(p)), r.info.Size-off))
	if r.contents != nil {
		if err := r.contents.ReadAt(ctx, p[:size], off); err != nil {
			return 0, fromOrigin(err)
		}
	} else if r.stream == nil {
		copy(p, r.object.Data[off:])
	} else if n, err := r.stream.ReadAt(ctx, p[:size], off); err != nil {
		if r.follow(ctx, err) {
			return r.readAt(ctx, p, off)
		}
		r.noteError(ctx, err)
		return n, err
	}
	if size < len(p) {
		return size, io.EOF
	}
	return size, nil
}

// HasPrefix reports whether r's value starts with all of prefix's, as it does if it was only appended
// to since prefix was opened. It compares the bytes, except for those that both values share as chunks.
// See HasPartialDigest for the one case in which it compares only the end of prefix.
func (r *Reader) HasPrefix(ctx context.Context, prefix *Reader) (bool, error) {
	size := prefix.Size()
	if size > r.Size() {
		return false, nil
	}
	// If this client has written prefix directly, the old bytes may be in neither the origin nor
	// the local cache any longer. Their digest is known, so that is compared instead.
	if prefix.ns.direct != nil && prefix.info.Digest != [16]byte{} {
		digest, err := r.digest(ctx, 0, size)
		return digest == prefix.info.Digest, err
	}
	if suffix := prefix.suffix.Load(); suffix != nil {
		return r.extendsSuffix(ctx, suffix, size)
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

// HasPartialDigest reports whether HasPrefix compares only the end of r when r is the prefix. That is
// so after a direct namespace has appended to a large value without reading it.
func (r *Reader) HasPartialDigest() bool { return r.suffix.Load() != nil }

// extendsSuffix is HasPrefix for an earlier value of which only the size and the digest of a suffix
// are known. It reports whether r has the same bytes from suffix.offset up to size. The bytes
// before that offset cannot be compared, because the client has never seen them and the bucket may
// no longer have the earlier value.
//
// On a match, extendsSuffix also stores the digest of r's own suffix. Another host may replace r's
// version before this client has appended to it, and r then becomes the earlier value of the next
// comparison.
func (r *Reader) extendsSuffix(ctx context.Context, suffix *suffixDigest, size int64) (bool, error) {
	digest, err := r.digest(ctx, suffix.offset, size)
	if err != nil || digest != suffix.digest {
		return false, err
	}
	extended, err := r.digest(ctx, suffix.offset, r.Size())
	if err != nil {
		return false, err
	}
	r.suffix.Store(&suffixDigest{suffix.offset, extended})
	return true, nil
}

// digest returns the layout.Digest of the value's bytes from start up to end.
func (r *Reader) digest(ctx context.Context, start, end int64) ([16]byte, error) {
	hash := xxh3.New()
	buf := make([]byte, min(end-start, moveBytes))
	for off := start; off < end; off += int64(len(buf)) {
		buf = buf[:min(end-off, moveBytes)]
		if _, err := r.ReadAtContext(ctx, buf, off); err != nil {
			return [16]byte{}, err
		}
		_, _ = hash.Write(buf)
	}
	return hash.Sum128().Bytes(), nil
}

// sharedAt returns a number of bytes at off for which both values refer to the same part of a chunk.
func (r *Reader) sharedAt(other *Reader, off int64) int64 {
	if r.manifest() == nil || other.manifest() == nil || r.ns.space() != other.ns.space() {
		return 0
	}
	a := r.manifest().SpanAt(off)
	b := other.manifest().SpanAt(off)
	if a.ID != b.ID || a.Index != b.Index || a.Offset != b.Offset {
		return 0
	}
	return int64(min(a.Length, b.Length))
}

// WriteRange passes the n bytes at offset off, or as many as the value has, to w without copying them.
func (r *Reader) WriteRange(w io.Writer, off, n int64) (int64, error) {
	switch err := r.Check(off); {
	case err == io.EOF:
		return 0, nil
	case err != nil:
		return 0, err
	case n < 0:
		return 0, fmt.Errorf("%w: negative length %d", kvd.ErrInvalid, n)
	}
	end := off + min(n, r.info.Size-off)
	if r.contents != nil {
		return io.Copy(w, io.NewSectionReader(r, off, end-off))
	}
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
	r.noteError(r.ctx, err)
	return written, err
}

// Close stops reading ahead and releases the Reader's memory.
func (r *Reader) Close() error {
	r.noteOutcome(nil) // before Close returns, because the caller may close the client next
	r.cancel(fs.ErrClosed)
	if r.stream != nil {
		r.stream.Close()
	}
	if moved := r.moved.Load(); moved != nil {
		return moved.Close()
	}
	return nil
}
