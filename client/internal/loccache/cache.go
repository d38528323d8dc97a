// Package loccache caches the addresses of objects in server memory, so that repeated gets of a key
// can skip the index lookup.
package loccache

import (
	"sync"

	"github.com/kvd-io/kvd/storage/layout"
)

// Location is the last known address of an object on a node. It is only a hint: the reader must
// validate both the object and the layout generation.
type Location struct {
	Place   layout.Place
	Length  uint32 // bytes of header, key and value
	Version uint64
	Gen     uint64 // layout generation in which Place is valid
}

const (
	cacheShards = 64
	cacheWays   = 4
)

// entry contains no pointers, so the garbage collector does not scan the cache.
type entry struct {
	lo, hi  uint64
	offset  uint64
	version uint64
	gen     uint64
	epoch   uint32 // zero if the entry is empty
	region  uint32
	length  uint32
	used    bool // CLOCK reference bit
}

// Cache is a set-associative cache with CLOCK eviction. It is safe for concurrent use.
//
// Entries are keyed by key hash and epoch, a nonzero number that identifies one boot of one node.
// Epochs are never reused, so a node restart invalidates all of that node's entries at once.
type Cache struct {
	setsPerShard uint64 // a power of two, or zero if the cache is disabled
	shards       [cacheShards]cacheShard
}

type cacheShard struct {
	mu struct {
		sync.Mutex
		entries []entry // allocated on first insertion
		hand    uint8
	}
	_ [64]byte // prevents false sharing
}

// New returns a Cache with at least the given capacity. If entries is not positive, the Cache
// stores nothing.
func New(entries int) *Cache {
	c := &Cache{}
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
func (c *Cache) set(h layout.KeyHash, epoch uint32) (*cacheShard, int) {
	x := (h.Hi ^ uint64(epoch)*0x9e3779b97f4a7c15) * 0xff51afd7ed558ccd
	x ^= x >> 32
	return &c.shards[x%cacheShards], int(x/cacheShards&(c.setsPerShard-1)) * cacheWays
}

// Get returns the key's cached location.
func (c *Cache) Get(h layout.KeyHash, epoch uint32) (Location, bool) {
	if c.setsPerShard == 0 {
		return Location{}, false
	}
	s, first := c.set(h, epoch)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		return Location{}, false
	}
	for i := range cacheWays {
		e := &s.mu.entries[first+i]
		if e.epoch == epoch && e.hi == h.Hi && e.lo == h.Lo {
			e.used = true
			return Location{
				Place: layout.Place{Region: e.region, Offset: e.offset}, Length: e.length,
				Version: e.version, Gen: e.gen,
			}, true
		}
	}
	return Location{}, false
}

// Put stores l unless a newer location is cached, which happens when responses arrive out of order.
func (c *Cache) Put(h layout.KeyHash, epoch uint32, l Location) {
	if c.setsPerShard == 0 {
		return
	}
	s, first := c.set(h, epoch)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		s.mu.entries = make([]entry, c.setsPerShard*cacheWays)
	}
	e := s.victimLocked(h, epoch, first)
	if e.epoch == epoch && e.hi == h.Hi && e.lo == h.Lo && (e.gen > l.Gen || e.gen == l.Gen && e.version > l.Version) {
		return
	}
	*e = entry{
		lo: h.Lo, hi: h.Hi, offset: l.Place.Offset, version: l.Version, gen: l.Gen,
		epoch: epoch, region: l.Place.Region, length: l.Length, used: true,
	}
}

func (s *cacheShard) victimLocked(h layout.KeyHash, epoch uint32, first int) *entry {
	set := s.mu.entries[first : first+cacheWays]
	var empty *entry
	for i := range set {
		e := &set[i]
		if e.epoch == epoch && e.hi == h.Hi && e.lo == h.Lo {
			return e
		}
		if e.epoch == 0 && empty == nil {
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
func (c *Cache) Remove(h layout.KeyHash, epoch uint32, l Location) {
	if c.setsPerShard == 0 {
		return
	}
	s, first := c.set(h, epoch)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.entries == nil {
		return
	}
	for i := range cacheWays {
		e := &s.mu.entries[first+i]
		if e.epoch == epoch && e.hi == h.Hi && e.lo == h.Lo && e.version == l.Version && e.gen == l.Gen {
			*e = entry{}
			return
		}
	}
}
