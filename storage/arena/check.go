package arena

import (
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/storage/layout"
)

// Check verifies that every slot points to a live object of its bucket, that blocks and pages have
// a single owner, and that the counters are correct. It is for tests and must not run concurrently
// with writes.
func (a *Arena) Check() error {
	var errs []error
	var registered uint64
	for _, n := range a.namespaces() {
		n.mu.Lock()
		c := checker{n: n, linked: make(map[*slab][]*Shard)}
		c.run()
		n.mu.Unlock()
		registered += n.registered.Load()
		errs = append(errs, c.errs...)
	}
	if got := a.registered.Load(); got != registered || got > a.cfg.LimitBytes {
		errs = append(errs, fmt.Errorf("arena: counter reports %d registered bytes, namespaces hold %d, and the limit is %d",
			got, registered, a.cfg.LimitBytes))
	}
	return errors.Join(errs...)
}

type checker struct {
	n       *Namespace
	linked  map[*slab][]*Shard // for each block, the shard whose index points to it
	index   map[*region]int    // table pages per region
	errs    []error
	objects uint64
	bytes   uint64
}

func (c *checker) failf(format string, args ...any) {
	if len(c.errs) < 20 {
		c.errs = append(c.errs, fmt.Errorf("arena: namespace %d: "+format, append([]any{c.n.id}, args...)...))
	}
}

func (c *checker) run() {
	c.index = make(map[*region]int)
	for _, s := range c.n.mu.shards {
		if s.table != nil {
			c.table(s, s.table)
		}
	}
	c.pools()
	c.pages()
	if st := c.n.mu.stats; st.Objects != c.objects || st.ObjectBytes != c.bytes {
		c.failf("counters report %d objects of %d bytes, found %d objects of %d bytes",
			st.Objects, st.ObjectBytes, c.objects, c.bytes)
	}
}

func (c *checker) table(s *Shard, t *table) {
	if t.region.owner[t.page] != tablePages || t.region.owner[t.page+t.pages-1] != tablePages {
		c.failf("shard %d: table occupies pages not allocated to a table", s.id)
	}
	c.index[t.region] += t.pages
	seen := make(map[uint32]bool)
	entries := 0
	objects := uint64(0)
	bytes := uint64(0)
	for home := range t.Buckets {
		for bucket, ok := home, true; ok; bucket, ok = t.next(bucket) {
			if seen[bucket] {
				c.failf("shard %d: bucket %d is in two chains", s.id, bucket)
				break
			}
			seen[bucket] = true
			b := layout.DecodeBucket(t.mem[t.at(bucket, 0):], t.ID, bucket)
			if !b.Valid {
				c.failf("shard %d: bucket %d: checksum does not match", s.id, bucket)
			}
			for _, slot := range b.Slots {
				if slot != 0 {
					entries++
					objects++
					bytes += c.object(s, t, home, slot)
				}
			}
		}
	}
	if entries != t.entries {
		c.failf("shard %d: counter reports %d index entries, found %d", s.id, t.entries, entries)
	}
	if len(seen) != int(t.Buckets+t.overflowUsed) {
		c.failf("shard %d: %d buckets are reachable, but %d are in use", s.id, len(seen), t.Buckets+t.overflowUsed)
	}
	if s.stats.Objects != objects || s.stats.ObjectBytes != bytes {
		c.failf("shard %d: counters report %d objects of %d bytes, found %d objects of %d bytes",
			s.id, s.stats.Objects, s.stats.ObjectBytes, objects, bytes)
	}
	c.objects += objects
	c.bytes += bytes
}

// object checks the object that slot points to and returns its block size.
func (c *checker) object(s *Shard, t *table, home uint32, slot layout.Slot) uint64 {
	at := slot.Place()
	if at.Region == 0 || int(at.Region) > len(c.n.mu.regions) || c.n.regionLocked(at.Region) == nil {
		c.failf("shard %d: slot points to nonexistent region %d", s.id, at.Region)
		return 0
	}
	b := c.n.blockLocked(at)
	if b.slab.size == 0 || b.place() != at || !b.slab.holds(b.i) || b.slab.class != slot.Class() {
		c.failf("shard %d: slot %x points to %+v, which is not an allocated block of class %d",
			s.id, uint64(slot), at, slot.Class())
		return 0
	}
	by := c.linked[b.slab]
	if by == nil {
		by = make([]*Shard, b.slab.blocks)
		c.linked[b.slab] = by
	}
	if by[b.i] != nil {
		c.failf("block at %+v is referenced by the indexes of both shards %d and %d", at, s.id, by[b.i].id)
	}
	by[b.i] = s
	o, verdict := layout.DecodeObject(b.bytes(), c.n.a.cfg.HashSeed, at)
	if verdict != layout.Valid || o.State != layout.StateLive {
		c.failf("shard %d: invalid object at %+v: verdict %d, state %d", s.id, at, verdict, o.State)
		return uint64(b.slab.size)
	}
	h := layout.HashKey(c.n.a.cfg.HashSeed, o.Key)
	if b.slab.hashes[b.i] != uint32(h.Hi>>32) || b.homeBucket(c.n.a.cfg.HashSeed, t.Buckets) != home {
		c.failf("shard %d: wrong cached hash for key %q", s.id, o.Key)
	}
	inShard := s.id == layout.LocalShard || h.Shard(c.n.a.cfg.Shards) == s.id
	if !inShard || h.HomeBucket(t.Buckets) != home || h.Fingerprint() != slot.Fingerprint() {
		c.failf("shard %d: object with key %q does not belong in bucket %d", s.id, o.Key, home)
	}
	return uint64(b.slab.size)
}

func (c *checker) pools() {
	emptyPages, slabPages := 0, 0
	for _, p := range c.n.mu.pools {
		if p == nil {
			continue
		}
		blocks, pages := 0, 0
		for i, s := range p.slabs {
			blocks, pages = blocks+s.blocks, pages+s.pages
			if s.used == 0 {
				emptyPages += s.pages
			}
			c.slab(p, i, s)
		}
		slabPages += pages
		if p.blocks != blocks || p.pages != pages {
			c.failf("class %d: counters report %d blocks in %d pages, found %d blocks in %d pages",
				p.class, p.blocks, p.pages, blocks, pages)
		}
	}
	if emptyPages != c.n.mu.emptyPages || slabPages != c.n.mu.slabPages {
		c.failf("counters report %d slab pages (%d empty), found %d (%d empty)",
			c.n.mu.slabPages, c.n.mu.emptyPages, slabPages, emptyPages)
	}
}

func (c *checker) slab(p *pool, i int, s *slab) {
	used := 0
	for at := range s.blocks {
		b := block{s, at}
		linked := c.linked[s] != nil && c.linked[s][at] != nil
		switch {
		case s.holds(at):
			used++
			if !linked && b.state() == layout.StateLive {
				c.failf("live object at %+v is not indexed", b.place())
			}
		case linked:
			c.failf("indexed object at %+v is in a free block", b.place())
		case b.state() == layout.StateLive:
			c.failf("free block at %+v is marked live", b.place())
		}
	}
	if used != s.used || s.index != i || s.class != p.class {
		c.failf("slab of class %d at page %d: found %d used blocks, counter reports %d", s.class, s.page, used, s.used)
	}
	if listed := s.partial >= 0 && p.partial[s.partial] == s; listed != (s.used < s.blocks && !s.draining) {
		c.failf("inconsistent slab of class %d at page %d: %d of %d used, draining %v, listed as partial %v",
			s.class, s.page, s.used, s.blocks, s.draining, listed)
	}
}

func (c *checker) pages() {
	held := 0
	for _, ch := range c.n.mu.regions {
		if ch == nil {
			continue
		}
		free, tables := 0, 0
		for page, s := range ch.owner {
			isFree := ch.free[page/64]>>(page%64)&1 != 0
			switch {
			case isFree != (s == nil):
				c.failf("region %d page %d must be either free or owned, but free=%v and owned=%v", ch.id, page, isFree, s != nil)
			case isFree:
				free++
			case s == tablePages:
				tables++
			case s != retiredPages && ch.dedicated:
				c.failf("region %d is dedicated to a table, but page %d belongs to a slab", ch.id, page)
			case s != retiredPages && (s.region != ch || page < s.page || page >= s.page+s.pages):
				c.failf("region %d page %d is outside the slab that owns it", ch.id, page)
			}
		}
		if got := c.n.mu.runs.get(int(ch.id - 1)); got != ch.allocatable() {
			c.failf("region %d: run index has a bound of %d pages, want %d", ch.id, got, ch.allocatable())
		}
		if free != ch.freePages || ch.longest > ch.pages() {
			c.failf("region %d: counter reports %d free pages, found %d", ch.id, ch.freePages, free)
		}
		if tables != c.index[ch] {
			c.failf("region %d: %d pages are marked as index table pages, but the tables occupy %d", ch.id, tables, c.index[ch])
		}
		held += ch.pages() - free
	}
	if held != c.n.mu.heldPages {
		c.failf("counter reports %d held pages, found %d", c.n.mu.heldPages, held)
	}
}
