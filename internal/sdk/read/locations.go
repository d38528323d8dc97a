package read

import (
	"sync"

	"github.com/kvd-io/kvd/storage/layout"
)

// A location is the last known address of an object on a node. It is only a hint: the reader must
// validate both the object and the layout generation.
type location struct {
	Place   layout.Place
	Length  uint32 // bytes of header, key and value
	Version uint64
	Gen     uint64 // layout generation in which Place is valid
}

const (
	cacheShards = 64
	cacheWays   = 8
	// smallShard is the entry count below which a cache shard grows whenever one of its sets is
	// full. A larger cache shard grows only once it is half full, which saves memory at the cost of
	// a few misses.
	smallShard = 4096
)

// cacheEntry contains no pointers, so the garbage collector does not scan the cache.
type cacheEntry struct {
	lo, hi      uint64
	offset      uint64
	version     uint64
	gen         uint64
	incarnation uint32 // zero if the entry is empty
	region      uint32
	length      uint32
	used        bool // CLOCK reference bit
}

// A locationCache remembers locations, so that repeated gets of a key can skip the index lookup. It is
// a set-associative cache with CLOCK eviction that grows on demand up to its capacity. It is safe for
// concurrent use.
//
// Entries are keyed by key hash and incarnation, a nonzero number that identifies one boot of one node.
// Incarnations are never reused, so a node restart invalidates all of that node's entries at once.
type locationCache struct {
	setsPerShard uint64 // upper limit; a power of two, or zero if the cache is disabled
	shards       [cacheShards]cacheShard
}

type cacheShard struct {
	mu struct {
		sync.Mutex
		entries []cacheEntry // allocated on first insertion
		count   int          // number of entries in use
		hand    uint8
	}
	_ [64]byte // prevents false sharing
}

// newLocationCache returns a locationCache with at least the given capacity. If the capacity is not
// positive, the cache stores nothing.
func newLocationCache(entries int) *locationCache {
	c := &locationCache{}
	if entries <= 0 {
		return c
	}
	c.setsPerShard = 1
	for c.setsPerShard*cacheShards*cacheWays < uint64(entries) {
		c.setsPerShard *= 2
	}
	return c
}

// setHash returns the number that selects a key's cache shard and set. It includes the incarnation, so that
// the locations of one key on different nodes do not compete for the same set.
func setHash(hi uint64, incarnation uint32) uint64 {
	x := (hi ^ uint64(incarnation)*0x9e3779b97f4a7c15) * 0xff51afd7ed558ccd
	return x ^ x>>32
}

func (c *locationCache) lock(h layout.KeyHash, incarnation uint32) *cacheShard {
	s := &c.shards[setHash(h.Hi, incarnation)%cacheShards]
	s.mu.Lock()
	return s
}

func (s *cacheShard) setLocked(hi uint64, incarnation uint32) []cacheEntry {
	sets := uint64(len(s.mu.entries) / cacheWays)
	if sets == 0 {
		return nil
	}
	return s.mu.entries[(setHash(hi, incarnation)/cacheShards&(sets-1))*cacheWays:][:cacheWays]
}

// findEntry returns the entry of set with the given key, or nil. Both findEntry and findEmpty start at a
// position derived from the key, so that a hit usually touches only one of the set's CPU cache
// lines.
func findEntry(set []cacheEntry, h layout.KeyHash, incarnation uint32) *cacheEntry {
	for i := range uint64(len(set)) {
		if e := &set[(h.Hi+i)%cacheWays]; e.hi == h.Hi && e.lo == h.Lo && e.incarnation == incarnation {
			return e
		}
	}
	return nil
}

func findEmpty(set []cacheEntry, hi uint64) *cacheEntry {
	for i := range uint64(len(set)) {
		if e := &set[(hi+i)%cacheWays]; e.incarnation == 0 {
			return e
		}
	}
	return nil
}

// Get returns the key's known location.
func (c *locationCache) Get(h layout.KeyHash, incarnation uint32) (location, bool) {
	s := c.lock(h, incarnation)
	defer s.mu.Unlock()
	e := findEntry(s.setLocked(h.Hi, incarnation), h, incarnation)
	if e == nil {
		return location{}, false
	}
	e.used = true
	return location{
		Place: layout.Place{Region: e.region, Offset: e.offset}, Length: e.length,
		Version: e.version, Gen: e.gen,
	}, true
}

// Put stores l unless a newer location is known, which happens when responses arrive out of order.
func (c *locationCache) Put(h layout.KeyHash, incarnation uint32, l location) {
	if c.setsPerShard == 0 {
		return
	}
	s := c.lock(h, incarnation)
	defer s.mu.Unlock()
	e := findEntry(s.setLocked(h.Hi, incarnation), h, incarnation)
	if e == nil {
		e = s.allocLocked(h.Hi, incarnation, int(c.setsPerShard)*cacheWays)
	} else if e.gen > l.Gen || (e.gen == l.Gen && e.version > l.Version) {
		return
	}
	*e = cacheEntry{
		lo:          h.Lo,
		hi:          h.Hi,
		offset:      l.Place.Offset,
		version:     l.Version,
		gen:         l.Gen,
		incarnation: incarnation,
		region:      l.Place.Region,
		length:      l.Length,
		used:        true,
	}
}

// allocLocked returns an entry for a new key. If the key's set is full, it either evicts an entry
// or grows the cache shard. The limit parameter is the maximum number of entries in that shard.
func (s *cacheShard) allocLocked(hi uint64, incarnation uint32, limit int) *cacheEntry {
	set := s.setLocked(hi, incarnation)
	if e := findEmpty(set, hi); e != nil {
		s.mu.count++
		return e
	}
	if n := len(s.mu.entries); n < limit && (n < smallShard || s.mu.count > n/2) {
		s.growLocked()
		return s.allocLocked(hi, incarnation, limit)
	}
	for {
		e := &set[s.mu.hand%cacheWays]
		s.mu.hand++
		if !e.used {
			return e
		}
		e.used = false
	}
}

// growLocked doubles the cache shard by splitting each set in two, so no entry has to be evicted.
func (s *cacheShard) growLocked() {
	old := s.mu.entries
	s.mu.entries = make([]cacheEntry, max(2*len(old), cacheWays))
	for _, e := range old {
		if e.incarnation != 0 {
			*findEmpty(s.setLocked(e.hi, e.incarnation), e.hi) = e
		}
	}
}

// Remove deletes the key's entry if it still has the version and generation of l.
func (c *locationCache) Remove(h layout.KeyHash, incarnation uint32, l location) {
	s := c.lock(h, incarnation)
	defer s.mu.Unlock()
	e := findEntry(s.setLocked(h.Hi, incarnation), h, incarnation)
	if e != nil && e.version == l.Version && e.gen == l.Gen {
		*e = cacheEntry{}
		s.mu.count--
	}
}
