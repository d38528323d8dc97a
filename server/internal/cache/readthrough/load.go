package readthrough

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// A demand is the reason for loading chunks: a client's read or a warm-up.
type destination interface {
	// cached answers for a chunk if the node has it.
	cached(ctx context.Context, c *chunk) bool
	newBuffer(size int) *buffer
	// keep caches a chunk that has been read from the origin.
	keep(ctx context.Context, c *chunk, data []byte)
	// deliver answers for a chunk, and takes over a reference to its buffer.
	deliver(c *chunk, b blocks)
}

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

func (d readDestination) keep(_ context.Context, c *chunk, data []byte) { d.store.keep(c, data) }

type warmDestination struct{ store *store }

func (d warmDestination) cached(_ context.Context, c *chunk) bool {
	c.result.Tier = d.store.locate(c)
	return c.result.GetTier() != kvdv1.Tier_TIER_ORIGIN
}

func (warmDestination) newBuffer(size int) *buffer { return newHeapBuffer(size) }

// keep waits for the disk. A failure is not the chunk's: the job counts what is cached at its end.
func (d warmDestination) keep(ctx context.Context, c *chunk, data []byte) {
	d.store.admit(c, data)
	_ = d.store.disk.Store(ctx, d.store.diskKey(c), data)
}

func (warmDestination) deliver(_ *chunk, b blocks) { b.buf.release() }

// warm makes sure that located chunks are on disk. One that is in memory may not be, because a reader
// does not wait for the disk.
func (st *store) warm(ctx context.Context, chunks []*chunk) {
	var misses, resident []*chunk
	for _, c := range chunks {
		switch tier := c.result.GetTier(); {
		case tier == kvdv1.Tier_TIER_ORIGIN:
			misses = append(misses, c)
		case tier == kvdv1.Tier_TIER_MEMORY && !st.disk.Contains(st.diskKey(c)):
			resident = append(resident, c)
		}
	}
	d := warmDestination{st}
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
	st.load(ctx, misses, d, done)
}

// load answers for chunks that were not in the cache, as their owner, and calls done for each,
// concurrently. Neighbors share one request to the origin, and so do concurrent callers.
func (st *store) load(ctx context.Context, chunks []*chunk, d destination, done func(*chunk)) {
	fill := func(ctx context.Context, chunks []*chunk, finish finishFunc) {
		missing := st.askPreviousOwners(ctx, chunks, finish)
		for _, neighbors := range splitRuns(missing) {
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
}

// A finishFunc takes the outcome of reading a chunk. It does not take over the reference to the buffer.
type finishFunc func(*chunk, blocks, error)

// A loader lets concurrent requests share the reads of their misses.
type loader struct {
	flights *flights
	// fill reads chunks that no other caller is reading. It must finish or answer for each of them.
	fill func(ctx context.Context, chunks []*chunk, finish finishFunc)
	// keep caches a chunk that has been read.
	keep func(context.Context, *chunk, blocks)
}

func (l loader) load(ctx context.Context, st *store, chunks []*chunk, d destination, done func(*chunk)) {
	runs := splitRuns(chunks)
	parallel(runs, len(runs), func(run []*chunk) {
		for len(run) > 0 {
			run = l.loadRun(ctx, st, run, d, done)
		}
	})
}

// splitRuns divides chunks wherever one does not follow its predecessor in the same object.
func splitRuns(chunks []*chunk) (runs [][]*chunk) {
	first := 0
	for i, c := range chunks {
		if i+1 == len(chunks) || !chunks[i+1].follows(c) {
			runs = append(runs, chunks[first:i+1])
			first = i + 1
		}
	}
	return runs
}

func (c *chunk) follows(previous *chunk) bool {
	return c.index == previous.index+1 && c.value() == previous.value()
}

// loadRun reads the chunks that no other caller is reading, and then waits for the rest. It returns
// those that the other caller gave up on.
func (l loader) loadRun(ctx context.Context, st *store, run []*chunk, d destination, done func(*chunk)) (again []*chunk) {
	flights := make(map[*chunk]*flight, len(run))
	var own, shared []*chunk
	for _, c := range run {
		f, started := l.flights.join(c.key)
		defer f.leave()
		flights[c] = f
		if !started {
			shared = append(shared, c)
			continue
		}
		defer l.flights.end(c.key, f)
		if d.cached(ctx, c) { // a flight has ended since the caller looked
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
	for _, c := range own { // before this caller waits for others
		l.flights.end(c.key, flights[c])
	}
	for _, c := range shared {
		b, err := flights[c].wait(ctx)
		// The other caller may not have looked for a noncurrent version.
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
	// prefetchTTL is how long the first chunk of an unlisted object waits for its reader, at least.
	prefetchTTL = time.Second
	// maxPrefetchedBytes limits the total size of such chunks in a namespace.
	maxPrefetchedBytes = 64 << 20
)

// prefetchedChunks holds the chunks that came with a description. Their flights last until the client
// fetches them, so that it gets them even if both tiers are full, and counts them as misses.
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

// add reports whether the chunks are still within their limit.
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

// addPrefetched holds the first chunk of an object, which a client is about to fetch.
func (st *store) addPrefetched(ctx context.Context, o origin.Object, buf *buffer) {
	c := &chunk{}
	wanted := &kvdv1.FetchRequest_Chunk{Key: []byte(o.Key), Version: []byte(o.Version), Size: o.Size}
	if !st.identify(c, wanted) || c.size != len(buf.data) || st.locate(c) != kvdv1.Tier_TIER_ORIGIN {
		return
	}
	f, started := st.ownerFlights.join(c.key)
	if !started {
		f.leave()
		return
	}
	f.publish(ctx, hashChunk(buf, 0, c.size), nil)
	if !st.prefetched.add(c, f) {
		st.cachePrefetched(ctx, c.key, readDestination{store: st})
	}
}

// claim caches a chunk and ends its flight, if it is unclaimed.
func (st *store) cachePrefetched(ctx context.Context, key layout.CacheKey, d destination) {
	if p, ok := st.prefetched.take(key); ok {
		defer p.flight.leave()
		defer st.ownerFlights.end(key, p.flight)
		d.keep(ctx, p.chunk, p.flight.chunk.bytes())
	}
}

// cacheExpiredPrefetches caches the chunks whose readers have not come.
func (st *store) cacheExpiredPrefetches() {
	for _, key := range st.prefetched.expired() {
		st.cachePrefetched(context.Background(), key, readDestination{store: st})
	}
}
