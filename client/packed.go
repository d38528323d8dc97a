package client

import (
	"context"
	"errors"
	"slices"
	"sync"
)

// GetManyPacked is like [Client.GetMany] but stores all values in the caller's slice, region, which
// may be a pinned tensor or a shared mapping. Each Value.Data aliases region at Result.Offset.
// Values are packed without padding in the order of their arrival, so the sum of their sizes is
// enough space.
//
// A value that does not fit in the remaining space fails with a [*TooSmallError]. Bytes of region
// that belong to no result are undefined. Large values are read straight into region, and nothing
// is written to it after the call returns; to guarantee this, each node that hangs may delay the
// call by up to 250 ms after ctx is done.
func (c *Client) GetManyPacked(ctx context.Context, keys [][]byte, region []byte, opts ...ReadOption) []Result {
	pack := &packer{region: region}
	if len(keys) == 1 { // a single get takes fewer round trips
		return []Result{pack.get(ctx, c, keys[0], slices.Clip(region), opts)}
	}
	results := c.getMany(ctx, keys, pack, opts)
	// A value that is resized or deleted during the call leaves a gap in the destination buffer.
	// Values that did not fit may need that space.
	free := len(region)
	for i := range results {
		free -= len(results[i].Value.Data)
	}
	for i := range results {
		if e, ok := errors.AsType[*TooSmallError](results[i].Err); ok && e.Size <= free {
			pack.compact(results)
			results[i] = pack.get(ctx, c, keys[i], nil, opts)
			free -= len(results[i].Value.Data)
		}
	}
	return results
}

// packer allocates consecutive parts of the slice passed to GetManyPacked. It is safe for
// concurrent use. A nil packer allocates from the heap.
type packer struct {
	region []byte

	mu   sync.Mutex
	used int
	// canceled holds the offsets of canceled reservations by size. A retried read usually needs the
	// same size again.
	canceled map[int][]int
}

// reserve allocates space for a value of the given size and returns a Result whose Value.Data
// refers to that space.
func (p *packer) reserve(size int) Result {
	if p == nil {
		return Result{Value: Value{Data: make([]byte, size)}}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	offset := p.used
	if offsets := p.canceled[size]; len(offsets) > 0 {
		offset, p.canceled[size] = offsets[0], offsets[1:]
	} else if free := len(p.region) - offset; size > free {
		return Result{Err: &TooSmallError{Size: size, Cap: free}}
	} else {
		p.used += size
	}
	return Result{Value: Value{Data: p.region[offset:][:size:size]}, Offset: offset}
}

// cancel clears r and releases any space reserved for its value. Unless that space was at the end
// of the used part, only a value of the same size can reuse it before compaction.
func (p *packer) cancel(r *Result) {
	if size := len(r.Value.Data); p != nil && size > 0 {
		p.mu.Lock()
		defer p.mu.Unlock()
		switch {
		case r.Offset+size == p.used:
			p.used = r.Offset
		case p.canceled == nil:
			p.canceled = map[int][]int{size: {r.Offset}}
		default:
			p.canceled[size] = append(p.canceled[size], r.Offset)
		}
	}
	*r = Result{}
}

// compact moves the results' values to the start of the destination buffer, p.region, and makes the
// remaining space available again. No read may be in flight.
func (p *packer) compact(results []Result) {
	var stored []*Result
	for i := range results {
		if len(results[i].Value.Data) > 0 {
			stored = append(stored, &results[i])
		}
	}
	slices.SortFunc(stored, func(a, b *Result) int { return a.Offset - b.Offset })
	p.used, p.canceled = 0, nil
	for _, r := range stored {
		to := p.reserve(len(r.Value.Data))
		copy(to.Value.Data, r.Value.Data)
		r.Value.Data, r.Offset = to.Value.Data, to.Offset
	}
}

// fill reserves size bytes and calls read to store a value in them.
func (p *packer) fill(size int, read func(dst []byte) (Value, error)) Result {
	r := p.reserve(size)
	if r.Err == nil {
		r.Value, r.Err = read(r.Value.Data)
	}
	return r
}

// get reads one key and stores its value in the destination buffer, p.region. It uses scratch as a
// temporary buffer.
func (p *packer) get(ctx context.Context, c *Client, key, scratch []byte, opts []ReadOption) Result {
	v, err := c.getStored(ctx, key, scratch, opts)
	large, ok := err.(*chunked)
	if err != nil && !ok {
		return Result{Err: err}
	}
	if large != nil {
		size := int(large.m.Size)
		r := p.fill(size, func(dst []byte) (Value, error) { return c.getChunked(ctx, large, dst) })
		if len(r.Value.Data) == 0 || &r.Value.Data[0] == &p.region[r.Offset] {
			return r
		}
		v = r.Value // the key was overwritten with a larger value, so reserve space again
		r.Value.Data = p.region[r.Offset:][:size]
		p.cancel(&r)
	}
	return p.fill(len(v.Data), func(dst []byte) (Value, error) {
		v.Data = dst[:copy(dst, v.Data)]
		return v, nil
	})
}
