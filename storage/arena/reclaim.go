package arena

import (
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// reclaimBudget is the maximum number of objects that one put may evict in order to free whole
	// slabs.
	reclaimBudget = 64
	// Each Tick acquires the lock up to tickSteps times and evicts up to tickBudget objects each
	// time.
	tickBudget = 4096
	tickSteps  = 64
	// reclaimTries is how many passes to make before giving up on slabs with objects that cannot be
	// evicted, such as those of a Load.
	reclaimTries = 32
	// searchPages limits how many pages are scanned in search of consecutive pages to reclaim.
	searchPages = 1 << 16
)

// reclaim tracks the freeing of consecutive pages for another size class or an index table. Each
// put evicts a few objects from the slabs in those pages. Once the slabs are empty, the pages wait
// for the reuse delay.
type reclaim struct {
	slabs []*slab // slabs being drained
	pages int     // number of consecutive pages being reclaimed
	tries int

	region int // position at which the next search starts
	page   int

	expected   int // pages that will become free at about expectedAt
	expectedAt time.Time
	nextSweep  time.Time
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
	budget := searchPages
	n.drainLocked(n.chooseRunLocked(pages, &budget, func(*slab) bool { return true })...)
	r.pages = pages
	if len(r.slabs) == 0 {
		n.expectPagesLocked(pages) // nothing to drain; retry after the reuse delay
	}
}

// drainLocked schedules slabs to be emptied and retired by reclaimStepLocked.
func (n *Namespace) drainLocked(slabs ...*slab) {
	for _, s := range slabs {
		if !s.draining {
			s.draining = true
			n.mu.pools[s.class].clearPartial(s)
			n.mu.reclaim.slabs = append(n.mu.reclaim.slabs, s)
			n.mu.reclaim.tries = 0
		}
	}
}

func (n *Namespace) expectPagesLocked(pages int) {
	n.mu.reclaim.expected = pages
	n.mu.reclaim.expectedAt = n.a.cfg.Clock.Now().Add(n.a.cfg.ReuseDelay)
}

// chooseRunLocked returns slabs that, together with adjacent free or retired pages, form a run of
// the given length. The search cycles through all memory, so each class gives up pages in
// proportion to its size. It uses only eligible slabs and subtracts the pages it scans from
// *budget.
func (n *Namespace) chooseRunLocked(pages int, budget *int, eligible func(*slab) bool) []*slab {
	r := &n.mu.reclaim
	var slabs []*slab
	run := 0
	for *budget > 0 && len(n.mu.regions) > 0 {
		if r.region >= len(n.mu.regions) {
			r.region = 0
		}
		c := n.mu.regions[r.region]
		if c == nil || c.closed() || r.page >= c.pages() {
			r.region++
			r.page = 0
			slabs = nil
			run = 0
			*budget--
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
			slabs = append(slabs, s)
			run += s.pages
			if !eligible(s) {
				slabs, run = nil, 0
			}
		}
		r.page += step
		*budget -= step
		if run >= pages {
			return slabs
		}
	}
	return nil
}

// reclaimStepLocked evicts objects from the slabs that are being emptied, and retires the slabs
// once they are all empty. The budget parameter limits the number of evictions, and the result
// reports whether that limit was reached.
func (n *Namespace) reclaimStepLocked(budget int) (more bool) {
	r := &n.mu.reclaim
	if len(r.slabs) == 0 {
		return false
	}
	left := false
	for _, s := range r.slabs {
		for i := 0; i < s.blocks && s.used > 0; i++ {
			switch {
			case !s.holds(i):
			case budget == 0:
				return true
			case n.evictLocked(block{s, i}):
				budget--
			default:
				left = true
			}
		}
	}
	r.tries++
	if left && r.tries <= reclaimTries {
		return false
	}
	var empty []*slab
	for _, s := range r.slabs {
		if s.used == 0 {
			empty = append(empty, s)
			continue
		}
		s.draining = false
		n.mu.pools[s.class].setPartial(s)
	}
	n.retireSlabsLocked(empty)
	n.expectPagesLocked(r.pages)
	r.slabs, r.pages = nil, 0
	return false
}

// retireEmptyLocked starts the reuse delay for all empty slabs except those of the given size
// class. It returns the number of pages in them.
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

// retireSlabsLocked starts the reuse delay for empty slabs. No index slot points into them, but
// clients may have cached such addresses, so it increments layout_gen first.
func (n *Namespace) retireSlabsLocked(slabs []*slab) {
	if len(slabs) == 0 {
		return
	}
	n.bumpAllLocked()
	for _, s := range slabs {
		n.removeSlabLocked(s)
		n.retirePagesLocked(s.region, s.page, s.pages)
	}
}
