package readthrough

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// A destination is what chunks are loaded for: a client's read or a warm-up. It decides which
// memory they are read into, and how they are cached and delivered.
type destination interface {
	// cached sets a chunk's result and returns true if the node already has the chunk.
	cached(ctx context.Context, c *chunk) bool
	// newBuffer returns the memory into which to read from the origin.
	newBuffer(size int) *buffer
	// keep caches a chunk that has been read from the origin.
	keep(ctx context.Context, c *chunk, data []byte)
	// deliver hands a loaded chunk to whoever asked for it. It takes over a reference to b's
	// buffer.
	deliver(c *chunk, b blocks)
	// deliverRange hands over a copy of data, which is only the requested range of a chunk.
	deliverRange(c *chunk, data []byte)
}

// A readDestination sends loaded chunks to a client, and does not wait for the disk to cache them.
type readDestination struct {
	store   *store
	backing backingStore
	*reply
}

func (d readDestination) cached(ctx context.Context, c *chunk) bool {
	d.backing.readLocal(ctx, []*chunk{c}, d.reply)
	return c.answered()
}

func (d readDestination) newBuffer(size int) *buffer {
	if slot := d.newSlot(size); slot != nil {
		return slot
	}
	return newHeapBuffer(size)
}

func (d readDestination) keep(ctx context.Context, c *chunk, data []byte) {
	d.store.keep(c, data)
	if c.inIndex() {
		d.store.storeIndexChunk(ctx, c, data)
	}
}

// A residentDestination answers with a chunk's address in the arena instead of a slot, so that a
// client on this host can leave the chunk there until it needs it. It does so only while the arena
// has spare memory, because in a full one another chunk might replace this one first.
type residentDestination struct{ readDestination }

func (d residentDestination) deliver(c *chunk, b blocks) {
	if d.oneSided && d.store.memory.HasSpareMemory() && d.store.readMemory(c, d.reply) {
		b.buf.release()
		return
	}
	d.reply.deliver(c, b)
}

// A warmDestination caches the chunks that a warm-up job or a prefetch loads ahead of their use, and
// sends them nowhere.
type warmDestination struct {
	store  *store
	evicts diskcache.Eviction
}

func (d warmDestination) cached(_ context.Context, c *chunk) bool {
	c.result.Tier = d.store.locate(c)
	return c.result.GetTier() != kvdv1.Tier_TIER_ORIGIN
}

func (warmDestination) newBuffer(size int) *buffer { return newHeapBuffer(size) }

// keep waits until the chunk is on disk. It ignores a failure of the disk, because the warm-up job
// ends by counting what is actually cached.
func (d warmDestination) keep(ctx context.Context, c *chunk, data []byte) {
	d.store.admit(c, data)
	d.store.storeOnDisk(ctx, c, data, d.evicts)
}

func (warmDestination) deliver(_ *chunk, b blocks) { b.buf.release() }

func (warmDestination) deliverRange(*chunk, []byte) {}

// warm makes sure that chunks are in the disk tier. Their results must already say whether they are
// in memory, on disk or not cached. A chunk that is in memory may be missing from the disk, because
// reads drop their disk writes if the drive cannot keep up.
func (st *store) warm(ctx context.Context, chunks []*chunk, evicts diskcache.Eviction) {
	var misses, resident []*chunk
	for _, c := range chunks {
		switch tier := c.result.GetTier(); {
		case tier == kvdv1.Tier_TIER_ORIGIN:
			misses = append(misses, c)
		case tier == kvdv1.Tier_TIER_MEMORY && !st.disk.Contains(st.diskKey(c)):
			resident = append(resident, c)
		}
	}
	d := warmDestination{st, evicts}
	parallel(resident, maxDiskReads, func(c *chunk) {
		buf := d.newBuffer(c.size)
		defer buf.release()
		if st.copyFromMemory(c, buf.data, 0) {
			d.keep(ctx, c, buf.data)
		}
	})
	st.load(origin.WithPriority(ctx, origin.Warm), misses, d, func(*chunk) {})
}

func (st *store) loadAsOwner(ctx context.Context, misses []*chunk, d readDestination, done func(*chunk)) {
	var dest destination = d
	if !d.peer && slices.ContainsFunc(misses, func(c *chunk) bool { return c.readAhead }) {
		dest = residentDestination{d}
	}
	st.load(ctx, misses, dest, done)
}

// load gets chunks that this node owns but does not have, from their previous owners or else from
// the origin. It sets each chunk's result and calls done for it, possibly concurrently. Neighboring
// chunks share one request to the origin, and so do concurrent callers.
func (st *store) load(ctx context.Context, chunks []*chunk, d destination, done func(*chunk)) {
	st.recoverStamps(ctx, chunks)
	partial := make(chan []*chunk, len(chunks))
	fill := func(ctx context.Context, chunks []*chunk, finish finishFunc) {
		missing := st.askPreviousOwners(ctx, chunks, finish)
		for _, neighbors := range splitRuns(missing) {
			if neighbors[0].inIndex() {
				st.loadIndexChunks(ctx, neighbors, finish)
				continue
			}
			if st.recentMisses.record(neighbors) {
				partial <- neighbors
				continue
			}
			err := st.readOrigin(ctx, neighbors, d, func(c *chunk, b blocks) { finish(c, b, nil) })
			if err == nil {
				continue
			}
			for _, c := range neighbors {
				finish(c, blocks{}, err)
			}
		}
	}
	keep := func(ctx context.Context, c *chunk, b blocks) { d.keep(ctx, c, b.bytes()) }
	l := loader{flights: &st.ownerFlights, fill: fill, keep: keep}
	l.load(ctx, st, chunks, d, done)

	// Other requests cannot share a range, so it is read after its flight has ended.
	close(partial)
	var ranges [][]*chunk
	for neighbors := range partial {
		ranges = append(ranges, neighbors)
	}
	parallel(ranges, len(ranges), func(neighbors []*chunk) { st.serveRanges(ctx, neighbors, d, done) })
}

// A finishFunc receives the data of a chunk that has been read, or the error. The caller keeps its
// reference to the buffer.
type finishFunc func(*chunk, blocks, error)

// A loader makes concurrent requests that miss the same chunk share one read of it.
type loader struct {
	flights *flights
	// fill reads chunks that no other caller is reading. For each chunk, it must either call
	// finish, or set the result and report the chunk as done by itself.
	fill func(ctx context.Context, chunks []*chunk, finish finishFunc)
	// keep caches a chunk that has been read.
	keep func(context.Context, *chunk, blocks)
}

// load loads each sequence of consecutive chunks on its own goroutine, and calls done for every
// chunk.
func (l loader) load(ctx context.Context, st *store, chunks []*chunk, d destination, done func(*chunk)) {
	runs := splitRuns(chunks)
	parallel(runs, len(runs), func(run []*chunk) {
		for len(run) > 0 {
			run = l.loadRun(ctx, st, run, d, done)
		}
	})
}

// splitRuns divides chunks into sequences of consecutive chunks of one object or written value.
// Each is loaded into one buffer or with one request to another node, so it has at most
// layout.MaxFetchBytes. The chunks of a request for small ranges can add up to more.
func splitRuns(chunks []*chunk) (runs [][]*chunk) {
	first := 0
	size := 0
	for i, c := range chunks {
		size += c.size
		if i+1 == len(chunks) || !chunks[i+1].follows(c) || size+chunks[i+1].size > layout.MaxFetchBytes {
			runs = append(runs, chunks[first:i+1])
			first = i + 1
			size = 0
		}
	}
	return runs
}

// follows reports whether a chunk can be read together with the previous one. A substitute reads only
// ranges, so there must be no gap between those.
func (c *chunk) follows(previous *chunk) bool {
	if c.index != previous.index+1 || c.value() != previous.value() || c.substitute != previous.substitute {
		return false
	}
	return !c.substitute || (previous.skip+previous.length == previous.size && c.skip == 0)
}

// loadRun reads those of some consecutive chunks that no other caller is reading, and then waits
// for the other callers' reads of the rest. It returns the chunks that must be tried again, because
// the caller that was reading them produced no usable outcome.
func (l loader) loadRun(
	ctx context.Context, st *store, run []*chunk, d destination, done func(*chunk),
) (again []*chunk) {
	flights := make(map[*chunk]*flight, len(run))
	var own, shared []*chunk
	for _, c := range run {
		f, started := l.flights.join(ctx, c.key)
		defer f.leave()
		flights[c] = f
		if !started {
			shared = append(shared, c)
			continue
		}
		defer l.flights.end(c.key, f)
		// Another caller may have loaded and cached the chunk since this request missed it.
		if d.cached(ctx, c) {
			l.flights.end(c.key, f)
			done(c)
		} else {
			own = append(own, c)
		}
	}
	answer := func(c *chunk, b blocks, err error) {
		c.result.Tier = cmp.Or(b.tier, kvdv1.Tier_TIER_ORIGIN)
		if err != nil {
			c.fail(err)
		} else {
			b.buf.retain()
			d.deliver(c, b)
		}
		done(c)
	}
	l.fill(ctx, slices.Clone(own), func(c *chunk, b blocks, err error) {
		flights[c].publish(ctx, b, err)
		if err == nil {
			l.keep(ctx, c, b)
		}
		l.flights.end(c.key, flights[c])
		answer(c, b, err)
	})
	// Concurrent requests for a chunk share one load, called a flight. End all flights that this
	// request started before waiting for those that other requests started. Otherwise two requests
	// could deadlock, each waiting for a flight of the other.
	for _, c := range own {
		l.flights.end(c.key, flights[c])
	}
	for _, c := range shared {
		b, err := l.flights.wait(ctx, c.key, flights[c])
		// This request waited for another request's read, which fails if the object has changed in
		// the origin. If this request names a revision, it may be entitled to the object's old
		// version, which the other request may not have looked for. It therefore tries again
		// instead of sharing the failure.
		changed := err != nil && rpcerr.ReasonOf(ToStatus(err)) == kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED
		abandoned := b.buf == nil && err == nil
		if abandoned || (changed && c.revision != "") {
			again = append(again, c)
			continue
		}
		st.cachePrefetched(ctx, c.key, d)
		answer(c, b, err)
	}
	return again
}

const (
	// prefetchTTL is the minimum time for which a prefetched chunk is held for a client to fetch. A
	// prefetched chunk is an object's first chunk, read while looking up the object's size.
	prefetchTTL = time.Second
	// maxPrefetchedBytes limits the total size of the prefetched chunks that wait in a namespace.
	maxPrefetchedBytes = 64 << 20
)

// prefetchedChunks holds the first chunks of objects, which the node read from the origin while it
// looked up the objects' sizes and versions. Each chunk stays registered as a flight, which the
// client's fetch then joins. The client thus gets the chunk without a second request to the origin
// even if the caches are full, and the metrics count a cache miss.
type prefetchedChunks struct {
	mu     sync.Mutex
	chunks map[layout.CacheKey]prefetchedChunk
	bytes  int
}

type prefetchedChunk struct {
	chunk  *chunk
	flight *flight
	since  time.Time
}

// add records a prefetched chunk, and reports whether the total is still within maxPrefetchedBytes.
func (p *prefetchedChunks) add(c *chunk, f *flight) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.chunks == nil {
		p.chunks = map[layout.CacheKey]prefetchedChunk{}
	}
	p.chunks[c.key] = prefetchedChunk{c, f, time.Now()}
	p.bytes += c.size
	return p.bytes <= maxPrefetchedBytes
}

func (p *prefetchedChunks) take(key layout.CacheKey) (prefetchedChunk, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	found, ok := p.chunks[key]
	if ok {
		delete(p.chunks, key)
		p.bytes -= found.chunk.size
	}
	return found, ok
}

// expired returns the keys of the chunks that no client has fetched within prefetchTTL.
func (p *prefetchedChunks) expired() (keys []layout.CacheKey) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for key, c := range p.chunks {
		if time.Since(c.since) >= prefetchTTL {
			keys = append(keys, key)
		}
	}
	return keys
}

func (p *prefetchedChunks) keys() []layout.CacheKey {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.chunks))
}

// addPrefetched keeps the first chunk of an object, which is in buf, for the client that is about
// to fetch it. It does nothing if the chunk is already cached or being loaded.
func (st *store) addPrefetched(ctx context.Context, o origin.Object, buf *buffer) {
	if !st.caching.Enter() {
		return
	}
	defer st.caching.Leave()
	c := st.firstChunk(o)
	if c == nil || c.size != len(buf.data) || st.locate(c) != kvdv1.Tier_TIER_ORIGIN {
		return
	}
	st.recordRead(ctx, []*chunk{c}, o)
	f, started := st.ownerFlights.join(ctx, c.key)
	if !started {
		f.leave()
		return
	}
	f.publish(ctx, hashChunk(buf, 0, c.size), nil)
	if !st.prefetched.add(c, f) {
		st.cachePrefetched(ctx, c.key, readDestination{store: st})
	}
}

// cachePrefetched moves a prefetched chunk to the memory and disk caches, and ends its shared read.
// It does nothing if the key is not that of a prefetched chunk.
func (st *store) cachePrefetched(ctx context.Context, key layout.CacheKey, d destination) {
	if p, ok := st.prefetched.take(key); ok {
		defer p.flight.leave()
		defer st.ownerFlights.end(key, p.flight)
		d.keep(ctx, p.chunk, p.flight.chunk.bytes())
	}
}

// cacheExpiredPrefetches moves the prefetched chunks that no client has fetched in time to the
// memory and disk caches.
func (st *store) cacheExpiredPrefetches() {
	for _, key := range st.prefetched.expired() {
		st.cachePrefetched(context.Background(), key, readDestination{store: st})
	}
}
