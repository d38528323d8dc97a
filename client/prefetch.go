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
	// A batch has firstPrefetchItems items until the size of the values is known, and at most
	// maxPrefetchItems.
	firstPrefetchItems = 4
	maxPrefetchItems   = 256
)

// Prefetch reads items ahead of the caller, as [Client.GetMany] does, and yields each item with its
// result, in the order given. An item that fails does not end the sequence. Once ctx is done, the
// sequence yields that error for the next item and ends.
//
// The budget parameter limits the memory for values, in bytes. If it is not positive, the limit is
// 64 MiB. Values larger than a quarter of the budget are the exception: they are read one at a
// time, when the caller reaches them. The memory is reused, so Value.Data is valid only until the
// next iteration.
//
// The items iterator is consumed on the caller's goroutine, ahead of the results, and may reuse the
// memory of Key and Handle.
func (c *Client) Prefetch(ctx context.Context, items iter.Seq[Item], budget int, opts ...ReadOption) iter.Seq2[Item, Result] {
	if budget <= 0 {
		budget = defaultPrefetchBytes
	}
	return func(yield func(Item, Result) bool) {
		ctx, cancel := context.WithCancel(ctx)
		p := prefetcher{
			getMany:    func(items []Item, dst []byte) []Result { return c.GetMany(ctx, items, dst, opts...) },
			err:        func() error { return c.interrupted(ctx, "prefetch") },
			bufferSize: budget / prefetchDepth,
			batchItems: firstPrefetchItems,
		}
		defer p.wait()
		defer cancel()
		for item := range items {
			if !p.add(item, yield) {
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

// interrupted returns an error if ctx is done or the Client is closed.
func (c *Client) interrupted(ctx context.Context, op string) error {
	if ctx.Err() == nil && c.cluster.Context().Err() == nil {
		return nil
	}
	return c.cluster.AbortError(ctx, op, "interrupted", nil)
}

// prefetcher is the state of one iteration of Prefetch.
type prefetcher struct {
	getMany    func(items []Item, dst []byte) []Result
	err        func() error // returns the reason to end the iteration early, if any
	bufferSize int
	batchItems int

	ring     [prefetchDepth]prefetchBatch
	filling  int    // index of the batch being filled; the next in the ring is the oldest
	oversize []byte // holds a value that exceeds bufferSize
}

type prefetchBatch struct {
	items   []Item
	buffer  []byte
	results []Result
	reading sync.WaitGroup
}

// wait waits for the reads in flight.
func (p *prefetcher) wait() {
	for i := range p.ring {
		p.ring[i].reading.Wait()
	}
}

// add adds an item to the newest batch, and advances if that batch is full. It reports whether the
// iteration continues.
func (p *prefetcher) add(item Item, yield func(Item, Result) bool) bool {
	item.Key = bytes.Clone(item.Key)
	item.Handle = bytes.Clone(item.Handle)
	b := &p.ring[p.filling]
	b.items = append(b.items, item)
	return len(b.items) < p.batchItems || p.advance(yield)
}

// advance starts reading the newest batch, then yields the results of the oldest batch and resets
// that batch for reuse. It reports whether the iteration continues.
func (p *prefetcher) advance(yield func(Item, Result) bool) bool {
	if b := &p.ring[p.filling]; len(b.items) > 0 {
		if b.buffer == nil {
			b.buffer = make([]byte, p.bufferSize)
		}
		b.reading.Go(func() { b.results = p.getMany(b.items, b.buffer) })
	}
	p.filling = (p.filling + 1) % prefetchDepth
	b := &p.ring[p.filling]
	b.reading.Wait()
	total := 0
	for i, item := range b.items {
		if errors.Is(b.results[i].Err, ErrTooSmall) {
			p.reread(b, i)
		}
		if err := p.err(); err != nil {
			yield(item, Result{Err: err})
			return false
		}
		r := b.results[i]
		total += len(r.Value.Data)
		if !yield(item, Result{Value: r.Value, Err: r.Err}) {
			return false
		}
	}
	if n := len(b.items); n > 0 {
		// Size the next batch to fill three quarters of its buffer, since value sizes vary. Grow at
		// most eightfold, because an average over few values is unreliable.
		average := total/n + 1
		p.batchItems = max(1, min(p.bufferSize/4*3/average, 8*n, maxPrefetchItems))
	}
	b.items = b.items[:0]
	return true
}

// reread reads item i again because its value did not fit in the batch's buffer. The caller is done
// with the earlier values, so the buffer is reused for item i and as many of the following items as
// are known to fit.
func (p *prefetcher) reread(b *prefetchBatch, i int) {
	end := i
	free := p.bufferSize
	for end < len(b.items) && b.results[end].size() <= free {
		free -= b.results[end].size()
		end++
	}
	if end > i {
		copy(b.results[i:], p.getMany(b.items[i:end], b.buffer))
		for j := end; j < len(b.items); j++ {
			if r := &b.results[j]; r.Err == nil { // reusing the buffer may have overwritten this value
				*r = Result{Err: &TooSmallError{Size: r.size()}}
			}
		}
	}
	r := &b.results[i]
	if errors.Is(r.Err, ErrTooSmall) && r.size() <= len(p.oversize) {
		*r = p.getMany(b.items[i:i+1], p.oversize)[0]
	}
	if errors.Is(r.Err, ErrTooSmall) {
		*r = p.getMany(b.items[i:i+1], nil)[0]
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
