package readthrough

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// Filling misses from other nodes
//
// If clients read only from owners, and owners only from the origin, three things go wrong. A model
// that all ranks (processes) of a training job load crosses each host's network link once per rank.
// All hosts wait for the node that happens to own the largest part of that model. And a node that
// joins the cluster loads its share from the origin, although other nodes still have it. Chunks are
// immutable and checksummed, so a node can solve all three by reading from another node.
//
// A read of a large object takes these steps. Each ends the read if it finds the chunk.
//
//  1. The client asks the node on its own host, the host cache, with MODE_READ_THROUGH. The client
//     makes this choice, because only it knows its transports, and whether it is reading a whole
//     file or a small sample.
//  2. The host cache (loadAsHostCache) asks the relay of the chunk's run, with MODE_RELAY. The
//     members take turns as the relay of an object's runs, which spreads the load evenly even if
//     the owners are uneven. A host cache skips this step if it is the relay or the owner itself,
//     or if the relay is the owner.
//  3. The relay (serveAsRelay) declines, unless it has the chunk or its own host is reading or
//     approaching it (hostReads). In that case it gets the chunk from the owner (loadAsRelay). A
//     file that only one host reads therefore costs an extra request per run, but no extra bytes.
//  4. If the relay declines or fails, the host cache asks the owner, with MODE_READ.
//  5. If the owner joined the cluster after the namespace was created, it asks the chunk's previous
//     owners, with MODE_READ_CACHED (askPreviousOwners). They answer only from their own tiers. A
//     circuitBreaker skips most of these requests once they have stopped finding anything.
//  6. The owner reads the origin.
//
// The host cache and the relay keep the chunk as a local copy (keepLocalCopy), and send the ranks
// of their host its address. A local copy uses only spare memory in the arena, and is evicted
// first. If the arena is full, the latest local copies also stay in a small overflowCache on the
// heap. Ranks that are further apart than that cache reaches each cause a transfer.
//
// Suppose that a relay's host loses power while node A waits for it. The transfer has no deadline,
// because a busy link can be arbitrarily slow. However, A's ping goes unanswered while the servers'
// heartbeats keep arriving. It cancels the call, marks the relay as failed, and goes on to step 4.
// The ranks on A's host see only a delay.
//
// Two rules keep this safe, besides invariant 9 of the package:
//
//   - A role asks only roles that come later in the order host cache, relay, owner, previous owner.
//     The mode of a request says which role to play, so a request cannot travel in a circle, even
//     if the nodes disagree about the membership.
//   - The host cache, the relay and the owner each have their own flights. Suppose that they shared
//     them, and that A and B each took the other for a chunk's owner. A's request would then join
//     the flight in which B waits for A, and neither would end.
//
// Two simpler designs were rejected. Letting the owners take turns would make relays unnecessary,
// but every join would then move nearly the whole cache. Marking a request as "forwarded", instead
// of giving it a mode, would prevent cycles too, but a new owner could not ask the previous one
// whenever the request had come through a host cache.

// A peerRead is a read of some chunks from other nodes. wanted maps each request of the Read to the
// chunk that it is for.
type peerRead struct {
	chunks.Read
	wanted map[*chunks.Chunk]*chunk
}

// peerRequest returns the form in which package chunks requests the chunk from other nodes.
func (c *chunk) peerRequest() *chunks.Chunk {
	if c.evictable() {
		object := origin.Object{Key: c.object.Key, Size: int64(c.size)}
		return &chunks.Chunk{Object: object, Blob: c.blob, Index: c.index, Receipt: c.receipt}
	}
	if c.written() {
		return chunks.WriteBackChunk(c.blob, c.index, c.size)
	}
	return &chunks.Chunk{Object: c.object, Index: c.index}
}

// newPeerRead returns a read that passes the chunks that arrive to finish.
func (st *store) newPeerRead(wanted []*chunk, finish finishFunc) *peerRead {
	r := &peerRead{wanted: make(map[*chunks.Chunk]*chunk, len(wanted))}
	r.Namespace = st.info
	r.Revision = wanted[0].revision
	r.ReadAhead = wanted[0].readAhead
	for _, c := range wanted {
		request := c.peerRequest()
		r.Chunks = append(r.Chunks, request)
		r.wanted[request] = c
	}
	r.Use = func(request *chunks.Chunk, data *[]byte) {
		buf := newPooledBuffer(data)
		defer buf.release()
		b := hashChunk(buf, 0, len(*data))
		b.tier = kvdv1.Tier_TIER_PEER
		// If the other node had to read the chunk from the origin, report the origin as the chunk's
		// source, because the client had to wait for the origin.
		if request.Tier == kvdv1.Tier_TIER_ORIGIN {
			b.tier = kvdv1.Tier_TIER_ORIGIN
		}
		finish(r.wanted[request], b, nil)
	}
	return r
}

// askPreviousOwners tries to read chunks from their previous owners. It calls finish for the chunks
// that it gets, and returns the others.
func (st *store) askPreviousOwners(ctx context.Context, wanted []*chunk, finish finishFunc) (missing []*chunk) {
	if !st.hasPreviousOwners || len(wanted) == 0 || !st.previousOwners.allow() {
		return wanted
	}
	r := st.newPeerRead(wanted, finish)
	st.cluster.FromPreviousOwners(ctx, r.Read)
	for _, request := range r.Chunks {
		if !request.Used {
			missing = append(missing, r.wanted[request])
		}
	}
	st.previousOwners.record(len(missing) < len(wanted))
	return missing
}

const (
	// A node that joins the cluster asks for missing chunks at the nodes that used to cache them.
	// After maxConsecutiveMisses such attempts in a row have found nothing, it makes only one
	// attempt in probeEvery. It never stops entirely, because a job may later read data that those
	// nodes still have.
	maxConsecutiveMisses = 64
	probeEvery           = 16
)

// A circuitBreaker suppresses most requests to the nodes that cached this node's chunks before it
// joined, while such requests find nothing. misses counts the requests since one last found a
// chunk.
type circuitBreaker struct{ misses, skipped atomic.Int64 }

func (b *circuitBreaker) tripped() bool { return b.misses.Load() >= maxConsecutiveMisses }

func (b *circuitBreaker) allow() bool {
	return !b.tripped() || b.skipped.Add(1)%probeEvery == 0
}

func (b *circuitBreaker) record(found bool) {
	if found {
		b.misses.Store(0)
	} else {
		b.misses.Add(1)
	}
}

// loadAsHostCache is the loadFunc for clients on this node's host. It gets chunks from other nodes,
// and caches them for the host's other clients. While it runs, it records the chunks in
// st.hostReads, which makes this node willing to forward them to other hosts.
func (st *store) loadAsHostCache(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	remove := st.hostReads.add(wanted)
	defer remove()
	nodes := st.cluster.Nodes()
	runs := splitRuns(wanted)
	parallel(runs, len(runs), func(run []*chunk) {
		if st.cluster.Relays(nodes, st.namespace, run[0].peerRequest()) {
			st.loadAsRelay(ctx, run, d, done)
		} else {
			st.loadThroughRelays(ctx, run, d, done)
		}
	})
}

// loadAsRelay is the loadFunc for chunks for which this node is the relay. It gets them directly
// from their owners.
func (st *store) loadAsRelay(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	st.loadLocalCopies(ctx, &st.relayFlights, st.cluster.FromOwners, wanted, d, done)
}

// loadThroughRelays is the loadFunc for chunks for which another node is the relay. It asks the
// relay first, and gets whatever the relay does not supply from the owners.
func (st *store) loadThroughRelays(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	fromPeers := func(ctx context.Context, read chunks.Read) {
		st.cluster.FromRelays(ctx, read)
		st.cluster.FromOwners(ctx, read)
	}
	st.loadLocalCopies(ctx, &st.hostFlights, fromPeers, wanted, d, done)
}

// loadLocalCopies gets chunks for this host's clients from the overflow cache on the heap, or else
// from other nodes by calling fromPeers, and caches what arrives. Concurrent callers that pass the
// same group share one read of a chunk. If fromPeers leaves a chunk with neither data nor an error,
// this node loads it from its backing store, such as the origin.
func (st *store) loadLocalCopies(
	ctx context.Context, group *flights, fromPeers func(context.Context, chunks.Read),
	wanted []*chunk, d readDestination, done func(*chunk),
) {
	fill := func(ctx context.Context, wanted []*chunk, finish finishFunc) {
		wanted = slices.DeleteFunc(wanted, func(c *chunk) bool { return st.overflow.serve(c, finish) })
		if len(wanted) == 0 {
			return
		}
		r := st.newPeerRead(wanted, func(c *chunk, b blocks, err error) {
			// Put the chunk in this node's arena before waking the waiting requests, so that they
			// can answer with its address there instead of each needing a slot.
			st.keepLocalCopy(c, b)
			finish(c, b, err)
		})
		fromPeers(ctx, r.Read)
		var owned []*chunk
		for _, request := range r.Chunks {
			switch {
			case request.Used:
			case request.Err != nil:
				finish(r.wanted[request], blocks{}, request.Err)
			default:
				owned = append(owned, r.wanted[request])
			}
		}
		d.backing.loadAsOwner(ctx, owned, d, done)
	}
	l := loader{flights: group, fill: fill, keep: func(context.Context, *chunk, blocks) {}}
	l.load(ctx, st, wanted, residentDestination{d}, done)
}

// keepLocalCopy offers a chunk that was fetched for this host's clients to the arena. If the arena
// has no memory to spare, it rejects the chunk or soon replaces it, so the overflow cache on the
// heap gets the chunk too.
func (st *store) keepLocalCopy(c *chunk, b blocks) {
	if !st.caching.Enter() {
		return
	}
	defer st.caching.Leave()
	resident := st.admitLocalCopy(c, b)
	if !resident || !st.memory.HasSpareMemory() {
		st.overflow.add(c.key, b)
	}
	st.dropIfOutdated(c)
}

// admitLocalCopy offers a chunk that is kept only for this host's clients to the arena, and reports
// whether the chunk is now there.
func (st *store) admitLocalCopy(c *chunk, b blocks) (resident bool) {
	if !st.caching.Enter() {
		return false
	}
	defer st.caching.Leave()
	return st.memory.AdmitCopy(arena.Item{Key: c.key[:], Value: b.bytes(), Flags: layout.FlagLocal})
}

// relayLookahead predicts what this host will read: while a local client is reading ahead in an
// object, the next relayLookahead chunks count as needed by the host too. The node fetches a chunk
// at another host's request only if its own host needs that chunk.
const relayLookahead = 16 * layout.RunChunks

// hostReads records the chunks that the clients on this node's host are waiting for. When another
// host asks this node to forward a chunk, the node fetches it only if a local client is waiting for
// it or is about to read it. Fetching other chunks would spend this host's network bandwidth on
// data that it does not need.
type hostReads struct {
	mu     sync.Mutex
	values map[valueKey][]*chunk
}

// add records that a client is waiting for some chunks, until remove is called.
func (r *hostReads) add(wanted []*chunk) (remove func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.values == nil {
		r.values = map[valueKey][]*chunk{}
	}
	for _, c := range wanted {
		r.values[c.value()] = append(r.values[c.value()], c)
	}
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		for _, c := range wanted {
			r.values[c.value()] = slices.DeleteFunc(r.values[c.value()], func(other *chunk) bool { return other == c })
			if len(r.values[c.value()]) == 0 {
				delete(r.values, c.value())
			}
		}
	}
}

// expects reports whether the host needs a chunk now or soon.
func (r *hostReads) expects(c *chunk) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.values[c.value()], func(own *chunk) bool {
		distance := c.index - own.index
		return distance == 0 || (own.readAhead && distance > 0 && distance <= relayLookahead)
	})
}

// overflowTTL is how long the overflow cache keeps a chunk that was fetched for this host's
// clients, at most.
const overflowTTL = 30 * time.Second

// An overflowCache keeps on the heap the latest chunks that a node has fetched for its own host,
// and evicts the oldest first. It lets the clients on a host share transfers even if the arena is
// full of chunks that the node owns, as long as they read each chunk at about the same time.
type overflowCache struct {
	limit int // in bytes

	mu    sync.Mutex
	bytes int
	// Each entry of copies holds a reference to its buffer.
	copies map[layout.CacheKey]blocks
	order  []overflowEntry // oldest first
}

type overflowEntry struct {
	key   layout.CacheKey
	added time.Time
}

func (r *overflowCache) add(key layout.CacheKey, b blocks) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.copies[key]; ok {
		return
	}
	if r.copies == nil {
		r.copies = map[layout.CacheKey]blocks{}
	}
	b.buf.retain()
	b.tier = kvdv1.Tier_TIER_MEMORY
	r.copies[key] = b
	r.order = append(r.order, overflowEntry{key, time.Now()})
	r.bytes += cap(b.buf.data)
	for r.bytes > r.limit {
		r.dropLocked(0)
	}
}

// serve calls finish for a chunk if the cache has it, and reports whether it did.
func (r *overflowCache) serve(c *chunk, finish finishFunc) bool {
	r.mu.Lock()
	b, ok := r.copies[c.key]
	if ok {
		b.buf.retain()
		defer b.buf.release()
	}
	r.mu.Unlock()
	if ok {
		finish(c, b, nil)
	}
	return ok
}

func (r *overflowCache) has(key layout.CacheKey) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, ok := r.copies[key]
	return ok
}

// expire drops the cached chunks that are older than overflowTTL.
func (r *overflowCache) expire() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(r.order) > 0 && time.Since(r.order[0].added) > overflowTTL {
		r.dropLocked(0)
	}
}

// drop removes a chunk from the cache, if it is there.
func (r *overflowCache) drop(key layout.CacheKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.copies[key]; ok {
		r.dropLocked(slices.IndexFunc(r.order, func(e overflowEntry) bool { return e.key == key }))
	}
}

// clear removes all chunks.
func (r *overflowCache) clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(r.order) > 0 {
		r.dropLocked(len(r.order) - 1)
	}
}

// dropLocked removes the cached chunk at position i of r.order.
func (r *overflowCache) dropLocked(i int) {
	key := r.order[i].key
	r.order = slices.Delete(r.order, i, i+1)
	buf := r.copies[key].buf
	delete(r.copies, key)
	r.bytes -= cap(buf.data)
	buf.release()
}
