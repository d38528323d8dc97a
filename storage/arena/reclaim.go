package arena

import (
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// reclaimBudget bounds the objects that one put evicts to empty slabs.
	reclaimBudget = 64
	tickBudget    = 4096
	// reclaimTries is how many passes to make before giving up on slabs with objects that cannot be
	// evicted, such as those of a Load.
	reclaimTries = 32
	// searchPages limits the pages scanned to find a run to reclaim.
	searchPages = 1 << 16
)

// reclaim tracks the recovery of a run of pages for another size class or a table. Each put evicts
// a few objects from the run's slabs, which are retired once empty.
type reclaim struct {
	slabs []*slab // slabs being drained
	pages int     // length of the run
	tries int

	chunk int // position at which the next search starts
	page  int

	promised    int // pages that will become free at about expectedAt
	promisedAt  time.Time
	nextBalance time.Time
	nextTidy    time.Time
}

// reclaimLocked starts reclaiming a run of pages for a size class, or for a table if the class is
// 0. The pages become available only after the reuse delay.
func (n *Namespace) reclaimLocked(pages int, taker layout.Class) {
	r := &n.mu.reclaim
	if len(r.slabs) > 0 {
		return
	}
	if r.promised >= pages && n.a.cfg.Clock.Now().Before(r.promisedAt) {
		return
	}
	if got := n.retireEmptyLocked(taker); got >= pages {
		n.promiseLocked(got)
		return
	}
	r.slabs, r.pages, r.tries = n.chooseRunLocked(pages), pages, 0
	if len(r.slabs) == 0 {
		n.promiseLocked(pages) // nothing to drain; retry after the reuse delay
	}
	for _, s := range r.slabs {
		s.draining = true
		n.mu.pools[s.class].clearPartial(s)
	}
}

func (n *Namespace) promiseLocked(pages int) {
	n.mu.reclaim.promised = pages
	n.mu.reclaim.promisedAt = n.a.cfg.Clock.Now().Add(n.a.cfg.ReuseDelay)
}

// chooseRunLocked returns slabs that, together with adjacent free or retired pages, form a run of
// the given length. The search cycles through all memory, so each class gives up pages in
// proportion to its size.
func (n *Namespace) chooseRunLocked(pages int) []*slab {
	r := &n.mu.reclaim
	var slabs []*slab
	run := 0
	for looked := 0; looked < searchPages; {
		if r.chunk >= len(n.mu.chunks) {
			r.chunk = 0
			if looked == 0 && len(n.mu.chunks) == 0 {
				return nil
			}
		}
		c := n.mu.chunks[r.chunk]
		if c == nil || r.page >= c.pages() {
			r.chunk, r.page, slabs, run = r.chunk+1, 0, nil, 0
			looked++
			continue
		}
		step := 1
		switch s := c.owner[r.page]; s {
		case nil, retiredPages:
			run++
		case tablePages:
			slabs, run = nil, 0
		default:
			step = s.page + s.pages - r.page
			slabs, run = append(slabs, s), run+s.pages
		}
		r.page += step
		looked += step
		if run >= pages {
			return slabs
		}
	}
	return nil
}

// reclaimStepLocked evicts up to budget objects from the draining slabs and retires the slabs once
// they are all empty.
func (n *Namespace) reclaimStepLocked(budget int) {
	r := &n.mu.reclaim
	if len(r.slabs) == 0 {
		return
	}
	left := false
	for _, s := range r.slabs {
		for i := 0; i < s.blocks && s.used > 0; i++ {
			if !s.holds(i) {
				continue
			}
			if budget == 0 {
				return
			}
			if n.evictLocked(block{s, i}) {
				budget--
			} else {
				left = true
			}
		}
	}
	slabs := r.slabs
	if left {
		if r.tries++; r.tries > reclaimTries {
			r.slabs = nil
			for _, s := range slabs {
				s.draining = false
				n.mu.pools[s.class].setPartial(s)
			}
		}
		return
	}
	r.slabs = nil
	n.retireSlabsLocked(slabs)
	n.promiseLocked(r.pages)
}

// retireEmptyLocked retires the empty slabs of all classes but one and returns the number of pages
// retired.
func (n *Namespace) retireEmptyLocked(but layout.Class) int {
	if n.mu.emptyPages == 0 {
		return 0
	}
	var empty []*slab
	pages := 0
	for _, p := range n.mu.pools {
		if p == nil || p.class == but {
			continue
		}
		for _, s := range p.partial {
			if s.used == 0 {
				empty = append(empty, s)
				pages += s.pages
			}
		}
	}
	n.retireSlabsLocked(empty)
	return pages
}

// retireSlabsLocked retires empty slabs. No slot points into them, but clients may have cached such
// addresses, so it increments layout_gen first.
func (n *Namespace) retireSlabsLocked(slabs []*slab) {
	if len(slabs) == 0 {
		return
	}
	n.bumpAllLocked()
	for _, s := range slabs {
		n.mu.pools[s.class].remove(s)
		n.mu.emptyPages -= s.pages
		n.mu.slabPages -= s.pages
		n.retirePagesLocked(s.chunk, s.page, s.pages)
	}
}

// balanceLocked reclaims pages for a class that has evicted its whole capacity while holding at
// most half of the memory. Otherwise each class would keep forever the share it had when memory
// filled up. It is rate-limited because it invalidates cached addresses.
func (n *Namespace) balanceLocked(p *pool) {
	if p.evicted < max(p.blocks, 64) {
		return
	}
	p.evicted = 0
	r := &n.mu.reclaim
	now := n.a.cfg.Clock.Now()
	if p.pages*2 > n.mu.slabPages || now.Before(r.nextBalance) {
		return
	}
	r.nextBalance = now.Add(n.a.cfg.ReuseDelay)
	n.reclaimLocked(p.slabPages(), p.class)
}
