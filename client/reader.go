package client

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/kvd-io/kvd/internal/sdk/object"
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
// In a cache namespace, a miss loads the whole chunk of about 1 MiB, so that it can be cached. The
// exception is a small, isolated read of an object of 64 MiB or more, if it is the first to miss the
// chunk. It gets only its own bytes from the origin.
//
// ReadAt and ReadAtContext may be called concurrently with any method. The other methods share a
// position and must not be called concurrently with each other.
type Reader struct {
	value *object.Reader
	pos   int64
}

// Open returns a Reader for the key's current value. The caller must close it. ctx covers all
// reads; if it has no deadline, Config.CallTimeout applies to each chunk.
func (c *Client) Open(ctx context.Context, key []byte, opts ...ReadOption) (*Reader, error) {
	value, err := c.objects.Open(ctx, c.fullKey(key), c.readOptions(opts).Consistency)
	if err != nil {
		return nil, err
	}
	return &Reader{value: value}, nil
}

// Info returns the metadata of the value being read.
func (r *Reader) Info() Info { return Info(r.value.Info()) }

// Stat is like Info, but includes the attributes of an origin object; see [WithAttributes]. Reading the
// start of the object first saves a request to the origin.
func (r *Reader) Stat(ctx context.Context) (Info, error) {
	info, err := r.value.Stat(ctx)
	return Info(info), err
}

// StatForWrite is like Stat, for a caller that passes the attributes on with [AttributesOf]. It prefers the
// origin's word to the cache's, and fails instead of leaving them unknown.
func (r *Reader) StatForWrite(ctx context.Context) (Info, error) {
	info, err := r.value.StatForWrite(ctx)
	return Info(info), err
}

// Size returns the length of the value in bytes.
func (r *Reader) Size() int64 { return r.value.Size() }

// ReadAt implements [io.ReaderAt]. It reads the chunks of the range in parallel.
func (r *Reader) ReadAt(p []byte, off int64) (int, error) { return r.value.ReadAt(p, off) }

// ReadAtContext is like ReadAt, but also fails when ctx is done. The Reader remains usable. It lets
// a server keep a Reader open across requests that have their own deadlines.
func (r *Reader) ReadAtContext(ctx context.Context, p []byte, off int64) (int, error) {
	return r.value.ReadAtContext(ctx, p, off)
}

// HasPrefix reports whether r's value starts with all of prefix's, as it does if it was only appended
// to since prefix was opened. It compares the bytes, except for those that both values share as chunks.
// Without a cluster, an append to a value of 16 MiB or more does not download it, so if prefix results from
// such an append by this client, the comparison leaves out the bytes that the bucket has copied.
func (r *Reader) HasPrefix(ctx context.Context, prefix *Reader) (bool, error) {
	return r.value.HasPrefix(ctx, prefix.value)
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
	n, err := r.WriteRange(w, r.pos, r.Size())
	r.pos += n
	return n, err
}

// WriteRange is like [Reader.WriteTo] for the n bytes at offset off, or as many as the value has.
// It reads nothing beyond them and does not change the position.
func (r *Reader) WriteRange(w io.Writer, off, n int64) (int64, error) {
	return r.value.WriteRange(w, off, n)
}

// Seek implements [io.Seeker]. Seeking past the end is allowed; reads then return [io.EOF].
func (r *Reader) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekStart:
	case io.SeekCurrent:
		offset += r.pos
	case io.SeekEnd:
		offset += r.Size()
	default:
		return 0, fmt.Errorf("seek: %w: unknown whence value %d", ErrInvalid, whence)
	}
	if err := r.value.Check(offset); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	r.pos = offset
	return offset, nil
}

// Close stops reading ahead and releases the Reader's memory. It always returns nil.
func (r *Reader) Close() error {
	r.value.Close()
	return nil
}
