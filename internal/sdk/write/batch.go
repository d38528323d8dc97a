package write

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A call of WriteMany keeps at most this many requests and bytes in flight. That is enough for the
// nodes to share each log sync among many writes.
const (
	maxCallRequests = 1024
	maxCallBytes    = 32 << 20
)

// maxShardRequests limits a call's requests in flight to one shard. It is well below the 1,024 results
// that a shard retains per writer, so that newer results cannot evict the one needed to deduplicate
// a retry.
const maxShardRequests = 256

const (
	// maxBatchedValueBytes is the size of the largest value that joins a batch.
	maxBatchedValueBytes = 256 << 10
	// writeCostBytes is what each write of a batch counts for in the congestion window besides its
	// size. Without it, the smallest window would hold a hundred thousand deletes.
	writeCostBytes = 256
	// maxSeparateWrites limits the writes in flight of a batch that is sent again key by key.
	maxSeparateWrites = 32
)

// A Guard calls send with the value for a request's locked_at field; see lock.Table.Guard.
type Guard func(send func(lockedAt uint64) (*kvdv1.WriteResponse, error)) (*kvdv1.WriteResponse, error)

// A List is the argument of WriteMany: some writes, and the functions that define what they do.
type List struct {
	Entries []kvd.Entry // a delete has no Value
	// Write performs entry i on its own.
	Write func(i int) (version uint64, err error)
	// Template is nil if every entry needs a request of its own.
	Template *Template
}

// A Template describes how the entries of a List are written in batches.
type Template struct {
	// Exactly one of these functions is set. It returns a new request with everything but a key and a value.
	Put    func() *kvdv1.PutRequest
	Delete func() *kvdv1.DeleteRequest
	// AttributeBytes is the size of the attributes that each put stores.
	AttributeBytes int
	// IsManifest, if set, reports whether the Value of entry i is the manifest of an evictable value.
	IsManifest func(i int) bool

	Guard Guard
	// Outcome interprets the result for one key. It must not retain its argument.
	Outcome func(*kvdv1.WriteResponse) (version uint64, err error)
}

func (t *Template) isManifest(i int) bool { return t.IsManifest != nil && t.IsManifest(i) }

// A batch is a set of entries with distinct keys in one shard, which are sent in one request.
type batch struct {
	sh       *session.Shard
	position int      // among the batches of the list, which start in this order
	indexes  []int    // positions in the list
	bytes    int      // as layout.MaxBatchBytes counts them
	after    []*batch // earlier batches that write some of these keys and must finish first
	done     sync.WaitGroup
}

// accepts reports whether the batch can take an entry of the given size. previous is the latest batch that
// writes the entry's key, or nil. A batch must not wait for one that starts later, which might never be admitted.
func (b *batch) accepts(size int, previous *batch) bool {
	inOrder := previous == nil || previous.position < b.position || (previous == b && chaos.Broken(chaos.KeyTwiceInBatch))
	return inOrder && len(b.indexes) < layout.MaxBatchWrites && b.bytes+size <= layout.MaxBatchBytes
}

// canJoin reports whether entry i can share a batch with others. An invalid one cannot, because the
// leader would refuse them all.
func (s *Sender) canJoin(l *List, i int) bool {
	if l.Template == nil {
		return false
	}
	ns, e := s.cluster.Namespace(), l.Entries[i]
	isChunked := len(e.Value) > cmp.Or(ns.MaxValue, layout.ChunkSize) && !l.Template.isManifest(i)
	isValid := ns.CheckKey(e.Key) == nil && !layout.IsReservedKey(e.Key)
	return isValid && !isChunked && len(e.Value) <= maxBatchedValueBytes
}

// plan divides the entries of a list into batches.
func (s *Sender) plan(l *List) (batches []*batch) {
	ns := s.cluster.Namespace()
	open := map[*session.Shard]*batch{}
	latest := make(map[layout.KeyHash]*batch, len(l.Entries))
	for i, e := range l.Entries {
		hash, sh := ns.HashKey(e.Key)
		size := len(e.Key) + len(e.Value)
		joins := s.canJoin(l, i)
		if joins {
			size += l.Template.AttributeBytes
		}
		b, previous := open[sh], latest[hash]
		if !joins || b == nil || !b.accepts(size, previous) {
			b = &batch{sh: sh, position: len(batches)}
			batches = append(batches, b)
			if joins {
				open[sh] = b
			}
		}
		if previous != nil && previous != b && !slices.Contains(b.after, previous) {
			b.after = append(b.after, previous)
		}
		b.indexes = append(b.indexes, i)
		b.bytes += size
		latest[hash] = b
	}
	return batches
}

// WriteMany performs the writes of a list concurrently and returns their results in order. Entries
// with the same key are written in order.
func (s *Sender) WriteMany(ctx context.Context, l *List) []kvd.WriteResult {
	var (
		results = make([]kvd.WriteResult, len(l.Entries))
		window  = semaphore.NewWeighted(maxCallBytes)
		shards  = map[*session.Shard]*semaphore.Weighted{}
		// down holds, for each shard that timed out or is read-only, the error with which its
		// remaining writes fail immediately instead of waiting for a full CallTimeout each.
		down sync.Map
		wg   sync.WaitGroup
	)
	for _, b := range s.plan(l) {
		cost := int64(min(max(b.cost(), maxCallBytes/maxCallRequests), maxCallBytes/2))
		if shards[b.sh] == nil {
			shards[b.sh] = semaphore.NewWeighted(maxShardRequests)
		}
		shardWindow := shards[b.sh]
		if shardWindow.Acquire(ctx, 1) != nil || window.Acquire(ctx, cost) != nil {
			failWrites(results, b.indexes, s.cluster.AbortError(ctx, "write", "not started", nil))
			continue
		}
		b.done.Add(1)
		wg.Go(func() {
			defer shardWindow.Release(1)
			defer window.Release(cost)
			defer b.done.Done()
			for _, earlier := range b.after {
				earlier.done.Wait()
			}
			if err, ok := down.Load(b.sh); ok {
				failWrites(results, b.indexes, err.(error))
				return
			}
			s.writeBatch(ctx, l, b, results)
			for _, i := range b.indexes {
				switch err := results[i].Err; {
				case err == nil:
				case errors.Is(err, kvd.ErrDirtyLimit): // the shard answers, and may have room for later writes
				case errors.Is(err, kvd.ErrReadOnly):
					down.Store(b.sh, err)
					return
				case errors.Is(err, context.DeadlineExceeded), errors.Is(err, kvd.ErrOutcomeUnknown):
					notSent := fmt.Errorf("%w: not sent because another write to shard %d failed: %v",
						kvd.ErrUnavailable, b.sh.ID, err)
					down.Store(b.sh, conn.WithContextError(notSent, err))
					return
				}
			}
		})
	}
	wg.Wait()
	return results
}

func (b *batch) cost() int { return b.bytes + len(b.indexes)*writeCostBytes }

func failWrites(results []kvd.WriteResult, indexes []int, err error) {
	for _, i := range indexes {
		results[i].Err = err
	}
}

// writeBatch writes the entries of b and sets their results.
func (s *Sender) writeBatch(ctx context.Context, l *List, b *batch, results []kvd.WriteResult) {
	if len(b.indexes) == 1 {
		i := b.indexes[0]
		results[i].Version, results[i].Err = l.Write(i)
		return
	}
	slices.SortFunc(b.indexes, func(i, j int) int {
		return cmp.Or(bytes.Compare(l.Entries[i].Key, l.Entries[j].Key), i-j)
	})
	outcomes, err := s.sendBatch(ctx, l, b)
	switch {
	case errors.Is(err, kvd.ErrQuotaExceeded):
		// The batch as a whole does not fit and has had no effect, but some of its writes may fit.
		var writes errgroup.Group
		writes.SetLimit(maxSeparateWrites)
		for _, i := range b.indexes {
			writes.Go(func() error {
				results[i].Version, results[i].Err = l.Write(i)
				return nil
			})
		}
		_ = writes.Wait() // errors are reported per key
	case err != nil:
		failWrites(results, b.indexes, err)
	default:
		var resp kvdv1.WriteResponse
		for j, i := range b.indexes {
			resp.Outcome = outcomes.GetOutcomes()[j]
			resp.Version = outcomes.GetVersions()[j]
			results[i].Version, results[i].Err = l.Template.Outcome(&resp)
		}
	}
}

// sendBatch sends the entries of b, which must be in the order of their keys, and returns one outcome for each.
func (s *Sender) sendBatch(ctx context.Context, l *List, b *batch) (*kvdv1.BatchResult, error) {
	t := l.Template
	op := "put"
	if t.Delete != nil {
		op = "delete"
	}
	// The batch is encoded after this wait, so that the window also bounds the memory for encodings.
	release, ok := s.window.Acquire(ctx, b.cost())
	if !ok {
		return nil, s.cluster.AbortError(ctx, op, "waiting for earlier writes", nil)
	}
	req := &kvdv1.BatchRequest{Writes: make([]byte, 0, b.bytes+len(b.indexes)*layout.WriteHeaderSize)}
	for _, i := range b.indexes {
		e := l.Entries[i]
		req.Writes = layout.AppendWrite(req.Writes, layout.Write{Key: e.Key, Value: e.Value, Manifest: t.isManifest(i)})
	}
	resp, err := t.Guard(func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		w := s.newCall(op, b.sh)
		if t.Delete != nil {
			del := t.Delete()
			del.LockedAt = lockedAt
			req.Template = &kvdv1.BatchRequest_Delete{Delete: del}
			w.stamp = &del.Writer
		} else {
			put := t.Put()
			put.LockedAt = lockedAt
			req.Template = &kvdv1.BatchRequest_Put{Put: put}
			w.stamp = &put.Writer
		}
		w.frame.Op = &kvdv1.WriteFrame_Batch{Batch: req}
		w.batched = len(b.indexes)
		w.large = b.bytes > largeValueBytes
		w.bulk = true
		return w.run(ctx)
	})
	release(err)
	if err != nil {
		return nil, err
	}
	result := resp.GetBatch()
	if len(result.GetOutcomes()) != len(b.indexes) || len(result.GetVersions()) != len(b.indexes) {
		return nil, fmt.Errorf("%s: %w: a batch of %d writes has the outcome %v and %d results",
			op, kvd.ErrIncompatible, len(b.indexes), resp.GetOutcome(), len(result.GetOutcomes()))
	}
	return result, nil
}

func countApplied(result *kvdv1.BatchResult) (n uint64) {
	for _, outcome := range result.GetOutcomes() {
		if outcome == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
			n++
		}
	}
	return n
}

// DeletePage has a shard's leader delete the next keys with a prefix, and returns its response, whose
// outcome may be a rejection. It sets req.Writer.
func (s *Sender) DeletePage(ctx context.Context, req *kvdv1.DeletePageRequest) (*kvdv1.WriteResponse, error) {
	w := s.newCall("delete", s.cluster.Namespace().Shard(req.GetShard()))
	w.frame.Op = &kvdv1.WriteFrame_DeletePage{DeletePage: req}
	w.stamp = &req.Writer
	return w.run(ctx)
}
