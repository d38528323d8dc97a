package revision

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	requestsPerNode = 4
	// maxOwners is the number of nodes that are asked for a chunk if they cannot use the origin.
	maxOwners = 3
	// failurePenalty is how long the chunks of a node that has failed go to the next best node.
	failurePenalty = 10 * time.Second
)

// object is a listed object whose chunks are being processed.
type object struct {
	index.Entry
	pending int64 // chunks
	failed  bool
}

// chunk is one chunk of an object, and the outcome of the latest request for it.
type chunk struct {
	object *object
	index  int64
	size   int64

	tier kvdv1.Tier
	err  error
}

// fleet sends requests about the chunks of one namespace to the nodes. It is safe for concurrent
// use.
type fleet struct {
	cache   Cache
	scope   layout.CacheScope
	members func() ([]*kvdv1.Member, uint64)

	fetches atomic.Int64 // chunks read from the origin

	mu     sync.Mutex
	failed map[uint64]time.Time // by node
}

func (s *Service) newFleet(ns *kvdv1.NamespaceInfo) *fleet {
	return &fleet{
		cache: s.cfg.Cache, scope: layout.CacheScope{Seed: s.cfg.HashSeed, Namespace: ns.GetId()},
		members: s.cfg.Members, failed: map[uint64]time.Time{},
	}
}

// live returns the nodes that have not failed recently.
func (f *fleet) live() []*kvdv1.Member {
	members, _ := f.members()
	f.mu.Lock()
	defer f.mu.Unlock()
	var nodes []*kvdv1.Member
	for _, m := range members {
		if at, failed := f.failed[m.GetNodeId()]; !failed || time.Since(at) > failurePenalty {
			nodes = append(nodes, m)
		}
	}
	return nodes
}

func (f *fleet) parallelism() int { return requestsPerNode * max(len(f.live()), 1) }

// owner returns the node that clients ask for a chunk, or zero if there are no nodes.
func (f *fleet) owner(nodes []*kvdv1.Member, c *chunk) uint64 {
	return cache.Owner(nodes, f.scope.Placement([]byte(c.object.Key), c.index))
}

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
			for i := range m.Chunks() {
				if !yield(&chunk{object: o, index: i, size: int64(m.ChunkLen(i))}, nil) {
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

// maxKeyBytes keeps a request within the size limit of a gRPC message.
const maxKeyBytes = 256 << 10

func (b *batch) fits(c *chunk, maxBytes int64) bool {
	return len(b.chunks) == 0 || len(b.chunks) < layout.MaxCacheBatch && c.size <= maxBytes-b.bytes && b.keyBytes < maxKeyBytes
}

func (b *batch) add(c *chunk) {
	b.chunks = append(b.chunks, c)
	b.bytes += c.size
	b.keyBytes += len(c.object.Key) + len(c.object.Version)
}

// sendToOwners sends every chunk of the view to its owner, in key order and in batches of at most
// maxBytes. It passes the finished batches to done, concurrently, and stops if that fails.
func (f *fleet) sendToOwners(
	ctx context.Context, view index.View, mode kvdv1.FetchRequest_Mode, maxBytes int64, done func(context.Context, []*chunk) error,
) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(f.parallelism())
	flush := func(b *batch) {
		chunks := b.chunks
		*b = batch{}
		group.Go(func() error {
			if err := f.deliver(ctx, mode, chunks); err != nil {
				return err
			}
			return done(ctx, chunks)
		})
	}
	nodes := f.live()
	open := map[uint64]*batch{}
	for c, err := range chunksOf(ctx, view) {
		if err != nil {
			group.Go(func() error { return err })
			break
		}
		node := f.owner(nodes, c)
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

// send sets the outcomes of the chunks. Those of a node that fails, or that cannot use the origin, go
// to their next owners.
func (f *fleet) send(ctx context.Context, mode kvdv1.FetchRequest_Mode, pending []*chunk) error {
	asked := map[*chunk][]uint64{}
	outages := map[*chunk]error{} // a node that may recover outweighs one that has been denied
	for len(pending) > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		nodes := f.live()
		if len(nodes) == 0 {
			syncutil.Sleep(ctx, time.Second)
			continue
		}
		byOwner := map[uint64][]*chunk{}
		for _, c := range pending {
			untried := slices.DeleteFunc(slices.Clone(nodes), func(m *kvdv1.Member) bool { return slices.Contains(asked[c], m.GetNodeId()) })
			if len(untried) == 0 || len(asked[c]) == maxOwners {
				c.err = cmp.Or(outages[c], c.err)
				continue
			}
			node := f.owner(untried, c)
			byOwner[node] = append(byOwner[node], c)
		}
		pending = nil
		for node, owned := range byOwner {
			if !f.request(ctx, node, mode, owned) {
				pending = append(pending, owned...)
				continue
			}
			for _, c := range owned {
				if originUnavailable(c) {
					outages[c] = c.err
				}
				if originFailed(c) {
					asked[c] = append(asked[c], node)
					pending = append(pending, c)
				} else if c.err == nil && c.tier == kvdv1.Tier_TIER_ORIGIN {
					f.fetches.Add(1)
				}
			}
		}
	}
	return nil
}

// request makes one attempt and reports whether the node answered.
func (f *fleet) request(ctx context.Context, node uint64, mode kvdv1.FetchRequest_Mode, chunks []*chunk) bool {
	req := &kvdv1.FetchRequest{NamespaceId: f.scope.Namespace, Mode: mode}
	for _, c := range chunks {
		req.Chunks = append(req.Chunks, &kvdv1.FetchRequest_Chunk{
			Key: []byte(c.object.Key), Version: []byte(c.object.Version), Size: c.object.Size, Index: c.index,
		})
	}
	resp, err := f.cache.MaintainAt(ctx, node, req)
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_EXHAUSTED {
		syncutil.Sleep(ctx, 100*time.Millisecond)
		return false
	}
	if err != nil || len(resp.GetResults()) != len(chunks) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.failed[node] = time.Now()
		return false
	}
	for i, c := range chunks {
		result := resp.GetResults()[i]
		c.err = nil
		c.tier = result.GetTier()
		if failure := result.GetError(); failure != nil {
			c.err = statusOf(failure)
		}
	}
	return true
}

// dropEverywhere removes the view's chunks from all nodes, since any node may have cached one. It
// skips nodes that fail, where newer data eventually replaces them.
func (f *fleet) dropEverywhere(ctx context.Context, view index.View) error {
	var b batch
	flush := func() {
		var wg sync.WaitGroup
		for _, node := range f.live() {
			copies := make([]*chunk, len(b.chunks)) // each node has its own outcomes
			for i, c := range b.chunks {
				copies[i] = new(*c)
			}
			wg.Go(func() { f.request(ctx, node.GetNodeId(), kvdv1.FetchRequest_MODE_DROP, copies) })
		}
		wg.Wait()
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
