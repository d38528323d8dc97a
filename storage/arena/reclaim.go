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

	region int // position at which the next search starts
	page   int

	expected    int // pages that will become free at about expectedAt
	expectedAt  time.Time
	nextBalance time.Time
	nextSweep   time.Time
}

// reclaimLocked starts reclaiming a run of pages for a size class, or for a table if the class is
// 0. The pages become available only after the reuse delay.
func (n *Namespace) reclaimLocked(pages int, class layout.Class) {
	r := &n.mu.reclaim
	if len(r.slabs) > 0 {
		return
	}
	if r.expected >= pages && n.a.cfg.Clock.Now().Before(r.expectedAt) {
		return
	}
	if got := n.retireEmptyLocked(class); got >= pages {
		n.expectPagesLocked(got)
		return
	}
	r.slabs, r.pages, r.tries = n.chooseRunLocked(pages), pages, 0
	if len(r.slabs) == 0 {
		n.expectPagesLocked(pages) // nothing to drain; retry after the reuse delay
	}
	for _, s := range r.slabs {
		s.draining = true
		n.mu.pools[s.class].clearPartial(s)
	}
}

func (n *Namespace) expectPagesLocked(pages int) {
	n.mu.reclaim.expected = pages
	n.mu.reclaim.expectedAt = n.a.cfg.Clock.Now().Add(n.a.cfg.ReuseDelay)
}

// chooseRunLocked returns slabs that, together with adjacent free or retired pages, form a run of
// the given length. The search cycles through all memory, so each class gives up pages in
// proportion to its size.
func (n *Namespace) chooseRunLocked(pages int) []*slab {
	r := &n.mu.reclaim
	var slabs []*slab
	run := 0
	for scanned := 0; scanned < searchPages; {
		if r.region >= len(n.mu.regions) {
			r.region = 0
			if scanned == 0 && len(n.mu.regions) == 0 {
				return nil
			}
		}
		c := n.mu.regions[r.region]
		if c == nil || r.page >= c.pages() {
			r.region, r.page, slabs, run = r.region+1, 0, nil, 0
			scanned++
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
		scanned += step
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
	n.expectPagesLocked(r.pages)
}

// retireEmptyLocked retires the empty slabs of all classes but one and returns the number of pages
// retired.
func (n *Namespace) retireEmptyLocked(except layout.Class) int {
	if n.mu.emptyPages == 0 {
		return 0
	}
	var empty []*slab
	pages := 0
	for _, p := range n.mu.pools {
		if p == nil || p.class == except {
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
		n.retirePagesLocked(s.region, s.page, s.pages)
	}
}

// balanceLocked reclaims pages from other size classes if p is short of memory: it has evicted as
// many objects as it can hold, and it has at most half of the slab pages. Otherwise each class
// would keep forever the share it had when memory filled up. Reclaiming is rate-limited because it
// invalidates cached addresses.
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
