package client

import (
	"context"
	"sync"
)

// GetManyPacked is like [Client.GetMany] but stores all values in region, such as a pinned tensor or
// a shared mapping. Each Value.Data aliases region at Result.Offset. Values are packed without
// padding in the order of their arrival, so the sum of their sizes is enough space.
//
// A value that does not fit in the remaining space fails with a [*TooSmallError]. Only validated
// bytes are copied to region, and nothing is written to it after the call returns.
func (c *Client) GetManyPacked(ctx context.Context, keys [][]byte, region []byte, opts ...ReadOption) []Result {
	return c.getMany(ctx, keys, nil, &packer{region: region}, opts)
}

// packer allocates consecutive parts of a region. It is safe for concurrent use.
type packer struct {
	region []byte

	mu   sync.Mutex
	used int
}

// fill reserves size bytes and calls read to store a value in them.
func (p *packer) fill(size int, read func(dst []byte) (Value, error)) Result {
	p.mu.Lock()
	offset := p.used
	if free := len(p.region) - offset; size > free {
		p.mu.Unlock()
		return Result{Err: &TooSmallError{Size: size, Cap: free}}
	}
	p.used += size
	p.mu.Unlock()
	v, err := read(p.region[offset:][:size:size])
	return Result{Value: v, Offset: offset, Err: err}
}

// get reads one key into the region.
func (p *packer) get(ctx context.Context, c *Client, key []byte, opts []ReadOption) Result {
	v, large, err := c.lookup(ctx, key, opts)
	if err != nil {
		return Result{Err: err}
	}
	if large != nil {
		size := int(large.m.Size)
		r := p.fill(size, func(dst []byte) (Value, error) { return c.getChunked(ctx, large, dst, nil) })
		if len(r.Value.Data) == 0 || &r.Value.Data[0] == &p.region[r.Offset] {
			return r
		}
		v = r.Value // the key was overwritten with a larger value, so reserve space again
	}
	return p.fill(len(v.Data), func(dst []byte) (Value, error) {
		v.Data = dst[:copy(dst, v.Data)]
		return v, nil
	})
}
