package arena

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// inactiveTicks is how many ticks a namespace must go unused before all its objects count as
	// cold. A namespace also discards its access history after this many ticks without a memory
	// shortage.
	inactiveTicks = 300
	// handoverDelay is how long a namespace may not grow after it releases a region, so that
	// another can claim the memory.
	handoverDelay = 2 * time.Second
	// regionSamples is the number of pages examined to estimate how much of a region is in use.
	regionSamples = 64
	// A slab or region is cold if at most 1/warmShare of its sampled blocks were used recently.
	warmShare = 4
	// Objects are evicted for a table only if it takes at most 1/tableShare of the namespace.
	tableShare = 8
)

// demand summarizes the allocations that found memory full since the last rebalancing.
type demand struct {
	bytes   uint64
	blocks  [layout.MaxClass + 1]uint32 // allocations by size class
	run     int                         // consecutive pages needed by the largest object
	since   uint32                      // Arena.accesses at the first allocation
	missed  bool                        // at least one allocation was for a read miss
	blocked bool                        // a read miss found no cold object of its size class to evict
}

// recordShortageLocked records an allocation that found memory full.
func (n *Namespace) recordShortageLocked(req request) {
	if n.mu.history == nil {
		n.mu.history = &history{}
	}
	h := n.mu.history
	d := &n.mu.demand
	now := n.a.accesses.Load()
	h.counts.reserve(n.mu.stats.Objects)
	h.gaps.observe(req.key, now, req.miss)
	if req.miss {
		h.counts.add(req.key)
	}
	if d.bytes == 0 {
		d.since = now
	}
	d.bytes += uint64(layout.ClassSize(req.class))
	d.blocks[req.class]++
	d.run = max(d.run, pagesFor(req.class))
	d.missed = d.missed || req.miss
	n.mu.spareTicks = 0
	n.recordFullnessLocked()
}

// rebalance evicts long-unused objects for a namespace that is out of memory, first from other
// namespaces and then from its own size classes. The memory becomes available after the reuse
// delay, and no further rebalancing happens until then.
func (n *Namespace) rebalance(now time.Time, all []*Namespace) {
	n.mu.Lock()
	d := n.mu.demand
	if d.bytes == 0 || n.mu.spareTicks > 0 || now.Before(n.mu.nextRebalance) {
		n.mu.Unlock()
		return
	}
	n.mu.demand = demand{}
	cold, known := n.mu.history.coldAfter()
	n.mu.Unlock()

	reread := known && d.missed
	if !reread {
		cold = maxIdle
	}
	// d.bytes counts a key again each time it is missed. If the demand was collected over a long
	// period, scale it down to estimate the size of the distinct keys.
	distinct := min(1, float64(cold)/2/float64(n.a.accesses.Load()-d.since))
	want := min(uint64(float64(d.bytes)*distinct), n.a.cfg.LimitBytes/4)
	want = max(want, uint64(d.run)<<pageShift)
	got := n.takeRegions(now, all, want, cold, reread)

	n.mu.Lock()
	defer n.mu.Unlock()
	if got < want && d.blocked {
		got += n.drainColdLocked(int((want-got)>>pageShift), &d, cold)
	}
	if got > 0 {
		n.mu.nextRebalance = now.Add(n.a.cfg.ReuseDelay + handoverDelay)
	}
}

// takeRegions makes other namespaces release roughly the requested number of bytes, and returns the
// actual amount. Pages never move between namespaces directly, because clients keep access to a
// region for as long as it exists.
//
// Cold regions can always be taken. If n misses keys that it has read before (reread), it also
// takes recently used regions from larger namespaces, so competing namespaces approach equal
// shares.
func (n *Namespace) takeRegions(now time.Time, all []*Namespace, want uint64, cold uint32, reread bool) (got uint64) {
	size := n.registered.Load() + n.promised.Load()
	if quota := n.objectQuota(); quota > 0 {
		want = min(want, remaining(quota, size))
	}
	want = remaining(want, n.freeBytes())
	if want < pageSize {
		return 0
	}
	var candidates []candidate
	for _, other := range all {
		if other != n {
			candidates = append(candidates, other.candidates(cold)...)
		}
	}
	slices.SortStableFunc(candidates, colderFirst)
	for _, c := range candidates {
		isWarm := c.warm > regionSamples/warmShare
		if isWarm && !reread && size+got > 0 {
			break
		}
		floor := uint64(0)
		if isWarm || c.protected {
			floor = size + got + uint64(len(c.region.bytes))
		}
		got += c.release(now, floor)
		if got >= want {
			break
		}
	}
	return got
}

// makeRoomForTable releases the namespace's coldest regions if a table could not grow for lack of a
// dedicated region. Otherwise an arena that large objects have filled could never index more of the
// small ones that replace them.
func (n *Namespace) makeRoomForTable(now time.Time) {
	isLeaving := func(r *region) bool { return r != nil && r.leaving() }
	n.mu.Lock()
	want := n.mu.tableDemand
	n.mu.tableDemand = 0
	needed := want > 0 && !slices.ContainsFunc(n.mu.regions, isLeaving)
	n.mu.Unlock()
	if !needed || want > n.registered.Load()/tableShare || n.regionSize(int(want>>pageShift), 1) > 0 {
		return
	}
	candidates := n.candidates(0)
	slices.SortStableFunc(candidates, colderFirst)
	var got uint64
	for _, c := range candidates {
		got += c.release(now, 0)
		if got >= want {
			return
		}
	}
}

// enforceQuota releases the coldest regions of a namespace whose quota was lowered.
func (n *Namespace) enforceQuota(now time.Time) {
	quota := n.objectQuota()
	if quota == 0 || n.registered.Load() <= quota {
		return
	}
	candidates := n.candidates(0)
	slices.SortStableFunc(candidates, colderFirst)
	for _, c := range candidates {
		c.release(now, remaining(quota+1, uint64(len(c.region.bytes))))
	}
}

// enforceLimit releases the coldest regions of an arena whose limit has fallen.
func (a *Arena) enforceLimit(now time.Time, all []*Namespace) {
	limit := a.objectLimit()
	if a.registered.Load() <= limit {
		return
	}
	var candidates []candidate
	var staying uint64
	for _, n := range all {
		for _, c := range n.candidates(0) {
			candidates = append(candidates, c)
			staying += uint64(len(c.region.bytes))
		}
	}
	slices.SortStableFunc(candidates, colderFirst)
	for _, c := range candidates {
		if staying <= limit {
			return
		}
		staying -= c.release(now, 0)
	}
}

// candidate is a region that its namespace could release.
type candidate struct {
	owner     *Namespace
	region    *region
	warm      int  // sampled pages that were used recently, out of regionSamples
	protected bool // only a smaller namespace may take the region, even if it is cold
}

func colderFirst(a, b candidate) int { return cmp.Compare(a.warm, b.warm) }

// candidates returns the namespace's regions, highest ID first, with an estimate of how much of each
// is warm (recently used). An object is warm unless it has been idle for longer than both the given
// threshold and the namespace's own.
func (n *Namespace) candidates(cold uint32) (all []candidate) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if own, known := n.mu.history.coldAfter(); known {
		cold = max(cold, own)
	}
	for _, r := range slices.Backward(n.mu.regions) {
		if r == nil || r.leaving() {
			continue
		}
		c := candidate{owner: n, region: r, protected: n.protectsRegionsLocked()}
		for i := range regionSamples {
			if s := r.owner[i*r.pages()/regionSamples]; s == tablePages || n.sampleWarmLocked(s, cold) {
				c.warm++
			}
		}
		all = append(all, c)
	}
	return all
}

// sampleWarmLocked reports whether a random block of s holds an object that has been idle for no
// longer than the given threshold. s may be nil or one of the sentinels of region.owner.
func (n *Namespace) sampleWarmLocked(s *slab, cold uint32) bool {
	if s == nil || s.used == 0 || n.mu.idleTicks > inactiveTicks {
		return false
	}
	b := block{s, n.randomLocked(s.blocks)}
	return s.holds(b.i) && n.idleLocked(b) <= cold && !n.isCopyLocked(b)
}

// release starts releasing the region and returns its size. It returns 0 instead if the region's
// namespace would be left with fewer bytes than the given minimum, or with too few for its index
// tables, or if the region is dedicated, since its table fits nowhere else.
func (c candidate) release(now time.Time, floor uint64) uint64 {
	if c.region.dedicated {
		return 0
	}
	n := c.owner
	n.mu.Lock()
	defer n.mu.Unlock()
	var left, tables uint64
	for _, r := range n.mu.regions {
		if r != nil && r != c.region && !r.leaving() {
			left += uint64(len(r.bytes))
		}
	}
	for _, s := range n.mu.shards {
		tables += s.indexBytesLocked()
	}
	if left < max(floor, 2*tables) {
		return 0
	}
	// Allow several reuse delays: one passes before there is room for the region's tables
	// elsewhere, and another before their old pages are free.
	c.region.releaseBy = now.Add(4 * (n.a.cfg.ReuseDelay + handoverDelay))
	n.indexLocked(c.region)
	return uint64(len(c.region.bytes))
}

// drainColdLocked starts reclaiming roughly the requested number of pages from slabs that were not
// used recently, and returns their size in bytes.
func (n *Namespace) drainColdLocked(want int, d *demand, cold uint32) uint64 {
	periods := float64(cold) / float64(n.a.accesses.Load()-d.since+1)
	slabs, pages := n.chooseRunsLocked(want, d.run, func(s *slab) bool {
		if float64(d.blocks[s.class])*periods > float64(n.mu.pools[s.class].blocks)/2 {
			// Skip this size class. It has enough new objects to replace its own cold ones, and
			// reusing a block within a class needs no reuse delay.
			return false
		}
		warm := 0
		for range victimSamples {
			if n.sampleWarmLocked(s, cold) {
				warm++
			}
		}
		return warm <= victimSamples/warmShare
	})
	if pages < min(want, n.mu.heldPages/16) {
		return 0 // too few pages to justify invalidating the addresses that clients have cached
	}
	n.drainLocked(slabs...)
	return uint64(pages) << pageShift
}

// chooseRunsLocked repeats chooseRunLocked until the chosen slabs total the requested number of
// pages.
func (n *Namespace) chooseRunsLocked(want, run int, eligible func(*slab) bool) (slabs []*slab, pages int) {
	budget := min(searchPages+4*want, int(n.registered.Load()>>pageShift)+len(n.mu.regions))
	for pages < want && budget > 0 {
		for _, s := range n.chooseRunLocked(run, &budget, eligible) {
			slabs = append(slabs, s)
			pages += s.pages
		}
	}
	return slabs, pages
}

// evacuateLocked empties the regions that are being released. It evicts their objects and moves
// their index tables elsewhere.
func (n *Namespace) evacuateLocked(now time.Time) {
	leaving := false
	for _, r := range n.mu.regions {
		if r == nil || !r.leaving() || r.empty() {
			continue
		}
		if now.After(r.releaseBy) {
			r.releaseBy = time.Time{}
			n.indexLocked(r)
			continue
		}
		leaving = true
		for _, s := range r.owner {
			if s != nil && s.blocks > 0 {
				n.drainLocked(s)
			}
		}
	}
	n.mu.tablesWaiting = leaving && !n.moveTablesLocked()
}

// moveTablesLocked moves index tables out of the regions that are being released. If some do not
// fit elsewhere, it starts making room and returns false.
func (n *Namespace) moveTablesLocked() bool {
	total, longest := 0, 0
	for _, id := range slices.Sorted(maps.Keys(n.mu.shards)) {
		s := n.mu.shards[id]
		if t := s.table; t != nil && t.region.leaving() && !s.frozen && !s.moveTableLocked() {
			total += t.pages
			longest = max(longest, t.pages)
		}
	}
	if total > 0 && !n.mu.tablesWaiting {
		slabs, _ := n.chooseRunsLocked(2*total, longest, func(*slab) bool { return true })
		n.drainLocked(slabs...)
	}
	return total == 0
}

// moveTableLocked copies the table to free pages. As when a table grows, layout_gen is incremented
// first and the old copy stays unchanged for the reuse delay. The table struct is updated in place,
// because a put that has released the lock may refer to it.
func (s *Shard) moveTableLocked() bool {
	t := s.table
	to, page, ok := s.n.allocPagesLocked(t.pages, tablePages)
	if !ok {
		return false
	}
	mem := to.span(page, t.pages)
	copy(mem, t.mem)
	s.bumpLocked()
	s.n.retirePagesLocked(t.region, t.page, t.pages)
	t.region = to
	t.page = page
	t.mem = mem
	t.Place = layout.Place{Region: to.id, Offset: uint64(page) << pageShift}
	s.publishTableLocked(t)
	return true
}
