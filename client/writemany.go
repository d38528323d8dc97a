package client

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/semaphore"
)

// A batch keeps at most this many writes and value bytes in flight. That is enough for the nodes to
// share each log sync among many writes.
const (
	maxBatchWrites = 256
	maxBatchBytes  = 32 << 20
)

// Entry is a key and the value to store under it.
type Entry struct {
	Key, Value []byte
}

// WriteResult is the outcome for one key of a PutMany or DeleteMany.
type WriteResult struct {
	Version uint64
	Err     error
}

// PutMany stores the entries concurrently and returns their results in the same order. The batch is
// not atomic: each entry succeeds or fails like a [Client.Put] with opts. Entries with the same key
// are written in order.
//
// PutMany bounds the data in flight and waits for overloaded nodes, so a batch may have any size.
// If ctx has no deadline, Config.CallTimeout applies to each write.
func (c *Client) PutMany(ctx context.Context, entries []Entry, opts ...WriteOption) []WriteResult {
	opts = append([]WriteOption{{bulk: true}}, opts...)
	return c.writeMany(ctx, entries, func(e Entry) (uint64, error) { return c.Put(ctx, e.Key, e.Value, opts...) })
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []WriteResult {
	entries := make([]Entry, len(keys))
	for i, key := range keys {
		entries[i].Key = key
	}
	return c.writeMany(ctx, entries, func(e Entry) (uint64, error) { return c.Delete(ctx, e.Key, opts...) })
}

func (c *Client) writeMany(ctx context.Context, entries []Entry, write func(Entry) (uint64, error)) []WriteResult {
	var (
		results = make([]WriteResult, len(entries))
		window  = semaphore.NewWeighted(maxBatchBytes)
		// latest maps each key to a channel that is closed when the key's last write has finished.
		latest sync.Map
		// down holds the errors of shards that timed out. Their remaining writes fail immediately
		// instead of waiting for a full CallTimeout each.
		down sync.Map
		wg   sync.WaitGroup
	)
	for i, e := range entries {
		cost := int64(min(max(len(e.Value), maxBatchBytes/maxBatchWrites), maxBatchBytes/2))
		if window.Acquire(ctx, cost) != nil {
			results[i].Err = c.abortError(ctx, "write", "not started", nil)
			continue
		}
		done := make(chan struct{})
		previous, duplicate := latest.Swap(string(e.Key), done)
		wg.Go(func() {
			defer window.Release(cost)
			defer latest.CompareAndDelete(string(e.Key), done)
			defer close(done)
			if duplicate {
				<-previous.(chan struct{})
			}
			r, shard := &results[i], c.ShardOf(e.Key)
			if cause, ok := down.Load(shard); ok {
				r.Err = fmt.Errorf("%w: not sent because another write to shard %d failed: %v", ErrUnavailable, shard, cause)
				return
			}
			r.Version, r.Err = write(e)
			if errors.Is(r.Err, context.DeadlineExceeded) || errors.Is(r.Err, ErrOutcomeUnknown) {
				down.Store(shard, r.Err)
			}
		})
	}
	wg.Wait()
	return results
}
