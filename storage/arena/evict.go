package arena

import (
	"fmt"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// victimSamples is the number of objects sampled for each eviction. The least recently used of
	// them is evicted.
	victimSamples = 8
	// smallObject is the largest block size, in bytes, for which an allocation may evict a large
	// object of another size class (see splitLocked). That makes room for dozens of small objects,
	// such as manifests.
	smallObject = 1 << 10
	// widerClasses is how many larger size classes a large object may borrow a block from. This
	// wastes at most 25% and is cheaper than emptying slabs to reassign their pages.
	widerClasses = 4
)

// request describes an object that needs a block.
type request struct {
	class layout.Class
	key   uint32 // high 32 bits of KeyHash.Hi
	miss  bool   // the object was read rather than written, so the admission policy applies
	copy  bool   // see Shard.AdmitCopy
}

func pagesFor(c layout.Class) int { return (layout.ClassSize(c) + pageSize - 1) >> pageShift }

// allocLocked returns a block of the requested class or larger. It tries a free block, then a new
// region, then eviction. It may temporarily release the lock.
func (n *Namespace) allocLocked(req request) (block, bool) {
	c := req.class
	if req.copy && n.mu.history != nil { // any free memory has been made for other objects
		return n.replaceCopyLocked(c)
	}
	for {
		if b, ok := n.allocBlockLocked(c); ok {
			return b, true
		}
		if n.mu.tablesWaiting || !n.growLocked(pagesFor(c), objectsPerRegion) {
			break
		}
	}
	if req.copy {
		return n.replaceCopyLocked(c)
	}
	if layout.ClassSize(c) <= smallObject && n.splitLocked(1) {
		return n.allocBlockLocked(c)
	}
	n.reclaimStepLocked(reclaimBudget)
	last := c
	if c > layout.MaxSlabClass {
		last = min(c, layout.MaxClass-widerClasses) + widerClasses
	}
	pools := n.mu.pools[c : last+1]
	for _, p := range pools {
		if p != nil && len(p.partial) > 0 {
			return n.allocBlockLocked(p.class)
		}
	}
	for _, p := range pools {
		if p != nil && p.copies.Len() > 0 { // memory is not short yet
			if b, ok := n.replaceCopyLocked(p.class); ok {
				return b, true
			}
		}
	}
	n.recordShortageLocked(req)
	for _, p := range pools {
		if victim, ok := n.victimLocked(p); ok {
			if (req.miss && !n.admitsLocked(req, victim)) || !n.evictLocked(victim) {
				return block{}, false
			}
			// Track the evicted key. If it is read again, its long idle time raises the threshold
			// at which objects count as cold, so fewer are evicted. The idle time of a released key
			// says nothing about the readers.
			if n.idleLocked(victim) <= maxIdle {
				n.mu.history.gaps.observe(victim.slab.hashes[victim.i], victim.slab.accessed[victim.i], false)
			}
			return n.allocBlockLocked(p.class)
		}
	}
	n.mu.demand.blocked = n.mu.demand.blocked || req.miss
	if !req.miss || n.mu.history.counts.count(req.key) > frequencyLead {
		n.reclaimLocked(pagesFor(c), c)
	}
	return block{}, false
}

// admitsLocked reports whether a key that was read but not in memory should replace the given
// eviction candidate.
func (n *Namespace) admitsLocked(req request, victim block) bool {
	h := n.mu.history
	if cold, _ := h.coldAfter(); n.idleLocked(victim) > cold {
		return true
	}
	n.mu.demand.blocked = true
	return h.counts.count(req.key) >= h.counts.count(victim.slab.hashes[victim.i])+frequencyLead
}

// victimLocked samples the live objects in pool p and returns the least recently used one. p may be
// nil.
func (n *Namespace) victimLocked(p *pool) (victim block, ok bool) {
	if p == nil || len(p.slabs) == 0 {
		return block{}, false
	}
	first := n.randomLocked(p.blocks)
	for i := 0; i < victimSamples || (!ok && i < 8*victimSamples); i++ {
		s := p.slabs[n.randomLocked(len(p.slabs))]
		b := block{s, (first + i) % s.blocks}
		if (!ok || n.idleLocked(b) > n.idleLocked(victim)) && !s.draining && b.state() == layout.StateLive {
			victim, ok = b, true
		}
	}
	return victim, ok
}

// splitLocked frees at least the given number of consecutive pages for immediate use, by evicting a
// large object that occupies a whole slab. It does nothing unless such objects hold more than half
// of the namespace's memory.
//
// Freed pages normally wait for the reuse delay, so that an address cached by a client cannot point
// into the middle of a new value. Clients know only the start of this slab, so it is enough to keep
// a block starting there: the first page remains a slab, and the others are freed.
func (n *Namespace) splitLocked(pages int) bool {
	var largest *pool
	total := 0
	for _, p := range n.mu.pools[layout.MaxSlabClass+1:] {
		if p == nil {
			continue
		}
		total += p.pages
		if pagesFor(p.class) > pages && (largest == nil || p.pages > largest.pages) {
			largest = p
		}
	}
	if largest == nil || total <= n.mu.heldPages/2 || n.mu.tablesWaiting {
		return false
	}
	if len(largest.partial) == 0 {
		if victim, ok := n.victimLocked(largest); !ok || !n.evictLocked(victim) {
			return false
		}
	}
	s := largest.partial[0]
	if s.region.leaving() {
		return false
	}
	n.removeSlabLocked(s)
	n.placeSlabLocked(n.poolLocked(layout.ClassFor(pageSize)), s.region, s.page, 1)
	n.freePagesLocked(s.region, s.page+1, s.pages-1)
	return true
}

// evictLocked evicts the object in b. It returns false if the object is not live or its shard has
// eviction disabled (see Shard.frozen).
func (n *Namespace) evictLocked(b block) bool {
	if b.state() != layout.StateLive {
		return false
	}
	h := layout.HashKey(n.a.cfg.HashSeed, b.key())
	s := n.mu.shards[h.Shard(n.a.cfg.Shards)]
	if b.header().Flags&layout.FlagLocal != 0 {
		s = n.mu.shards[layout.LocalShard]
	}
	if s == nil || s.frozen || s.table == nil {
		return false
	}
	r, ok := s.table.findPlace(h, b.place())
	if !ok {
		panic(fmt.Sprintf("arena: live object at %+v is missing from the index of shard %d", b.place(), s.id))
	}
	s.evictSlotLocked(r)
	return true
}

func (s *Shard) evictSlotLocked(r slotRef) {
	if !s.n.isCopyLocked(s.n.blockLocked(s.table.slot(r).Place())) { // that is no sign of a shortage
		s.stats.Evictions++
		s.n.mu.stats.Evictions++
	}
	s.unlinkLocked(s.table, r, layout.StateEvicted, true, replacement{})
}

// evictFromChainLocked frees an index slot in a full bucket chain by evicting its least recently
// used object.
func (s *Shard) evictFromChainLocked(t *table, h layout.KeyHash) slotRef {
	var victim slotRef
	var longest uint32
	for bucket, ok := h.HomeBucket(t.Buckets), true; ok; bucket, ok = t.next(bucket) {
		for i := range layout.SlotsPerBucket {
			r := slotRef{bucket, i}
			if idle := s.n.idleLocked(s.n.blockLocked(t.slot(r).Place())); idle >= longest {
				victim, longest = r, idle
			}
		}
	}
	s.evictSlotLocked(victim)
	return victim
}
