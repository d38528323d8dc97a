package readthrough

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// A peerRead is a read of some chunks from other nodes.
type peerRead struct {
	chunks.Read
	wanted map[*chunks.Chunk]*chunk
}

// peerRequest returns a request for the chunk to other nodes.
func (c *chunk) peerRequest() *chunks.Chunk {
	if c.written() {
		return chunks.WrittenChunk(c.upload, c.index, c.size)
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
		if request.Tier == kvdv1.Tier_TIER_ORIGIN { // the client has waited for the origin all the same
			b.tier = kvdv1.Tier_TIER_ORIGIN
		}
		finish(r.wanted[request], b, nil)
	}
	return r
}

// askPreviousOwners finishes the chunks that their previous owners have, and returns the others.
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
	// After maxConsecutiveMisses misses in a row that no predecessor had, only one in probeEvery asks them.
	// That soon notices when jobs turn to data that was cached before this node joined.
	maxConsecutiveMisses = 64
	probeEvery           = 16
)

// A circuitBreaker counts the misses since a predecessor last had a chunk.
type circuitBreaker struct{ misses, skipped atomic.Int64 }

func (b *circuitBreaker) allow() bool {
	return b.misses.Load() < maxConsecutiveMisses || b.skipped.Add(1)%probeEvery == 0
}

func (b *circuitBreaker) record(found bool) {
	if found {
		b.misses.Store(0)
	} else {
		b.misses.Add(1)
	}
}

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

func (st *store) loadAsRelay(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	st.loadLocalCopies(ctx, &st.relayFlights, st.cluster.FromOwners, wanted, d, done)
}

func (st *store) loadThroughRelays(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	fromPeers := func(ctx context.Context, read chunks.Read) {
		st.cluster.FromRelays(ctx, read)
		st.cluster.FromOwners(ctx, read)
	}
	st.loadLocalCopies(ctx, &st.hostFlights, fromPeers, wanted, d, done)
}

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
			st.keepLocalCopy(c, b) // first, so that all who wait can be sent to the copy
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
	l.load(ctx, st, wanted, localCopyDestination{d}, done)
}

// keepLocalCopy keeps a local copy in the arena, and in the reserve too unless there is memory to spare.
func (st *store) keepLocalCopy(c *chunk, b blocks) {
	resident := st.admitLocalCopy(c, b)
	if !resident || !st.memory.HasSpareMemory() {
		st.overflow.add(c.key, b)
	}
}

func (st *store) admitLocalCopy(c *chunk, b blocks) (resident bool) {
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	return st.memory.AdmitCopy(arena.Item{Key: c.key[:], Value: b.bytes(), Flags: layout.FlagLocal})
}

// A localCopyDestination answers with the address of the local copy, which saves a slot for each rank. In a full
// arena, the next copy might replace it before it is read.
type localCopyDestination struct{ readDestination }

func (d localCopyDestination) deliver(c *chunk, b blocks) {
	if d.oneSided && d.store.memory.HasSpareMemory() && d.store.readMemory(c, d.reply) {
		b.buf.release()
		return
	}
	d.reply.deliver(c, b)
}

// relayLookahead is how many chunks beyond one that it reads ahead a host is expected to need.
const relayLookahead = 16 * layout.RunChunks

// reading holds what the clients on this node's host are waiting for. As a relay, the node fetches only
// that and what follows it, so that no chunk crosses its link just for others.
type hostReads struct {
	mu     sync.Mutex
	values map[valueKey][]*chunk
}

// add records a request until the result is called.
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

// overflowTTL is how long the reserve keeps a copy, at most.
const overflowTTL = 30 * time.Second

// A reserve keeps a node's latest local copies on the heap. The ranks of a host thus share transfers
// even if the arena is full of chunks that the node owns, as long as they are not far apart.
type overflowCache struct {
	limit int // in bytes

	mu     sync.Mutex
	bytes  int
	copies map[layout.CacheKey]blocks // each holds a reference
	order  []overflowEntry            // oldest first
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

// serve finishes a chunk if the reserve has it, and reports whether it did.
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

// expire drops the copies that are older than overflowTTL.
func (r *overflowCache) expire() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(r.order) > 0 && time.Since(r.order[0].added) > overflowTTL {
		r.dropLocked(0)
	}
}

// drop removes the copy of a chunk, if there is one.
func (r *overflowCache) drop(key layout.CacheKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.copies[key]; ok {
		r.dropLocked(slices.IndexFunc(r.order, func(e overflowEntry) bool { return e.key == key }))
	}
}

// dropLocked removes the copy at a position in r.order.
func (r *overflowCache) dropLocked(i int) {
	key := r.order[i].key
	r.order = slices.Delete(r.order, i, i+1)
	buf := r.copies[key].buf
	delete(r.copies, key)
	r.bytes -= cap(buf.data)
	buf.release()
}
