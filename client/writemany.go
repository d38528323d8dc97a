package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/writer"
	"github.com/kvd-io/kvd/storage/layout"
)

// A batch keeps at most this many writes and value bytes in flight. That is enough for the nodes to
// share each log sync among many writes.
const (
	maxBatchWrites = 1024
	maxBatchBytes  = 32 << 20
)

// maxShardWrites limits a batch's writes in flight to one shard. It is well below the 1,024 results
// that a shard retains per writer, so that newer results cannot evict the one needed to deduplicate
// a retry.
const maxShardWrites = 256

// Small puts to one shard are sent together as a writeRun, which the leader replicates in one Raft
// append.
const (
	maxRunWrites     = 32
	maxRunValueBytes = 8 << 10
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
	o, err := mergeWriteOptions(opts)
	small := func(e Entry) bool {
		return err == nil && len(e.Value) <= min(maxRunValueBytes, c.inlineLimit()) && c.cluster.CheckKey(e.Key) == nil
	}
	return c.writeMany(ctx, entries, small, func(r *writeRun, results []WriteResult) {
		if i := r.indexes[0]; len(r.indexes) == 1 {
			results[i].Version, results[i].Err = c.Put(ctx, entries[i].Key, entries[i].Value, opts...)
			return
		}
		_ = c.bulk.Do(ctx, r.bytes, func() error { return c.putRun(ctx, r, entries, o, results) })
	})
}

// DeleteMany is like [Client.PutMany], but each key is removed as by [Client.Delete].
func (c *Client) DeleteMany(ctx context.Context, keys [][]byte, opts ...WriteOption) []WriteResult {
	entries := make([]Entry, len(keys))
	for i, key := range keys {
		entries[i].Key = key
	}
	return c.writeMany(ctx, entries, func(Entry) bool { return false }, func(r *writeRun, results []WriteResult) {
		i := r.indexes[0]
		results[i].Version, results[i].Err = c.Delete(ctx, keys[i], opts...)
	})
}

// writeRun is a set of entries with distinct keys in one shard. One goroutine writes them.
type writeRun struct {
	sh      *session.Shard
	indexes []int     // positions in the batch
	bytes   int       // total size of the values
	after   *writeRun // an earlier writeRun that writes one of these keys and must finish first
	done    sync.WaitGroup
}

// planRuns divides the entries into writeRuns by shard. An entry gets its own writeRun if the small
// callback returns false for it, or if an earlier entry has the same key.
func (c *Client) planRuns(entries []Entry, small func(Entry) bool) (runs []*writeRun) {
	open := map[*session.Shard]*writeRun{}
	latest := make(map[layout.KeyHash]*writeRun, len(entries))
	for i, e := range entries {
		hash, sh := c.cluster.HashKey(e.Key)
		r, after := open[sh], latest[hash]
		if alone := after != nil || !small(e); alone || r == nil || len(r.indexes) == maxRunWrites {
			r = &writeRun{sh: sh, after: after}
			runs = append(runs, r)
			if !alone {
				open[sh] = r
			}
		}
		r.indexes, r.bytes, latest[hash] = append(r.indexes, i), r.bytes+len(e.Value), r
	}
	return runs
}

// writeMany groups the entries into writeRuns and passes them concurrently to the write callback,
// which must set the result of each entry in its group.
func (c *Client) writeMany(
	ctx context.Context, entries []Entry, small func(Entry) bool, write func(*writeRun, []WriteResult),
) []WriteResult {
	var (
		results = make([]WriteResult, len(entries))
		window  = semaphore.NewWeighted(maxBatchBytes)
		shards  = map[*session.Shard]*semaphore.Weighted{}
		// down holds the errors of shards that timed out. Their remaining writes fail immediately
		// instead of waiting for a full CallTimeout each.
		down sync.Map
		wg   sync.WaitGroup
	)
	for _, r := range c.planRuns(entries, small) {
		cost := int64(min(max(r.bytes, len(r.indexes)*(maxBatchBytes/maxBatchWrites)), maxBatchBytes/2))
		if shards[r.sh] == nil {
			shards[r.sh] = semaphore.NewWeighted(maxShardWrites)
		}
		shardWindow, writes := shards[r.sh], int64(len(r.indexes))
		if shardWindow.Acquire(ctx, writes) != nil || window.Acquire(ctx, cost) != nil {
			failWrites(results, r.indexes, c.cluster.AbortError(ctx, "write", "not started", nil))
			continue
		}
		r.done.Add(1)
		wg.Go(func() {
			defer shardWindow.Release(writes)
			defer window.Release(cost)
			defer r.done.Done()
			if r.after != nil {
				r.after.done.Wait()
			}
			if cause, ok := down.Load(r.sh); ok {
				failWrites(results, r.indexes,
					fmt.Errorf("%w: not sent because another write to shard %d failed: %v", ErrUnavailable, r.sh.ID, cause))
				return
			}
			write(r, results)
			for _, i := range r.indexes {
				if err := results[i].Err; errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrOutcomeUnknown) {
					down.Store(r.sh, err)
				}
			}
		})
	}
	wg.Wait()
	return results
}

func failWrites(results []WriteResult, indexes []int, err error) {
	for _, i := range indexes {
		results[i].Err = err
	}
}

// putRun sends all puts of a writeRun together and returns the first error of that attempt. It
// retries each put that got no result individually, with the same writer ID and sequence number.
func (c *Client) putRun(ctx context.Context, r *writeRun, entries []Entry, o WriteOption, results []WriteResult) (err error) {
	ctx, cancel := c.cluster.WithDeadline(ctx)
	defer cancel()
	calls := make([]*writeCall, 0, len(r.indexes))
	for j, i := range r.indexes {
		w := c.newPut(entries[i].Key, entries[i].Value, false, o)
		if w.ticket, err = c.nextTicket(ctx, r.sh, w.op); err != nil {
			failWrites(results, r.indexes[j:], err)
			break
		}
		calls = append(calls, w)
	}
	attempt := func(ctx context.Context, n *session.Node, remote *conn.Remote) (first error) {
		pending := make([]writer.Pending, len(calls))
		for j, w := range calls {
			*w.stamp, w.sent = c.sequencers[r.sh.ID].Stamp(w.ticket), 1
			pending[j] = c.writes.Start(ctx, remote, &w.frame)
		}
		for j, w := range calls {
			if resp, err := pending[j].Wait(ctx); err != nil {
				first = cmp.Or(first, err)
				if conn.MayHaveApplied(err) {
					w.markAmbiguous()
				}
			} else if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED {
				c.sequencers[r.sh.ID].Release(w.ticket)
				result := &results[r.indexes[j]]
				result.Version, result.Err = w.outcome(resp, n)
				calls[j] = nil
			}
		}
		return first
	}
	if err = cmp.Or(err, ctx.Err(), c.cluster.Context().Err()); err == nil {
		err = (&session.LeaderCall{Cluster: c.cluster, Shard: r.sh}).Try(ctx, attempt)
	}
	if conn.Overloaded(err) {
		c.cluster.Pause(ctx, conn.RetryAfter(err))
	}
	var retries sync.WaitGroup
	for j, w := range calls {
		if result := &results[r.indexes[j]]; w != nil {
			retries.Go(func() { result.Version, result.Err = w.run(ctx) })
		}
	}
	retries.Wait()
	return err
}
