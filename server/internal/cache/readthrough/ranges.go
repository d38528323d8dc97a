package readthrough

import (
	"context"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// Only whole chunks are cached, so a miss normally loads all of its chunk. In two cases the node is
// unlikely to be asked for the rest. It then gets only the requested range from the origin, and caches
// nothing.
//
//   - A program that samples a large file may need a few kilobytes of a chunk, and never come back to it.
//     Its reads are marked as random.
//   - A client turns to the next node if a chunk's owner is silent for half a second, and goes back when
//     the owner answers. The owner then loads the chunk, if it has not already. If the next node loaded
//     it too, every pause of a busy host would cost the origin nine times the bytes of the images that
//     were read meanwhile, and the extra work would make other hosts pause. A node recognizes that it is
//     such a substitute because the owner is still alive.
//
// Reading only ranges would be worse if the requests keep coming, because every epoch would go to the
// origin. So the node loads the chunk on the second random read, and a substitute loads it once the
// ranges have cost as much as the chunk. A file that is read completely thus still ends up in the cache.

const (
	// maxRecentMisses is the number of chunks whose misses a node remembers. They amount to 255 GiB.
	maxRecentMisses = 1 << 18
	// maxSubstituteRanges is the number of ranges, however small, that cost as much as their chunk.
	maxSubstituteRanges = 16
)

// rangeCost returns what reading only the requested range counts toward loading the chunk, in bytes.
func (c *chunk) rangeCost() int {
	if c.substitute {
		return max(c.length, c.size/maxSubstituteRanges)
	}
	return c.size
}

// recentMisses remembers the misses that were candidates for reading only a range. The zero value is
// ready for use, and it is safe for concurrent use.
type recentMisses struct {
	mu    sync.Mutex
	costs *simplelru.LRU[layout.CacheKey, int] // the sum of each chunk's rangeCost
}

// record notes a miss of neighboring chunks, and reports whether to read only their ranges.
func (m *recentMisses) record(neighbors []*chunk) (onlyRanges bool) {
	if !neighbors[0].random && !neighbors[0].substitute {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.costs == nil {
		m.costs, _ = simplelru.NewLRU[layout.CacheKey, int](maxRecentMisses, nil) // the size is positive
	}
	onlyRanges = true
	for _, c := range neighbors {
		cost, _ := m.costs.Peek(c.key)
		cost += c.rangeCost()
		m.costs.Add(c.key, cost)
		onlyRanges = onlyRanges && c.length < c.size && cost <= c.size
	}
	return onlyRanges
}

// markSubstitutes sets the substitute field of the misses.
func (st *store) markSubstitutes(misses []*chunk) {
	owned := sync.OnceValue(st.owned) // misses of whole chunks do not need it
	for _, c := range misses {
		c.substitute = c.length < c.size && !c.written() && !owned()(st.placement(c))
	}
}

// readRanges answers neighboring chunks with one request to the origin for only their ranges.
func (st *store) readRanges(ctx context.Context, neighbors []*chunk, d destination) error {
	offset := func(c *chunk) int64 { return c.index*layout.ChunkSize + int64(c.skip) }
	first := neighbors[0]
	last := neighbors[len(neighbors)-1]
	start := offset(first)
	size := int(offset(last)-start) + last.length
	trace := logutil.StartTrace("memory")
	defer st.origin.logIfSlow(first.object.Key, &trace)
	release, err := st.origin.reserve(ctx, first.object.Key, size)
	if err != nil {
		return err
	}
	defer release()
	trace.Enter("response")
	buf := newHeapBuffer(size)
	defer buf.release()
	err = st.readVersion(ctx, first.object, first.revision, func(o origin.Object) error {
		return st.origin.readRange(ctx, o, start, size, func(origin.Object) []byte {
			trace.Enter("transfer")
			return buf.data
		})
	})
	if err != nil {
		return err
	}
	for _, c := range neighbors {
		d.deliverRange(c, buf.data[offset(c)-start:][:c.length])
	}
	return nil
}

// serveRanges calls readRanges, and then done for each chunk.
func (st *store) serveRanges(ctx context.Context, neighbors []*chunk, d destination, done func(*chunk)) {
	err := st.readRanges(ctx, neighbors, d)
	for _, c := range neighbors {
		c.result.Tier = kvdv1.Tier_TIER_ORIGIN
		if err != nil {
			c.fail(err)
		}
		done(c)
	}
}
