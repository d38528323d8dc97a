package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

const (
	// maxRoundKeys and maxRoundBytes limit the number of keys and the scratch memory in one round,
	// the group of keys that GetMany reads together.
	maxRoundKeys  = 256
	maxRoundBytes = 8 << 20
	// maxSingleGets limits the concurrency of GetMany's fallback to individual gets.
	maxSingleGets = 8
)

// GetMany reads several keys and returns their results in the same order. It batches the READs to
// each node and shares one quorum check among the keys of a shard.
//
// The result is not a snapshot; the consistency guarantee applies to each key separately. Session
// and Stale reads, and hits in an immutable namespace, are served by the nearest suitable replica.
func (c *Client) GetMany(ctx context.Context, keys [][]byte, opts ...ReadOption) []Result {
	return c.getMany(ctx, keys, nil, opts)
}

// getMany implements GetMany and its variants.
func (c *Client) getMany(ctx context.Context, keys [][]byte, pack *packer, opts []ReadOption) []Result {
	if c.Origin() != "" {
		return c.getManyCached(ctx, keys, pack, opts)
	}
	results, left := c.getBatched(ctx, keys, pack, opts)
	for i := range results {
		if _, ok := results[i].Err.(*chunked); ok {
			left = append(left, i)
		}
	}
	if len(left) > 0 {
		c.getIndividually(ctx, keys, pack, results, left, opts)
	}
	return results
}

// multiGet holds the state of one GetMany call, which reads its keys in several batches (rounds).
type multiGet struct {
	c           *Client
	ctx         context.Context
	consistency Consistency
	anyReplica  bool // reads need not go to the leader
	now         time.Time
	keys        [][]byte
	pack        *packer // nil unless all values go into one slice, as in GetManyPacked
	results     []Result

	again []int // indexes of keys to retry in another batch
	left  []int // indexes of keys to read individually
}

// getBatched reads keys in batches and returns the indexes of those that must be read individually.
// For a value stored as chunks, it sets the result's error to a *chunked.
func (c *Client) getBatched(
	ctx context.Context, keys [][]byte, pack *packer, opts []ReadOption,
) (results []Result, left []int) {
	results = make([]Result, len(keys))
	pending := make([]int, 0, len(keys))
	for i, key := range keys {
		if err := c.cluster.CheckKey(key); err != nil {
			results[i].Err = err
		} else if results[i].Err == nil {
			pending = append(pending, i)
		}
	}
	if c.cfg.Transport == TransportGRPC || !c.cluster.Namespace().OneSided {
		return results, pending
	}
	m := &multiGet{c: c, ctx: ctx, now: c.cfg.Clock.Now(), keys: keys, pack: pack, results: results}
	m.consistency = c.readOptions(opts)
	m.anyReplica = m.consistency != Linearizable || c.cluster.Namespace().Immutable
	for range 2 {
		for indexes := range slices.Chunk(pending, maxRoundKeys) {
			if ctx.Err() == nil {
				m.runRound(indexes)
			} else {
				m.left = append(m.left, indexes...) // getIndividually will report ctx's error
			}
		}
		pending, m.again, m.anyReplica = m.again, nil, false
	}
	return results, append(m.left, pending...)
}

// getIndividually reads the keys that batching did not resolve.
func (c *Client) getIndividually(
	ctx context.Context, keys [][]byte, pack *packer, results []Result, left []int, opts []ReadOption,
) {
	work := make(chan int, len(left))
	for _, i := range left {
		work <- i
	}
	close(work)
	// Once a get times out, fail the shard's remaining keys immediately. Otherwise each would wait
	// for a full CallTimeout.
	var down sync.Map
	var wg sync.WaitGroup
	for range min(maxSingleGets, len(left)) {
		wg.Go(func() {
			for i := range work {
				_, sh := c.cluster.HashKey(keys[i])
				if err, is := down.Load(sh.ID); is && c.cluster.CheckKey(keys[i]) == nil {
					results[i].Err = err.(error)
					continue
				}
				switch {
				case pack != nil:
					results[i] = pack.get(ctx, c, keys[i], nil, opts)
				default:
					results[i].Value, results[i].Err = c.GetInto(ctx, keys[i], nil, opts...)
				}
				if err := results[i].Err; errors.Is(err, ErrUnavailable) && errors.Is(err, context.DeadlineExceeded) {
					down.Store(sh.ID, err)
				}
			}
		})
	}
	wg.Wait()
}
