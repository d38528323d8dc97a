package cache

import (
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/chunks"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// A peerRead is a read of some chunks from other nodes.
type peerRead struct {
	chunks.Read
	wanted map[*chunks.Chunk]*chunk
}

// newPeerRead returns a read that passes the chunks that arrive to finish.
func (st *store) newPeerRead(wanted []*chunk, finish finishFunc) *peerRead {
	r := &peerRead{wanted: make(map[*chunks.Chunk]*chunk, len(wanted))}
	r.Namespace = st.info
	r.Revision = wanted[0].revision
	r.ReadAhead = wanted[0].readAhead
	for _, c := range wanted {
		request := &chunks.Chunk{Object: c.object, Index: c.index}
		if c.written() {
			request = chunks.WrittenChunk(c.upload, c.index, c.size)
		}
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
	if !st.hasPredecessors || len(wanted) == 0 {
		return wanted
	}
	r := st.newPeerRead(wanted, finish)
	st.cluster.FromPredecessors(ctx, r.Read)
	for _, request := range r.Chunks {
		if !request.Used {
			missing = append(missing, r.wanted[request])
		}
	}
	return missing
}

// loadThrough is like load, but gets the chunks that other nodes own from them, and keeps local copies.
//
// It has its own flights. If two nodes each took the other for a chunk's owner, they would otherwise
// wait for each other.
func (st *store) loadThrough(ctx context.Context, wanted []*chunk, d demand, done func(*chunk)) {
	fill := func(ctx context.Context, wanted []*chunk, finish finishFunc) {
		wanted = slices.DeleteFunc(wanted, func(c *chunk) bool { return st.reserve.serve(c, finish) })
		if len(wanted) == 0 {
			return
		}
		r := st.newPeerRead(wanted, finish)
		st.cluster.FromOwners(ctx, r.Read)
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
		st.load(ctx, owned, d, done)
	}
	loader{&st.copies, fill, st.keepCopy}.load(ctx, st, wanted, d, done)
}

// keepCopy keeps a local copy of a whole chunk that has come from another node.
func (st *store) keepCopy(_ context.Context, c *chunk, b blocks) {
	st.reserve.add(c.key, b)
	st.admitCopy(c, b)
}

func (st *store) admitCopy(c *chunk, b blocks) {
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	st.memory.AdmitCopy(arena.Item{Key: c.key[:], Value: b.bytes(), Flags: layout.FlagLocal})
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
