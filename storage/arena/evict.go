package arena

import (
	"fmt"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// clockSteps limits how many blocks one put scans for an object to evict. The scan clears each
	// block's recently-used bit, so even an unsuccessful scan makes objects evictable for later
	// puts.
	clockSteps = 512
	// widerClasses is how many larger size classes a large object may borrow a block from. This
	// wastes at most 25% and is cheaper than draining slabs.
	widerClasses = 4
)

// allocLocked returns a block of class c or larger. It tries a free block, then a new region, then
// eviction. It may temporarily release the lock.
func (n *Namespace) allocLocked(c layout.Class) (block, bool) {
	minPages := (layout.ClassSize(c) + pageSize - 1) >> pageShift
	for {
		if b, ok := n.allocBlockLocked(c); ok {
			return b, true
		}
		if !n.growLocked(minPages) {
			break
		}
	}
	n.reclaimStepLocked(reclaimBudget)
	last := c
	if c > layout.MaxSlabClass {
		last = min(c+widerClasses, layout.MaxClass)
		for d := c + 1; d <= last; d++ {
			if p := n.mu.pools[d]; p != nil && len(p.partial) > 0 {
				return n.allocBlockLocked(d)
			}
		}
	}
	for d := c; d <= last; d++ {
		if p := n.mu.pools[d]; p != nil && n.evictFromLocked(p) {
			n.balanceLocked(p)
			return n.allocBlockLocked(d)
		}
	}
	n.reclaimLocked(minPages, c)
	return block{}, false
}

// evictFromLocked frees one block of p using the CLOCK algorithm: a block that was touched since
// the last sweep gets a second chance.
func (n *Namespace) evictFromLocked(p *pool) bool {
	for range clockSteps {
		if len(p.slabs) == 0 {
			return false
		}
		if p.hand >= len(p.slabs) {
			p.hand, p.handAt = 0, 0
		}
		s := p.slabs[p.hand]
		if p.handAt >= s.blocks || s.draining {
			p.hand, p.handAt = p.hand+1, 0
			continue
		}
		b := block{s, p.handAt}
		p.handAt++
		if !s.holds(b.i) {
			continue
		}
		if b.touched() {
			b.untouch()
			continue
		}
		if n.evictLocked(b) {
			p.evicted++
			return true
		}
	}
	return false
}

// evictLocked evicts the object in b. It returns false if the object is not live or its shard is
// frozen.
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
	s.stats.Evictions++
	s.n.mu.stats.Evictions++
	s.unlinkLocked(s.table, r, layout.StateEvicted, true, successor{})
}

// evictFromChainLocked frees a slot in a full chain by evicting its first untouched object. If all
// were touched, it clears their reference bits and evicts the first.
func (s *Shard) evictFromChainLocked(t *table, h layout.KeyHash) slotRef {
	home := h.HomeBucket(t.Buckets)
	victim := slotRef{home, 0}
	each := func(f func(r slotRef, b block) bool) bool {
		for bucket, ok := home, true; ok; bucket, ok = t.next(bucket) {
			for i := range layout.SlotsPerBucket {
				r := slotRef{bucket, i}
				if !f(r, s.n.blockLocked(t.slot(r).Place())) {
					return false
				}
			}
		}
		return true
	}
	if each(func(r slotRef, b block) bool { victim = r; return b.touched() }) {
		each(func(_ slotRef, b block) bool { b.untouch(); return true })
		victim = slotRef{home, 0}
	}
	s.evictSlotLocked(victim)
	return victim
}
