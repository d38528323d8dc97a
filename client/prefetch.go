package client

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"sync"
)

const (
	defaultPrefetchBytes = 64 << 20
	// prefetchDepth is the number of batches among which Prefetch divides its memory budget.
	prefetchDepth = 4
	// firstPrefetchKeys is the number of keys per batch until the size of the values is known.
	firstPrefetchKeys = 4
	// maxPrefetchKeys limits the number of keys per batch.
	maxPrefetchKeys = 256
)

// Prefetch reads keys ahead of the caller and yields each key with its result, in the order given.
// A key that fails does not end the sequence. Once ctx is done, the sequence yields that error for
// the next key and ends.
//
// The budget parameter limits the memory for values, in bytes. If it is not positive, the limit is
// 64 MiB. Values larger than a quarter of the budget are the exception: they are read one at a
// time, when the caller reaches them. The memory is reused, so Value.Data is valid only until the
// next iteration.
//
// The keys iterator is consumed on the caller's goroutine, ahead of the results, and may reuse its
// slices.
func (c *Client) Prefetch(ctx context.Context, keys iter.Seq[[]byte], budget int, opts ...ReadOption) iter.Seq2[[]byte, Result] {
	if budget <= 0 {
		budget = defaultPrefetchBytes
	}
	return func(yield func([]byte, Result) bool) {
		ctx, cancel := context.WithCancel(ctx)
		p := prefetcher{c: c, ctx: ctx, opts: opts, regionSize: budget / prefetchDepth, batchKeys: firstPrefetchKeys}
		defer func() {
			cancel()
			for i := range p.ring {
				p.ring[i].reading.Wait()
			}
		}()
		for key := range keys {
			b := &p.ring[p.filling]
			if b.keys = append(b.keys, bytes.Clone(key)); len(b.keys) >= p.batchKeys && !p.advance(yield) {
				return
			}
		}
		for range p.ring {
			if !p.advance(yield) {
				return
			}
		}
	}
}

type prefetcher struct {
	c          *Client
	ctx        context.Context
	opts       []ReadOption
	regionSize int
	batchKeys  int

	ring     [prefetchDepth]prefetchBatch
	filling  int    // index of the batch being filled; the next in the ring is the oldest
	oversize []byte // holds a value that exceeds regionSize
}

type prefetchBatch struct {
	keys    [][]byte
	region  []byte
	results []Result
	reading sync.WaitGroup
}

// advance starts reading the keys of the newest batch, then yields the results of the oldest batch
// and resets that batch for reuse. It reports whether the iteration continues.
func (p *prefetcher) advance(yield func([]byte, Result) bool) bool {
	if b := &p.ring[p.filling]; len(b.keys) > 0 {
		if b.region == nil {
			b.region = make([]byte, p.regionSize)
		}
		b.reading.Go(func() { b.results = p.c.GetManyPacked(p.ctx, b.keys, b.region, p.opts...) })
	}
	p.filling = (p.filling + 1) % prefetchDepth
	b, total := &p.ring[p.filling], 0
	b.reading.Wait()
	for i, key := range b.keys {
		if errors.Is(b.results[i].Err, ErrTooSmall) {
			p.reread(b, i)
		}
		if p.ctx.Err() != nil || p.c.cluster.Context().Err() != nil {
			yield(key, Result{Err: p.c.cluster.AbortError(p.ctx, "prefetch", "interrupted", nil)})
			return false
		}
		r := b.results[i]
		if total += len(r.Value.Data); !yield(key, Result{Value: r.Value, Err: r.Err}) {
			return false
		}
	}
	if n := len(b.keys); n > 0 {
		// Size the next batch to fill three quarters of its buffer, since value sizes vary. Grow at
		// most eightfold, because an average over few values is unreliable.
		p.batchKeys = max(1, min(p.regionSize/4*3/(total/n+1), 8*n, maxPrefetchKeys))
	}
	b.keys = b.keys[:0]
	return true
}

// reread reads key i again because its value did not fit in the batch's buffer. The caller is done
// with the earlier values, so the buffer is reused for key i and as many of the following keys as
// are known to fit.
func (p *prefetcher) reread(b *prefetchBatch, i int) {
	end, free := i, p.regionSize
	for ; end < len(b.keys) && b.results[end].size() <= free; end++ {
		free -= b.results[end].size()
	}
	if end > i {
		copy(b.results[i:], p.c.GetManyPacked(p.ctx, b.keys[i:end], b.region, p.opts...))
		for j := end; j < len(b.keys); j++ {
			if r := &b.results[j]; r.Err == nil { // reusing the buffer may have overwritten this value
				*r = Result{Err: &TooSmallError{Size: r.size()}}
			}
		}
	}
	if r := &b.results[i]; errors.Is(r.Err, ErrTooSmall) {
		r.Value, r.Err = p.c.GetInto(p.ctx, b.keys[i], p.oversize, p.opts...)
		p.oversize = r.Value.Data
	}
}

// size returns the size of the value, even if it did not fit.
func (r *Result) size() int {
	if e, ok := errors.AsType[*TooSmallError](r.Err); ok {
		return e.Size
	}
	return len(r.Value.Data)
}
