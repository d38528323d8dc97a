package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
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
	v, err := c.getStored(ctx, key, nil, append([]ReadOption{{attributes: true}}, opts...))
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

// getChunked reads a whole value into dst. It starts over if the value is replaced and
// garbage-collected during the read.
func (c *Client) getChunked(ctx context.Context, large *chunked, dst []byte) (v Value, err error) {
	for {
		size := int64(len(v.Data))
		if large != nil {
			size = large.m.Size
		}
		if dst, err = sizeDestination(dst, size); err != nil {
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

// sizeDestination returns a slice of the given size for a value. It reuses dst if that is large
// enough and allocates otherwise.
func sizeDestination(dst []byte, size int64) ([]byte, error) {
	switch {
	case dst != nil && size <= int64(cap(dst)):
		return dst[:size], nil
	case size > maxGetSize:
		return nil, fmt.Errorf("get: %w: value of %d bytes is too large to allocate; use Open", ErrInvalid, size)
	}
	return make([]byte, size), nil
}

// readRange fills p with the bytes at off, which must all be within the value.
func (c *Client) readRange(ctx context.Context, v *chunked, p []byte, off int64) error {
	ranges := []chunk.Range{{Key: v.key, Manifest: &v.m, Offset: off, Dst: p}}
	c.chunks.Read(ctx, ranges)
	c.noteReadError(ctx, v, ranges[0].Err)
	return ranges[0].Err
}

// noteReadError asks the leader to replace the manifest of an origin object if err says that the
// origin no longer has that version. The next lookup then finds the current one.
func (c *Client) noteReadError(ctx context.Context, v *chunked, err error) {
	if v.m.Cached() && errors.Is(err, ErrChanged) {
		_ = c.resolveKey(ctx, v.key, v.version)
	}
}
