package revision

import (
	"context"
	"iter"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// requestsPerNode is how many requests a job has in flight for each node of the cluster.
const requestsPerNode = 4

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
	reader    *chunks.Reader
	cache     Cache
	namespace uint32
	revision  string

	fetches atomic.Int64 // chunks read from the origin
}

// newDispatcher returns a dispatcher for an attempt at a job, whose progress must already name the
// revision that the job works on.
func (s *Service) newDispatcher(r *run) *dispatcher {
	return &dispatcher{reader: s.cfg.Chunks, cache: s.cfg.Cache, namespace: r.ns.GetId(), revision: r.snapshot().Revision}
}

func (d *dispatcher) parallelism() int { return requestsPerNode * max(len(d.reader.Nodes()), 1) }

// chunksOf yields every chunk of every object in a view of a listing, in key order.
func chunksOf(ctx context.Context, view index.View) iter.Seq2[*chunk, error] {
	return func(yield func(*chunk, error) bool) {
		for e, err := range view.All(ctx) {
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

func (b *batch) fits(c *chunk, maxBytes int64) bool {
	return len(b.chunks) == 0 ||
		(len(b.chunks) < layout.MaxCacheBatch && c.size <= maxBytes-b.bytes && b.keyBytes < maxKeyBytes)
}

func (b *batch) add(c *chunk) {
	b.chunks = append(b.chunks, c)
	b.bytes += c.size
	b.keyBytes += len(c.object.Key) + len(c.object.Version)
}

// sendToOwners sends a request for every chunk of the listed objects to the node assigned to cache
// it, in key order and in batches of at most maxBytes. It passes the finished batches to done,
// concurrently, and stops if that fails.
func (d *dispatcher) sendToOwners(
	ctx context.Context, view index.View, mode kvdv1.FetchRequest_Mode, maxBytes int64,
	done func(context.Context, []*chunk) error,
) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(d.parallelism())
	flush := func(b *batch) {
		chunks := b.chunks
		*b = batch{}
		group.Go(func() error {
			if err := d.send(ctx, mode, chunks); err != nil {
				return err
			}
			return done(ctx, chunks)
		})
	}
	nodes := d.reader.Nodes()
	open := map[uint64]*batch{}
	for c, err := range chunksOf(ctx, view) {
		if err != nil {
			group.Go(func() error { return err })
			break
		}
		node := d.reader.Owner(nodes, d.namespace, c.Object.Key, c.Index)
		if open[node] == nil {
			open[node] = &batch{}
		}
		if !open[node].fits(c, maxBytes) {
			flush(open[node])
		}
		open[node].add(c)
	}
	for _, b := range open {
		flush(b)
	}
	return group.Wait()
}

// dropEverywhere removes the cached chunks of the listed objects from all nodes.
func (d *dispatcher) dropEverywhere(ctx context.Context, view index.View) error {
	var b batch
	flush := func() {
		d.cache.DropEverywhere(ctx, d.namespace, requests(b.chunks))
		b = batch{}
	}
	for c, err := range chunksOf(ctx, view) {
		if err != nil {
			return err
		}
		if !b.fits(c, layout.MaxCacheBatch*layout.ChunkSize) {
			flush()
		}
		b.add(c)
	}
	flush()
	return ctx.Err()
}
