package chunk

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Scope returns the names under which nodes cache the namespace's objects.
func (r *Reader) Scope() layout.CacheScope {
	return layout.CacheScope{Seed: r.cluster.Namespace().Seed, Namespace: r.cluster.Namespace().ID}
}

// placeAll places the parts, and returns pointers to them.
func (r *Reader) placeAll(parts []part) []*part {
	placed := make([]*part, len(parts))
	for i := range parts {
		placed[i] = &parts[i]
		r.place(placed[i])
	}
	return placed
}

// place sets the fields that say where a part is. One without a manifest is cached metadata.
func (r *Reader) place(p *part) {
	if p.manifest != nil && !p.manifest.Cached() && !p.written() && !p.evictable() {
		p.key = layout.ChunkKey(p.ID, p.Index)
		hash, sh := r.cluster.Namespace().HashKey(p.key)
		p.hash = hash
		p.placement = hash
		p.shard = sh.ID
		return
	}
	if p.manifest != nil && p.manifest.OriginKey != "" {
		p.valueKey = []byte(p.manifest.OriginKey)
	}
	p.cacheKey = layout.MakeCacheKey(p.ID, p.Index)
	if p.evictable() {
		p.cacheKey = r.Scope().EvictableKey(p.manifest.EvictableChunk(string(p.valueKey), p.Index))
	}
	p.key = p.cacheKey[:]
	p.hash = layout.HashKey(r.cluster.Namespace().Seed, p.key)
	if p.written() {
		p.placement = layout.PiecePlacement(p.ID, p.Index)
	} else {
		p.placement = r.Scope().Placement(p.valueKey, p.Index)
	}
	p.shard = layout.LocalShard
}

// score ranks the nodes to ask for a part. Any node can fetch a cached chunk. A replicated one is on
// the replicas of its shard, of which only the leader keeps it in memory.
func (r *Reader) score(p *part, n *session.Node) float64 {
	if n == p.through {
		return math.MaxFloat64
	}
	if p.cached() {
		return p.ownerScore(n)
	}
	if n.Idle() {
		return 0 // awaitLeaders has connected to the replicas
	}
	if s := n.Live(); s != nil {
		if r.leads(s, p.shard) {
			return math.MaxFloat64
		}
		if s.LacksReplica(p.shard) {
			return 0
		}
	}
	return p.placement.Score(n.ID, 1)
}

// ownerScore ranks a node as the owner of a cached part. An evictable chunk is where its receipt says. Other nodes
// may have a way to the owner if this client has none.
func (p *part) ownerScore(n *session.Node) float64 {
	if p.evictable() && n.ID == p.manifest.Receipts[p.Index].Owner {
		return math.MaxFloat64 / 2 // below the host's node
	}
	return owner.Score(n, p.placement)
}

func (r *Reader) leads(s *session.Session, shard uint32) bool {
	rt := r.cluster.Namespace().Shard(shard).Route()
	return rt != nil && rt.Leader == s
}

// awaitLeaders waits until the best node for each replicated part is known.
func (r *Reader) awaitLeaders(ctx context.Context, parts []*part) {
	for _, p := range parts {
		if !p.cached() {
			r.cluster.Routes.Use(r.cluster.Namespace().Shard(p.shard))
		}
	}
	leaderUnknown := func(p *part) bool {
		if p.cached() {
			return false
		}
		sh := r.cluster.Namespace().Shard(p.shard)
		rt := sh.Route()
		return (rt == nil || rt.Leader.Ended()) && !r.cluster.Routes.RefreshedRecently(sh)
	}
	if !slices.ContainsFunc(parts, leaderUnknown) {
		return
	}
	// The wait is brief, because any replica will do.
	ctx, cancel := context.WithTimeout(ctx, session.AttemptTimeout)
	defer cancel()
	for _, p := range parts {
		if ctx.Err() == nil && leaderUnknown(p) {
			sh := r.cluster.Namespace().Shard(p.shard)
			r.cluster.Routes.Refresh(ctx, sh, sh.Route())
		}
	}
}

// A nodeCall makes one attempt at some parts, which are all of one kind, and sets their
// errors. It calls waiting if the node turns out to be waiting for the origin. It may modify the
// slice.
type nodeCall func(ctx context.Context, n *session.Node, parts []*part, waiting func())

// callNodes sends each part to its best node, in batches of about maxBytes, and to other nodes if
// that fails. It leaves the outcome in each part's Err.
func (r *Reader) callNodes(ctx context.Context, parts []*part, maxBytes int, call nodeCall) {
	_ = owner.Run(ctx, r.cluster, "get", r.onOutage, parts, r.score, func(ctx context.Context, parts []*part) {
		parts = r.dropLost(ctx, parts)
		r.sendAll(ctx, makeBatches(parts, maxBytes), call)
	})
}

// A batch holds parts that are read from one node with one request.
type batch struct {
	node  *session.Node
	parts []*part
	bytes int
}

// makeBatches groups parts by node and kind. The sizes of a batch add up to at most maxBytes, unless
// there is only one or they form a run, which is never divided.
func makeBatches(parts []*part, maxBytes int) []*batch {
	type group struct {
		node    *session.Node
		cached  bool
		written bool
		through bool
	}
	var batches []*batch
	open := map[group]*batch{}
	for len(parts) > 0 {
		run, bytes := firstRun(parts)
		parts = parts[len(run):]
		g := group{run[0].Node, run[0].cached(), run[0].written(), run[0].readsThrough()}
		b := open[g]
		if b == nil || len(b.parts)+len(run) > layout.MaxCacheBatch || bytes > maxBytes-b.bytes {
			b = &batch{node: g.node}
			open[g] = b
			batches = append(batches, b)
		}
		b.parts = append(b.parts, run...)
		b.bytes += bytes
	}
	return batches
}

// firstRun returns the leading parts that one request to the origin can fetch, and their total
// fetchSize. A part of a replicated chunk is a run by itself.
func firstRun(parts []*part) (run []*part, bytes int) {
	n := 1
	bytes = parts[0].fetchSize()
	for ; n < len(parts); n++ {
		p := parts[n]
		follows := p.ID == parts[0].ID && p.Index == parts[n-1].Index+1 && p.Node == parts[0].Node
		follows = follows && p.through == parts[0].through
		if !p.cached() || !follows || p.Index%layout.RunChunks == 0 {
			break
		}
		bytes += p.fetchSize()
	}
	return parts[:n], bytes
}

// sendAll makes a call for every batch, r.Parallelism at a time. A call that reports that it is waiting
// for the origin lets another start, so the number in flight grows with the origin's latency. It must
// do so on its own goroutine.
func (r *Reader) sendAll(ctx context.Context, batches []*batch, call nodeCall) {
	if len(batches) == 1 {
		batches[0].send(ctx, call, func() {})
		return
	}
	workers := min(r.Parallelism(), len(batches))
	first := 0
	if workers < len(batches) {
		first = int(r.startOf(batches) * float64(len(batches)))
	}
	var started, spare atomic.Int64
	spare.Store(int64(r.coldParallelism() - workers))
	var wg sync.WaitGroup
	var work func()
	work = func() {
		replaced := false
		waiting := func() {
			if replaced {
				return
			}
			replaced = spare.Add(-1) >= 0
			if replaced {
				wg.Go(work)
			} else {
				spare.Add(1)
			}
		}
		for !replaced {
			i := int(started.Add(1)) - 1
			if i >= len(batches) {
				return
			}
			b := batches[(first+i)%len(batches)]
			if b.parts[0].readsThrough() && !r.coldThrough.Load() {
				// The node waits for the host's link, which more requests would not speed up.
				b.send(ctx, call, func() {})
			} else {
				b.send(ctx, call, waiting)
			}
		}
		spare.Add(1)
	}
	for range workers - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}

// startOf returns the position, in [0, 1), at which to begin batches that do not all start at once. It is
// random, or the ranks of a job that load the same checkpoint would all ask the same few nodes at any moment.
// Clients that read through the same node agree on it. They then need the same chunks at about the same
// time, and other hosts need others.
func (r *Reader) startOf(batches []*batch) float64 {
	var through *session.Node
	for _, b := range batches {
		if n := b.parts[0].through; n != nil && (through == nil || n.ID < through.ID) {
			through = n
		}
	}
	if through == nil {
		return r.cluster.Config().Jitter(0)
	}
	_, fraction := math.Modf(float64(through.ID) * math.Phi)
	return fraction
}

// send makes the call, and abandons it if the node turns out to be hung.
func (b *batch) send(ctx context.Context, call nodeCall, waiting func()) {
	ctx, heartbeat, stop := b.node.Watch(ctx)
	responded := false
	if err := b.node.Connect(ctx); err != nil {
		for _, p := range b.parts {
			p.Err = err
		}
	} else {
		call(ctx, b.node, slices.Clone(b.parts), func() {
			responded = true
			heartbeat()
			waiting()
		})
	}
	if err := stop(); err != nil {
		for _, p := range b.parts {
			if errors.Is(p.Err, context.Canceled) {
				p.Err = fmt.Errorf("read from node %d: %w", b.node.ID, err)
			}
		}
	}
	for _, p := range b.parts {
		if responded {
			p.Err = owner.AfterResponse(p.Err)
		}
		if !p.cached() || p.givesUpOnThrough() {
			p.Err = owner.FromReplica(p.Err)
		}
		p.unsupplied = p.Err != nil && !conn.Overloaded(p.Err)
	}
}
