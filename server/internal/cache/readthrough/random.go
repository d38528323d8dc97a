package readthrough

import (
	"context"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// A program that samples a large file may need a few kilobytes of a chunk, and never come back to it.
// Loading the chunk would then move hundreds of times the bytes that it uses. Reading only its ranges
// would be worse if it does come back, because only whole chunks are cached, and so every epoch would
// go to the origin.
//
// The node therefore loads a chunk on its second miss. If the first is a random read, it gets only its
// range from the origin, and caches nothing. A file that is read completely still ends up in the cache,
// at the cost of at most one more range for each chunk.

// maxRecentMisses is the number of chunks whose first miss a node remembers. They amount to 255 GiB.
const maxRecentMisses = 1 << 18

// recentMisses remembers the chunks that random reads have missed. The zero value is ready for use, and
// it is safe for concurrent use.
type recentMisses struct {
	mu   sync.Mutex
	keys *simplelru.LRU[layout.CacheKey, struct{}]
}

// isFirst records a miss of neighboring chunks, and reports whether it is a random read of a part of
// each, and the first to miss them.
func (m *recentMisses) isFirst(neighbors []*chunk) bool {
	if !neighbors[0].random {
		return false
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.keys == nil {
		m.keys, _ = simplelru.NewLRU[layout.CacheKey, struct{}](maxRecentMisses, nil) // the size is positive
	}
	first := true
	for _, c := range neighbors {
		first = first && c.length < c.size && !m.keys.Contains(c.key)
		m.keys.Add(c.key, struct{}{})
	}
	return first
}

// readRanges answers neighboring chunks with one request to the origin for only their ranges.
func (st *store) readRanges(ctx context.Context, neighbors []*chunk, d destination) error {
	offset := func(c *chunk) int64 { return c.index*layout.ChunkSize + int64(c.skip) }
	first := neighbors[0]
	last := neighbors[len(neighbors)-1]
	start := offset(first)
	size := int(offset(last)-start) + last.length
	release, err := st.origin.reserve(ctx, size)
	if err != nil {
		return err
	}
	defer release()
	buf := newHeapBuffer(size)
	defer buf.release()
	err = st.readVersion(ctx, first.object, first.revision, func(o origin.Object) error {
		return st.origin.readRange(ctx, o, start, size, func(origin.Object) []byte { return buf.data })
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
