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

// askPredecessors finishes the chunks that their previous owners have, and returns the others.
func (st *store) askPredecessors(ctx context.Context, wanted []*chunk, finish finishFunc) (missing []*chunk) {
	if !st.hasPredecessors || len(wanted) == 0 || !st.predecessors.worthAsking() {
		return wanted
	}
	r := st.newPeerRead(wanted, finish)
	st.cluster.FromPredecessors(ctx, r.Read)
	for _, request := range r.Chunks {
		if !request.Used {
			missing = append(missing, r.wanted[request])
		}
	}
	st.predecessors.record(len(missing) < len(wanted))
	return missing
}

const (
	// After maxFutileAsks misses in a row that no predecessor had, only one in sampledAsks asks them.
	// That soon notices when jobs turn to data that was cached before this node joined.
	maxFutileAsks = 64
	sampledAsks   = 16
)

// A futility counts the misses since a predecessor last had a chunk.
type futility struct{ asked, skipped atomic.Int64 }

func (f *futility) worthAsking() bool {
	return f.asked.Load() < maxFutileAsks || f.skipped.Add(1)%sampledAsks == 0
}

func (f *futility) record(found bool) {
	if found {
		f.asked.Store(0)
	} else {
		f.asked.Add(1)
	}
}

func (st *store) loadAsHostCache(ctx context.Context, wanted []*chunk, d readDemand, done func(*chunk)) {
	remove := st.reading.add(wanted)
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

func (st *store) loadAsRelay(ctx context.Context, wanted []*chunk, d readDemand, done func(*chunk)) {
	st.loadCopies(ctx, &st.relayed, st.cluster.FromOwners, wanted, d, done)
}

func (st *store) loadThroughRelays(ctx context.Context, wanted []*chunk, d readDemand, done func(*chunk)) {
	fromPeers := func(ctx context.Context, read chunks.Read) {
		st.cluster.FromRelays(ctx, read)
		st.cluster.FromOwners(ctx, read)
	}
	st.loadCopies(ctx, &st.copies, fromPeers, wanted, d, done)
}

func (st *store) loadCopies(
	ctx context.Context, group *flights, fromPeers func(context.Context, chunks.Read),
	wanted []*chunk, d readDemand, done func(*chunk),
) {
	fill := func(ctx context.Context, wanted []*chunk, finish finishFunc) {
		wanted = slices.DeleteFunc(wanted, func(c *chunk) bool { return st.reserve.serve(c, finish) })
		if len(wanted) == 0 {
			return
		}
		r := st.newPeerRead(wanted, func(c *chunk, b blocks, err error) {
			st.keepCopy(c, b) // first, so that all who wait can be sent to the copy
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
	l.load(ctx, st, wanted, copyDemand{d}, done)
}

// keepCopy keeps a local copy in the arena, and in the reserve too unless there is memory to spare.
func (st *store) keepCopy(c *chunk, b blocks) {
	resident := st.admitCopy(c, b)
	if !resident || !st.memory.HasSpareMemory() {
		st.reserve.add(c.key, b)
	}
}

func (st *store) admitCopy(c *chunk, b blocks) (resident bool) {
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	return st.memory.AdmitCopy(arena.Item{Key: c.key[:], Value: b.bytes(), Flags: layout.FlagLocal})
}

// A copyDemand answers with the address of the local copy, which saves a slot for each rank. In a full
// arena, the next copy might replace it before it is read.
type copyDemand struct{ readDemand }

func (d copyDemand) deliver(c *chunk, b blocks) {
	if d.oneSided && d.store.memory.HasSpareMemory() && d.store.readMemory(c, d.reply) {
		b.buf.release()
		return
	}
	d.reply.deliver(c, b)
}

// relayReach is how many chunks beyond one that it reads ahead a host is expected to need.
const relayReach = 16 * layout.RunChunks

// reading holds what the clients on this node's host are waiting for. As a relay, the node fetches only
// that and what follows it, so that no chunk crosses its link just for others.
type reading struct {
	mu     sync.Mutex
	values map[valueKey][]*chunk
}

// add records a request until the result is called.
func (r *reading) add(wanted []*chunk) (remove func()) {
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
func (r *reading) expects(c *chunk) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.values[c.value()], func(own *chunk) bool {
		distance := c.index - own.index
		return distance == 0 || (own.readAhead && distance > 0 && distance <= relayReach)
	})
}

// reserveTime is how long the reserve keeps a copy, at most.
const reserveTime = 30 * time.Second

// A reserve keeps a node's latest local copies on the heap. The ranks of a host thus share transfers
// even if the arena is full of chunks that the node owns, as long as they are not far apart.
type reserve struct {
	limit int // in bytes

	mu     sync.Mutex
	bytes  int
	copies map[layout.CacheKey]blocks // each holds a reference
	order  []reserved                 // oldest first
}

type reserved struct {
	key   layout.CacheKey
	added time.Time
}

func (r *reserve) add(key layout.CacheKey, b blocks) {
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
	r.order = append(r.order, reserved{key, time.Now()})
	r.bytes += cap(b.buf.data)
	for r.bytes > r.limit {
		r.dropLocked(0)
	}
}

// serve finishes a chunk if the reserve has it, and reports whether it did.
func (r *reserve) serve(c *chunk, finish finishFunc) bool {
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

func (r *reserve) has(key layout.CacheKey) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, ok := r.copies[key]
	return ok
}

// expire drops the copies that are older than reserveTime.
func (r *reserve) expire() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(r.order) > 0 && time.Since(r.order[0].added) > reserveTime {
		r.dropLocked(0)
	}
}

// drop removes the copy of a chunk, if there is one.
func (r *reserve) drop(key layout.CacheKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, ok := r.copies[key]; ok {
		r.dropLocked(slices.IndexFunc(r.order, func(e reserved) bool { return e.key == key }))
	}
}

// dropLocked removes the copy at a position in r.order.
func (r *reserve) dropLocked(i int) {
	key := r.order[i].key
	r.order = slices.Delete(r.order, i, i+1)
	buf := r.copies[key].buf
	delete(r.copies, key)
	r.bytes -= cap(buf.data)
	buf.release()
}
