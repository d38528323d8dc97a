package client

import (
	"sync"

	"github.com/kvd-io/kvd/storage/layout"
)

// Location is the last known address of an object on a node. It is only a hint: the reader must
// validate both the object and the layout generation.
type location struct {
	at      layout.Place
	length  uint32 // bytes of header, key and value
	version uint64
	gen     uint64 // layout generation in which Place is valid
}

const (
	cacheShards = 64
	cacheWays   = 4
)

// entry contains no pointers, so the garbage collector does not scan the cache.
type cacheEntry struct {
	lo, hi  uint64
	offset  uint64
	version uint64
	gen     uint64
	session uint32 // zero if the entry is empty
	region  uint32
	length  uint32
	used    bool // CLOCK reference bit
}

// Cache is a set-associative cache with CLOCK eviction. It is safe for concurrent use.
//
// Entries are keyed by key hash and epoch, a nonzero number that identifies one boot of one node.
// Epochs are never reused, so a node restart invalidates all of that node's entries at once.
type cache struct {
	setsPerShard uint64 // a power of two, or zero if the cache is disabled
	shards       [cacheShards]cacheShard
}

type cacheShard struct {
	mu struct {
		sync.Mutex
		entries []cacheEntry // allocated on first insertion
		hand    uint8
	}
	_ [64]byte // prevents false sharing
}

func newCache(entries int) *cache {
	c := &cache{}
	if entries <= 0 {
		return c
	}
	c.setsPerShard = 1
	for c.setsPerShard*cacheShards*cacheWays < uint64(entries) {
		c.setsPerShard *= 2
	}
	return c
}

// set returns the shard and starting index of a key's set. Mixing in the epoch keeps a key's
// replicas from competing for one set.
func (c *cache) set(h layout.KeyHash, session uint32) (*cacheShard, int) {
	x := (h.Hi ^ uint64(session)*0x9e3779b97f4a7c15) * 0xff51afd7ed558ccd
	x ^= x >> 32
	return &c.shards[x%cacheShards], int(x/cacheShards&(c.setsPerShard-1)) * cacheWays
}

func (c *cache) get(h layout.KeyHash, session uint32) (location, bool) {
	if c.setsPerShard == 0 {
		return location{}, false
	}
	s, first := c.set(h, session)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		return location{}, false
	}
	for i := range cacheWays {
		e := &s.mu.entries[first+i]
		if e.session == session && e.hi == h.Hi && e.lo == h.Lo {
			e.used = true
			return location{
				at: layout.Place{Region: e.region, Offset: e.offset}, length: e.length, version: e.version, gen: e.gen,
			}, true
		}
	}
	return location{}, false
}

// Put stores l unless a newer location is cached, which happens when responses arrive out of order.
func (c *cache) put(h layout.KeyHash, session uint32, l location) {
	if c.setsPerShard == 0 {
		return
	}
	s, first := c.set(h, session)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		s.mu.entries = make([]cacheEntry, c.setsPerShard*cacheWays)
	}
	e := s.victimLocked(h, session, first)
	if e.session == session && e.hi == h.Hi && e.lo == h.Lo && (e.gen > l.gen || e.gen == l.gen && e.version > l.version) {
		return
	}
	*e = cacheEntry{
		lo: h.Lo, hi: h.Hi, offset: l.at.Offset, version: l.version, gen: l.gen,
		session: session, region: l.at.Region, length: l.length, used: true,
	}
}

func (s *cacheShard) victimLocked(h layout.KeyHash, session uint32, first int) *cacheEntry {
	set := s.mu.entries[first : first+cacheWays]
	var empty *cacheEntry
	for i := range set {
		e := &set[i]
		if e.session == session && e.hi == h.Hi && e.lo == h.Lo {
			return e
		}
		if e.session == 0 && empty == nil {
			empty = e
		}
	}
	if empty != nil {
		return empty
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

// Remove deletes the key's entry if it still has the version and generation of l.
func (c *cache) drop(h layout.KeyHash, session uint32, l location) {
	if c.setsPerShard == 0 {
		return
	}
	s, first := c.set(h, session)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		return
	}
	for i := range cacheWays {
		e := &s.mu.entries[first+i]
		if e.session == session && e.hi == h.Hi && e.lo == h.Lo && e.version == l.version && e.gen == l.gen {
			*e = cacheEntry{}
			return
		}
	}
}
