package write

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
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
// append and applies in one batch.
const (
	maxRunWrites     = 32
	maxRunBytes      = 768 << 10 // a run takes no further put once it has this size
	maxRunValueBytes = 256 << 10
)

// A Batch is a list of writes, and the functions that define what each of them does.
type Batch struct {
	Entries []kvd.Entry // a delete has no Value
	// Write performs entry i on its own.
	Write func(i int) (version uint64, err error)

	// Request, if set, returns the put for an entry that is small enough to be sent together with
	// others. Outcome interprets the response to such a put.
	Request func(i int) *kvdv1.PutRequest
	Outcome func(*kvdv1.WriteResponse) (version uint64, err error)
}

// small reports whether an entry can join a writeRun with others.
func (s *Sender) small(b *Batch, e kvd.Entry) bool {
	limit := min(maxRunValueBytes, cmp.Or(s.cluster.Namespace().MaxValue, layout.ChunkSize))
	return b.Request != nil && len(e.Value) <= limit && s.cluster.Namespace().CheckKey(e.Key) == nil
}

// writeRun writes the entries of r and sets their results.
func (s *Sender) writeRun(ctx context.Context, b *Batch, r *writeRun, results []kvd.WriteResult) {
	if len(r.indexes) == 1 {
		i := r.indexes[0]
		results[i].Version, results[i].Err = b.Write(i)
		return
	}
	_ = s.window.Do(ctx, r.bytes, func() error { return s.putRun(ctx, b, r, results) })
}

// writeRun is a set of entries with distinct keys in one shard. One goroutine writes them.
type writeRun struct {
	sh      *session.Shard
	indexes []int     // positions in the batch
	bytes   int       // total size of the values
	after   *writeRun // an earlier writeRun that writes one of these keys and must finish first
	done    sync.WaitGroup
}

func (r *writeRun) full() bool { return len(r.indexes) == maxRunWrites || r.bytes >= maxRunBytes }

// planRuns divides the entries into writeRuns by shard. An entry gets its own writeRun unless it is small,
// or if an earlier entry has the same key.
func (s *Sender) planRuns(b *Batch) (runs []*writeRun) {
	open := map[*session.Shard]*writeRun{}
	latest := make(map[layout.KeyHash]*writeRun, len(b.Entries))
	for i, e := range b.Entries {
		hash, sh := s.cluster.Namespace().HashKey(e.Key)
		r, after := open[sh], latest[hash]
		if alone := after != nil || !s.small(b, e); alone || r == nil || r.full() {
			r = &writeRun{sh: sh, after: after}
			runs = append(runs, r)
			if !alone {
				open[sh] = r
			}
		}
		r.indexes = append(r.indexes, i)
		r.bytes += len(e.Value)
		latest[hash] = r
	}
	return runs
}

// WriteMany performs the writes of a batch concurrently and returns their results in order. Entries
// with the same key are written in order.
func (s *Sender) WriteMany(ctx context.Context, b *Batch) []kvd.WriteResult {
	var (
		results = make([]kvd.WriteResult, len(b.Entries))
		window  = semaphore.NewWeighted(maxBatchBytes)
		shards  = map[*session.Shard]*semaphore.Weighted{}
		// down holds, for each shard that timed out or is read-only, the error with which its
		// remaining writes fail immediately instead of waiting for a full CallTimeout each.
		down sync.Map
		wg   sync.WaitGroup
	)
	for _, r := range s.planRuns(b) {
		cost := int64(min(max(r.bytes, len(r.indexes)*(maxBatchBytes/maxBatchWrites)), maxBatchBytes/2))
		if shards[r.sh] == nil {
			shards[r.sh] = semaphore.NewWeighted(maxShardWrites)
		}
		shardWindow, writes := shards[r.sh], int64(len(r.indexes))
		if shardWindow.Acquire(ctx, writes) != nil || window.Acquire(ctx, cost) != nil {
			failWrites(results, r.indexes, s.cluster.AbortError(ctx, "write", "not started", nil))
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
			if err, ok := down.Load(r.sh); ok {
				failWrites(results, r.indexes, err.(error))
				return
			}
			s.writeRun(ctx, b, r, results)
			for _, i := range r.indexes {
				switch err := results[i].Err; {
				case errors.Is(err, kvd.ErrDirtyLimit): // the shard answers, and may have room for later writes
				case errors.Is(err, kvd.ErrReadOnly):
					down.Store(r.sh, err)
				case errors.Is(err, context.DeadlineExceeded), errors.Is(err, kvd.ErrOutcomeUnknown):
					notSent := fmt.Errorf("%w: not sent because another write to shard %d failed: %v",
						kvd.ErrUnavailable, r.sh.ID, err)
					down.Store(r.sh, conn.WithContextError(notSent, err))
				}
			}
		})
	}
	wg.Wait()
	return results
}

func failWrites(results []kvd.WriteResult, indexes []int, err error) {
	for _, i := range indexes {
		results[i].Err = err
	}
}

// putRun sends all puts of a writeRun together and returns the first error of that attempt. It
// retries each put that got no result individually, with the same writer ID and sequence number.
func (s *Sender) putRun(ctx context.Context, b *Batch, r *writeRun, results []kvd.WriteResult) (err error) {
	registration, cancel := s.cluster.WithDeadline(ctx)
	defer cancel()
	calls := make([]*writeCall, 0, len(r.indexes))
	for j, i := range r.indexes {
		w := s.newPut(b.Request(i))
		w.bulk = true
		if w.ticket, err = w.nextTicket(registration); err != nil {
			failWrites(results, r.indexes[j:], err)
			break
		}
		calls = append(calls, w)
	}
	attempt := func(ctx context.Context, n *session.Node, remote *conn.Remote) (first error) {
		for _, w := range calls {
			if err := w.seq.check(remote); err != nil {
				return err
			}
		}
		pending := make([]Pending, len(calls))
		for j, w := range calls {
			*w.stamp = w.seq.Stamp(w.ticket)
			w.sent = 1
			pending[j] = s.streams.Start(ctx, remote, &w.frame)
		}
		for j, w := range calls {
			if resp, err := pending[j].Wait(ctx); err != nil {
				first = cmp.Or(first, err)
				if conn.MayHaveApplied(err) {
					w.markAmbiguous()
				}
			} else if resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED {
				w.seq.Release(w.ticket)
				result := &results[r.indexes[j]]
				w.finish(resp, n)
				result.Version, result.Err = b.Outcome(resp)
				calls[j] = nil
			}
		}
		return first
	}
	err = cmp.Or(err, ctx.Err(), s.cluster.Context().Err())
	if err == nil {
		err = session.LeaderCall{Cluster: s.cluster, Shard: r.sh, Bulk: true}.Try(ctx, attempt)
	}
	if conn.Overloaded(err) {
		s.cluster.Pause(ctx, conn.RetryAfter(err))
	}
	var retries sync.WaitGroup
	for j, w := range calls {
		if result := &results[r.indexes[j]]; w != nil {
			retries.Go(func() {
				resp, err := w.run(ctx)
				if err != nil {
					result.Err = err
					return
				}
				result.Version, result.Err = b.Outcome(resp)
			})
		}
	}
	retries.Wait()
	return err
}
