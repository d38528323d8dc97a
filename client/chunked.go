package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// readWindow is the number of chunks that one read keeps in flight.
	readWindow = 8
	// maxGetSize is the size of the largest value for which Get allocates memory.
	maxGetSize = min(64<<30, math.MaxInt)
)

// chunked is one version of a value that is stored as chunks. The read protocol returns it as an
// error, so that no caller can mistake a manifest for data.
type chunked struct {
	key     []byte
	m       layout.Manifest
	version uint64
	expires time.Time

	attributes storedAttributes
}

func (*chunked) Error() string { return "value is stored as chunks" }

// foundManifest decodes a manifest and returns it as a *chunked error, which tells the caller to
// read the value's chunks. It returns ErrIncompatible if decoding fails.
func foundManifest(key, manifest []byte, version uint64, expiry int64, attributes storedAttributes) error {
	m, err := layout.DecodeManifest(manifest)
	if err != nil {
		return fmt.Errorf("get: %w: %w", ErrIncompatible, err)
	}
	return &chunked{key: key, m: m, version: version, expires: expires(expiry), attributes: attributes}
}

// lookup returns a key's value if it is stored in one piece. If the value is stored as chunks,
// lookup returns its manifest instead.
func (c *Client) lookup(ctx context.Context, key []byte, opts []ReadOption) (Value, *chunked, error) {
	v, err := c.getStored(ctx, key, nil, nil, false, append([]ReadOption{{attributes: true}}, opts...))
	if large, ok := err.(*chunked); ok {
		return Value{}, large, nil
	}
	return v, nil, err
}

// lookupAgain looks up a key again because a chunk of the previously found version (old) is
// missing. It reads from the leader, because a stale replica could keep returning the old manifest.
func (c *Client) lookupAgain(ctx context.Context, old *chunked) (Value, *chunked, error) {
	v, large, err := c.lookup(ctx, old.key, []ReadOption{WithConsistency(Linearizable)})
	if large != nil && large.version == old.version {
		if large.m.Cached() {
			return Value{}, nil, fmt.Errorf("get: %w: origin %s no longer serves version %s; run kvctl refresh",
				ErrChanged, c.Origin(), large.m.OriginVersion)
		}
		return Value{}, nil, fmt.Errorf("get: %w: a chunk of the current version (%d) is missing", ErrCorrupt, old.version)
	}
	return v, large, err
}

// getChunked reads a whole value into dst or buf. It starts over if the value is replaced and
// garbage-collected during the read.
func (c *Client) getChunked(ctx context.Context, large *chunked, dst []byte, buf *Buffer) (v Value, err error) {
	if mem, err := buf.reserve(); err != nil {
		return Value{}, err
	} else if mem != nil {
		defer buf.end()
		dst = mem
	}
	for {
		size := int64(len(v.Data))
		if large != nil {
			size = large.m.Size
		}
		if dst, err = sizeDestination(dst, buf, size); err != nil {
			return Value{}, err
		}
		if large == nil { // the key was overwritten with a value that is not chunked
			v.Data = dst[:copy(dst, v.Data)]
			return v, nil
		}
		if err = c.readRange(ctx, large, dst, 0); err == nil {
			return Value{Data: dst, Version: large.version, Expires: large.expires}, nil
		}
		if errors.Is(err, ErrChanged) {
			v, large, err = c.lookupAgain(ctx, large)
		}
		if err != nil {
			return Value{}, err
		}
	}
}

// reserve marks the buffer as in use (see Buffer.begin) and returns the part that receives the
// value. It returns nil if b is nil or an abandoned READ may still write to it.
func (b *Buffer) reserve() ([]byte, error) {
	if b == nil {
		return nil, nil
	}
	if usable, err := b.begin(); !usable {
		return nil, err
	}
	return b.mem[valueOffset:][:0:b.size], nil
}

// sizeDestination returns a slice of the given size for a value. It reuses dst if that is large
// enough and allocates otherwise. It fails if buf is set and the value does not fit in it.
func sizeDestination(dst []byte, buf *Buffer, size int64) ([]byte, error) {
	switch {
	case buf != nil && size > int64(buf.size):
		return nil, &TooSmallError{Size: int(size), Cap: buf.size}
	case dst != nil && size <= int64(cap(dst)):
		return dst[:size], nil
	case size > maxGetSize:
		return nil, fmt.Errorf("get: %w: value of %d bytes is too large to allocate; use Open", ErrInvalid, size)
	}
	return make([]byte, size), nil
}

// readRange fills p with the bytes at off, which must all be within the value.
func (c *Client) readRange(ctx context.Context, v *chunked, p []byte, off int64) error {
	if v.m.Cached() {
		return c.readCachedRange(ctx, v, p, off)
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(readWindow)
	for span := range v.m.Spans(off, int64(len(p))) {
		part := p[:span.Length]
		p = p[span.Length:]
		g.Go(func() error {
			ch, err := c.readChunk(ctx, v, span)
			if err == nil {
				copy(part, ch.data[span.Offset:])
				ch.release()
			}
			return err
		})
	}
	return g.Wait()
}

// chunk holds validated bytes of a value. They are valid until chunk.release is called.
type chunk struct {
	data  []byte
	owner *getState // holds the pooled memory behind data; nil if data is not pooled
}

func (ch chunk) release() {
	if ch.owner != nil {
		ch.owner.release()
	}
}

// readChunk returns the whole chunk that contains a span of v, or ErrChanged if it no longer
// exists. Chunks are immutable, so any replica's copy is correct, but only the leader can confirm
// that one is missing.
func (c *Client) readChunk(ctx context.Context, v *chunked, span layout.Span) (chunk, error) {
	index := span.Index
	if v.m.Cached() {
		g := c.acquire(v.key)
		ch := chunk{g.scratch(v.m.ChunkLen(index)), g}
		if err := c.readCachedRange(ctx, v, ch.data, index*int64(v.m.ChunkSize)); err != nil {
			ch.release()
			return chunk{}, err
		}
		return ch, nil
	}
	key := layout.ChunkKey(span.ID, index)
	ch, err := c.borrow(ctx, key, Stale)
	if errors.Is(err, ErrNotFound) {
		ch, err = c.borrow(ctx, key, Linearizable)
	}
	if errors.Is(err, ErrNotFound) {
		return chunk{}, fmt.Errorf("get: version %d: %w", v.version, ErrChanged)
	}
	if want := span.ChunkLen; err == nil && len(ch.data) != want {
		ch.release()
		return chunk{}, fmt.Errorf("get: %w: chunk %d has %d bytes, want %d", ErrCorrupt, index, len(ch.data), want)
	}
	return ch, err
}

// borrow reads a chunk without copying it out of the transport's destination buffer. The caller
// must release the chunk.
func (c *Client) borrow(ctx context.Context, key []byte, consistency Consistency) (chunk, error) {
	if ctx.Err() != nil {
		return chunk{}, c.cluster.AbortError(ctx, "get", "reading chunks", nil)
	}
	// A read with a lag bound tries the leader first if it falls back to gRPC. Set the largest
	// possible bound to get that behavior without excluding any replica.
	r := readCall{c: c, ctx: ctx, key: key, consistency: consistency, lag: lagBound{math.MaxUint64, true}, borrow: true}
	r.g = c.acquire(key)
	err := r.get()
	if r.stop != nil {
		r.stop()
	}
	if err != nil {
		r.g.release()
		return chunk{}, err
	}
	if r.g.n > 0 {
		// This read shared a batch with other gets, which may be blocked until r.g is released.
		// Copy the data out of r.g so that it can be released now.
		defer r.g.release()
		return chunk{data: bytes.Clone(r.value.Data)}, nil
	}
	return chunk{r.value.Data, r.g}, nil
}
