package cache

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// store holds the chunks that this node caches for one namespace.
type store struct {
	namespace uint32
	scope     layout.CacheScope
	source    *source
	disk      *diskcache.Cache
	memory    *arena.Shard
	memoryMu  sync.Mutex // serializes writes to the arena
	counts    *namespaceMetrics
	log       *slog.Logger

	loads flights[layout.CacheKey]

	invalidations atomic.Uint64 // the highest count that this node has seen in the catalog
	absent        absentKeys
}

// chunk holds the state of one chunk requested by a Fetch call.
type chunk struct {
	key    layout.CacheKey
	object origin.Object
	offset int64 // of the chunk within the object
	size   int

	skip, length int    // the requested range of the chunk
	data         []byte // receives that range; nil if the request returns no data
	tier         kvdv1.Tier
	err          error
}

// inFull calls read with a request for all of c's chunk, and then gives c its range and the tier.
func (c *chunk) inFull(read func(whole *chunk)) {
	if len(c.data) == c.size {
		read(c)
		return
	}
	buf := protoalias.Buffers.Get(c.size)
	defer protoalias.Buffers.Put(buf)
	whole := &chunk{key: c.key, object: c.object, offset: c.offset, size: c.size, length: c.size, data: *buf}
	read(whole)
	copy(c.data, whole.data[c.skip:])
	c.tier = whole.tier
}

// locate returns the tier that would serve a chunk.
func (st *store) locate(c *chunk) kvdv1.Tier {
	if _, ok := st.memory.Lookup(c.key[:]); ok {
		return kvdv1.Tier_TIER_MEMORY
	}
	if st.disk.Contains(st.diskKey(c)) {
		return kvdv1.Tier_TIER_DISK
	}
	return kvdv1.Tier_TIER_ORIGIN
}

// readCached fills c.data from memory or disk and reports whether the chunk was there.
func (st *store) readCached(ctx context.Context, c *chunk) bool {
	c.tier = kvdv1.Tier_TIER_ORIGIN
	switch {
	case st.memory.ReadAt(c.key[:], c.size, c.data, c.skip):
		c.tier = kvdv1.Tier_TIER_MEMORY
	case len(c.data) == c.size:
		st.promote(ctx, c)
	case !st.disk.Contains(st.diskKey(c)):
	case st.memory.ShouldLoad(c.key[:], c.size):
		// Reading the rest of the chunk now makes later reads of it one-sided.
		c.inFull(func(whole *chunk) { st.promote(ctx, whole) })
	case st.disk.ReadAt(ctx, st.diskKey(c), c.data, c.skip):
		c.tier = kvdv1.Tier_TIER_DISK
	}
	return c.tier != kvdv1.Tier_TIER_ORIGIN
}

// promote reads a whole chunk from the disk tier, if it is there, and offers it to the arena.
func (st *store) promote(ctx context.Context, c *chunk) {
	c.tier = kvdv1.Tier_TIER_ORIGIN
	if st.disk.ReadAt(ctx, st.diskKey(c), c.data, 0) {
		c.tier = kvdv1.Tier_TIER_DISK
		st.admit(c)
	}
}

// load reads a whole chunk that the caller did not find in the cache. Concurrent callers share one
// read of the origin.
func (st *store) load(ctx context.Context, c *chunk) (err error) {
	c.tier = kvdv1.Tier_TIER_ORIGIN
	for {
		f := st.loads.join(c.key)
		if f == nil {
			if !st.readCached(ctx, c) { // another caller may have cached the chunk in the meantime
				err = st.readOrigin(ctx, c)
			}
			st.loads.finish(ctx, c.key, c.data, err)
			return err
		}
		if data, err := f.wait(ctx); data != nil || err != nil {
			copy(c.data, data)
			return err
		}
	}
}

// warm loads a whole chunk and waits until it is on disk.
func (st *store) warm(ctx context.Context, c *chunk) error {
	if err := st.load(ctx, c); err != nil {
		return err
	}
	// A warm-up finds out what did not stay cached by locating the chunks afterwards.
	_ = st.disk.Store(ctx, st.diskKey(c), c.data)
	return ctx.Err()
}

// readOrigin reads a whole chunk from the origin and caches it.
func (st *store) readOrigin(ctx context.Context, c *chunk) error {
	if err := st.source.readAt(ctx, c.object, c.data, c.offset); err != nil {
		return err
	}
	st.keep(c)
	return nil
}

// keep caches a whole chunk.
func (st *store) keep(c *chunk) {
	st.disk.Put(st.diskKey(c), c.data)
	st.admit(c)
}

// admit tries to cache a chunk in memory. The arena's admission policy may reject it.
func (st *store) admit(c *chunk) {
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	if _, ok := st.memory.Lookup(c.key[:]); !ok {
		st.memory.Admit(arena.Item{Key: c.key[:], Value: c.data, Flags: layout.FlagLocal})
	}
}

// drop removes a chunk from both tiers.
func (st *store) drop(c *chunk) {
	st.disk.Delete(st.diskKey(c))
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	st.memory.Delete(c.key[:], layout.StateDeleted)
}

// table returns the location in the arena of the hash table that indexes the namespace's chunks, or
// nil if there is no table yet.
func (st *store) table() *kvdv1.IndexTable {
	t, _, ok := st.memory.Table()
	if !ok {
		return nil
	}
	return &kvdv1.IndexTable{
		TableId: t.ID, Region: t.Place.Region, Offset: t.Place.Offset, Buckets: t.Buckets, Overflow: t.Overflow,
	}
}

func (st *store) close() {
	st.memoryMu.Lock()
	defer st.memoryMu.Unlock()
	st.memory.Drop()
}
