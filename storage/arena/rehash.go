package arena

import (
	"math"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// lockedRehash is the entry count above which a table is rebuilt without the namespace lock.
	lockedRehash = 2048
	// maxRebuilds limits the attempts to grow a table when the new one runs out of overflow
	// buckets.
	maxRebuilds = 4
)

// findSlotLocked returns an empty slot for a new key, growing *t or evicting if necessary. It may
// temporarily release the lock.
func (s *Shard) findSlotLocked(t **table, h layout.KeyHash) (slotRef, bool) {
	if (*t).full() {
		s.growTableLocked(t)
	}
	if r, ok := s.freeSlotLocked(*t, h); ok {
		return r, true
	}
	s.growTableLocked(t)
	// Search again even if the table did not grow. The attempt may have evicted an object from this
	// chain, which frees a slot.
	if r, ok := s.freeSlotLocked(*t, h); ok {
		return r, true
	}
	if t != &s.table {
		return slotRef{}, false // t belongs to an uncommitted Load, whose objects cannot be evicted
	}
	return s.evictFromChainLocked(*t, h), true
}

func (s *Shard) freeSlotLocked(t *table, h layout.KeyHash) (slotRef, bool) {
	used := t.overflowUsed
	r, ok := t.freeSlot(h.HomeBucket(t.Buckets))
	if t.overflowUsed != used && s.n.a.hook != nil {
		bucket := h.HomeBucket(t.Buckets)
		for next, _ := t.next(bucket); next != r.bucket; next, _ = t.next(bucket) {
			bucket = next
		}
		s.traceHeader(t, bucket)
	}
	return r, ok
}

// allocTablePagesLocked allocates pages for a table, adding a region if necessary. It may
// temporarily release the lock.
func (n *Namespace) allocTablePagesLocked(pages int) (*region, int, bool) {
	if uint64(pages)<<pageShift > n.a.cfg.MaxRegionBytes {
		c := n.addDedicatedLocked(pages)
		return c, 0, c != nil
	}
	for {
		if c, page, ok := n.allocPagesLocked(pages, tablePages); ok {
			return c, page, true
		}
		if !n.growLocked(pages, 1) && !n.splitLocked(pages) {
			n.reclaimLocked(pages, 0)
			n.reclaimStepLocked(reclaimBudget)
			return nil, 0, false
		}
	}
}

// freeTablePagesLocked frees the pages of a table that was never published. It may temporarily
// release the lock.
func (n *Namespace) freeTablePagesLocked(c *region, page, pages int) {
	n.freePagesLocked(c, page, pages)
	if c.dedicated {
		// A Load cannot wait for Tick: the tables that it outgrows add up to four times its last one.
		n.mu.Unlock()
		defer n.mu.Lock()
		n.releaseRegions(n.a.cfg.Clock.Now())
	}
}

// makeTableLocked creates the initial one-page table.
func (s *Shard) makeTableLocked(t **table) bool {
	c, page, ok := s.n.allocTablePagesLocked(1)
	if !ok {
		return false
	}
	made := newTable(s.n.a.nextTableID(), c, page, 1)
	if t != &s.table {
		*t = made // a Load's table is published by Commit
		return true
	}
	if s.incomplete {
		made.setIncomplete(0, made.Buckets-1)
		s.incomplete = false
	}
	s.publishTableLocked(made)
	return true
}

// growTableLocked replaces *t with a larger table. It may temporarily release the lock, during
// which no other goroutine modifies *t.
//
// A reader of the old table would miss writes to the new one, so layout_gen is incremented before
// the new table is published. The old table stays unchanged for the reuse delay.
func (s *Shard) growTableLocked(t **table) bool {
	n, old := s.n, *t
	if old.pages == maxTablePages {
		return false
	}
	if s.noGrow == n.mu.freed+1 {
		return false // no pages were freed since the last failed attempt
	}
	visible := old == s.table
	pages := s.grownPages(old, visible)
	for range maxRebuilds {
		pages = min(pages, maxTablePages)
		c, page, ok := n.allocTablePagesLocked(pages)
		if !ok {
			break
		}
		grown, ok := s.rebuildLocked(old, c, page, pages, n.mu.regions)
		if !ok {
			n.freeTablePagesLocked(c, page, pages)
			pages += pages/4 + 1
			continue
		}
		s.stats.TableGrowths++
		n.mu.stats.TableGrowths++
		if !visible {
			*t = grown
			n.freeTablePagesLocked(old.region, old.page, old.pages)
			return true
		}
		s.bumpLocked()
		s.publishTableLocked(grown)
		n.retirePagesLocked(old.region, old.page, old.pages)
		return true
	}
	s.noGrow = n.mu.freed + 1
	return false
}

// grownPages returns the size in pages of the table that replaces t. Growing by a small factor
// leaves few slots unused, but happens more often, and each old table occupies memory for the reuse
// delay. The factor therefore increases with the insert rate. Jitter keeps evenly loaded shards
// from growing at the same time.
func (s *Shard) grownPages(t *table, visible bool) int {
	const smallest, largest = 1.25, 2.0
	factor := smallest
	if visible {
		age := max(s.n.a.cfg.Clock.Now().Sub(t.publishedAt), 1)
		gained := float64(t.entries-t.initialEntries) / float64(t.entries+1)
		factor = min(smallest+2*gained*float64(s.n.a.cfg.ReuseDelay)/float64(age), largest)
	}
	factor *= 0.95 + 0.1*float64(splitMix(t.ID)>>40)/(1<<24)
	return max(t.pages+1, int(float64(t.pages)*factor+0.5))
}

// publishTableLocked makes t the shard's current table.
func (s *Shard) publishTableLocked(t *table) {
	t.publishedAt = s.n.a.cfg.Clock.Now()
	t.initialEntries = t.entries
	s.table = t
	s.n.trace(event{Op: opTable, Shard: s.id, Value: uint64(t.Buckets)})
}

// homeBucket returns the object's home bucket in a table of the given size. It rehashes the key
// only if the cached high 32 bits do not determine the bucket.
func (b block) homeBucket(seed uint64, buckets uint32) uint32 {
	high := uint64(b.slab.hashes[b.i]) << 32
	first := layout.KeyHash{Hi: high}.HomeBucket(buckets)
	if first == (layout.KeyHash{Hi: high | math.MaxUint32}).HomeBucket(buckets) {
		return first
	}
	return layout.HashKey(seed, b.key()).HomeBucket(buckets)
}

// rebuildLocked builds a new index table in the given pages and copies the old table's entries into
// it. It returns false if they do not fit. For a large table, it releases the lock while it works,
// after marking the shard as frozen so that its table and objects cannot change.
func (s *Shard) rebuildLocked(old *table, c *region, page, pages int, regions []*region) (*table, bool) {
	id := s.n.a.nextTableID()
	if old.entries > lockedRehash {
		s.frozen = true
		s.n.mu.Unlock()
		defer func() {
			s.n.mu.Lock()
			s.frozen = false
		}()
		c.mem.Populate(uint64(page)<<pageShift, uint64(pages)<<pageShift)
	}
	grown := newTable(id, c, page, pages)
	ok := true
	old.slots(func(_ slotRef, slot layout.Slot) bool {
		b := blockAt(regions, slot.Place())
		var r slotRef
		if r, ok = grown.freeSlot(b.homeBucket(s.n.a.cfg.HashSeed, grown.Buckets)); ok {
			grown.storeSlot(r, slot)
			grown.entries++
		}
		return ok
	})
	if !ok {
		return nil, false
	}
	for bucket := range grown.Buckets + grown.overflowUsed {
		grown.updateChecksum(bucket)
	}
	grown.inherit(old)
	return grown, true
}

// inherit copies the old table's incomplete flags, which mark bucket chains that may have keys only
// on disk. Those keys are unknown, so inherit flags every new bucket whose hash range overlaps such
// a chain.
func (t *table) inherit(old *table) {
	from, to := uint64(old.Buckets), uint64(t.Buckets)
	for bucket := range old.Buckets {
		if old.incomplete(bucket) {
			i := uint64(bucket)
			t.setIncomplete(uint32(i*to/from), uint32(((i+1)*to-1)/from))
		}
	}
}

// setIncomplete marks the home buckets in [first, last] of an unpublished table as incomplete.
func (t *table) setIncomplete(first, last uint32) {
	for bucket := first; bucket <= last; bucket++ {
		flags, chain := t.header(bucket)
		t.storeHeader(bucket, flags|layout.BucketIncomplete, chain)
	}
}
