package jobs

import (
	"context"
	"iter"
	"math"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// minBatches is how many batches a job may have in flight for a node, however small that is.
const minBatches = 4

// An object tracks the progress of one of the origin's objects while a job has the nodes load, locate
// or evict its chunks.
type object struct {
	index.Entry
	// pending is the number of the object's chunks that have no outcome yet.
	pending int64
	failed  bool
}

// chunk is one chunk of an object, and the outcome of the latest request for it.
type chunk struct {
	chunks.Chunk
	object *object
	size   int64
}

// requests returns the chunks.Chunk that each chunk of a batch embeds.
func requests(batch []*chunk) []*chunks.Chunk {
	all := make([]*chunks.Chunk, len(batch))
	for i, c := range batch {
		all[i] = &c.Chunk
	}
	return all
}

// A dispatcher groups the chunks of a job into batches, and asks the nodes to load them into the
// cache, to report whether they are cached, or to drop them. It is safe for concurrent use.
type dispatcher struct {
	reader      *chunks.Reader
	cache       Cache
	namespace   uint32
	revision    string
	capacity    func(node uint64) *kvdv1.NodeCapacity
	maxInFlight int // batches, on all nodes

	fetches atomic.Int64 // chunks read from the origin
}

// newDispatcher returns a dispatcher for an attempt at a job, whose progress must already name the
// revision that the job works on.
func (s *Service) newDispatcher(r *run) *dispatcher {
	return &dispatcher{
		reader:      s.cfg.Chunks,
		cache:       s.cfg.Cache,
		namespace:   r.ns.GetId(),
		revision:    r.snapshot().Revision,
		capacity:    s.cfg.Capacity,
		maxInFlight: s.cfg.JobRequests,
	}
}

// batchLimits limit the batches of one pass over a job's objects.
type batchLimits struct {
	inFlight int   // on all nodes
	bytes    int64 // in each batch
}

func (d *dispatcher) minInFlight() int { return minBatches * max(len(d.reader.Nodes()), 1) }

// warmLimits returns the limits for loading chunks at a rate in bytes per second, or at full speed if
// that is zero.
func (d *dispatcher) warmLimits(rate int64) batchLimits {
	// A job pauses for its rate only between batches, so all that it has in flight is one burst.
	burst := int64(math.MaxInt64)
	if rate > 0 {
		burst = rate / 4
	}
	fullBatches := min(burst/layout.MaxFetchBytes, int64(d.maxInFlight))
	inFlight := max(int(fullBatches), d.minInFlight())
	return batchLimits{inFlight: inFlight, bytes: min(burst/int64(inFlight), layout.MaxFetchBytes)}
}

// A nodeQueue holds the batch that is being filled for a node, and limits those in flight to the
// node's window. That counts chunks, because each small object takes a request to the origin.
type nodeQueue struct {
	open     batch
	window   int64
	inFlight *semaphore.Weighted
}

func (d *dispatcher) newQueue(node uint64) *nodeQueue {
	window := layout.RunChunks * int64(max(d.capacity(node).GetReadRequests(), minBatches))
	return &nodeQueue{window: window, inFlight: semaphore.NewWeighted(window)}
}

// chunksOf yields every chunk of every object, in order.
func chunksOf(ctx context.Context, entries iter.Seq2[index.Entry, error]) iter.Seq2[*chunk, error] {
	return func(yield func(*chunk, error) bool) {
		for e, err := range entries {
			if err == nil {
				err = ctx.Err()
			}
			if err != nil {
				yield(nil, err)
				return
			}
			m := layout.Manifest{Size: e.Size, ChunkSize: layout.ChunkSize}
			o := &object{Entry: e, pending: m.Chunks()}
			listed := origin.Object{Key: e.Key, Size: e.Size, Version: e.Version}
			for i := range m.Chunks() {
				c := &chunk{
					Chunk:  chunks.Chunk{Object: listed, Index: i},
					object: o,
					size:   int64(m.ChunkLen(i)),
				}
				if !yield(c, nil) {
					return
				}
			}
		}
	}
}

// batch holds chunks for one request.
type batch struct {
	chunks   []*chunk
	bytes    int64
	keyBytes int
}

// maxKeyBytes limits the total length of a batch's keys, to keep its request within the size limit
// of a gRPC message.
const maxKeyBytes = 256 << 10

// fits reports whether the batch has room for c and the rest of its run. A run that is divided between
// two batches would take two requests to the origin.
func (b *batch) fits(c *chunk, maxBytes int64) bool {
	toEndOfRun := (layout.RunChunks - c.Index%layout.RunChunks) * layout.ChunkSize
	needed := min(toEndOfRun, c.Object.Size-c.Index*layout.ChunkSize)
	return len(b.chunks) == 0 ||
		(len(b.chunks) < layout.MaxCacheBatch && needed <= maxBytes-b.bytes && b.keyBytes < maxKeyBytes)
}

func (b *batch) add(c *chunk) {
	b.chunks = append(b.chunks, c)
	b.bytes += c.size
	b.keyBytes += len(c.object.Key) + len(c.object.Version)
}

// sendToOwners sends a request for every chunk of the listed objects to its owner, in key order and
// in batches within the limits. It passes the finished batches to done, concurrently, and stops if
// that fails.
func (d *dispatcher) sendToOwners(
	ctx context.Context, view index.View, mode kvdv1.FetchRequest_Mode, limits batchLimits,
	done func(context.Context, []*chunk) error,
) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(limits.inFlight)
	flush := func(q *nodeQueue) {
		chunks := q.open.chunks
		q.open = batch{}
		weight := min(int64(len(chunks)), q.window/minBatches)
		if err := q.inFlight.Acquire(ctx, weight); err != nil {
			group.Go(func() error { return err })
			return
		}
		group.Go(func() error {
			defer q.inFlight.Release(weight)
			if err := d.send(ctx, mode, chunks); err != nil {
				return err
			}
			return done(ctx, chunks)
		})
	}
	nodes := d.reader.Nodes()
	queues := map[uint64]*nodeQueue{}
	for c, err := range chunksOf(ctx, view.All(ctx)) {
		if err != nil {
			group.Go(func() error { return err })
			break
		}
		node := d.reader.Owner(nodes, d.namespace, c.Object.Key, c.Index)
		if queues[node] == nil {
			queues[node] = d.newQueue(node)
		}
		q := queues[node]
		if !q.open.fits(c, limits.bytes) {
			flush(q)
		}
		q.open.add(c)
	}
	for _, q := range queues {
		flush(q)
	}
	return group.Wait()
}
