package arena

import (
	"container/list"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// Namespace owns the regions that hold one namespace's data. A single lock guards all its shards,
// because a put in one shard may evict from another. The lock is released while copying large
// values, adding regions and rebuilding large tables.
type Namespace struct {
	a  *Arena
	id uint32

	quota      atomic.Uint64 // limit in bytes on the total size of regions, or 0 for none
	registered atomic.Uint64 // total bytes of the regions for objects
	staged     atomic.Uint64 // total bytes of the staging regions
	exclusive  atomic.Bool   // see SetExclusive
	promised   atomic.Uint64 // bytes that others have given up for this namespace; changed with mu held
	list       sync.Map      // rdma.RegionID to *rdma.Memory; see Regions
	growMu     sync.Mutex    // serializes adding and releasing regions; acquired before mu
	ids        regionIDs     // guarded by growMu
	removed    bool          // guarded by growMu; see Arena.RemoveNamespaces
	staging    staging

	mu struct {
		sync.Mutex
		regions   []*region // indexed by ID-1; nil if released or for staging
		runs      runTree   // indexed like regions; kept current by indexLocked
		added     uint64    // number of regions ever added for objects
		shards    map[uint32]*Shard
		pools     [layout.MaxClass + 1]*pool
		copies    map[block]*list.Element // in pool.copies
		copyBytes uint64                  // the footprint of the blocks in copies
		full      fullness                // of an exclusive namespace
		retired   []retiredRun            // pages waiting for the reuse delay, oldest first
		reclaim   reclaim

		history       *history // nil unless memory has run out recently
		demand        demand
		nextRebalance time.Time
		idleTicks     int // calls to Tick since the last access
		spareTicks    int // calls to Tick since memory last ran out
		// tablesWaiting is set while free pages are reserved for index tables that must move out of
		// regions being released.
		tablesWaiting bool
		// tableDemand is the size in bytes of a dedicated region that was denied since the last Tick.
		tableDemand uint64
		draws       uint64 // state of the random number generator in randomLocked

		freed        uint64 // incremented whenever pages may have become available
		emptyPages   int    // pages in empty slabs
		slabPages    int
		heldPages    int       // pages in slabs or index tables, or waiting for the reuse delay
		leavingBytes uint64    // of the regions that were being released at the last Tick
		growAfter    time.Time // no region is added before this time
		stats        counters
	}
}

// retiredRun is a run of pages that waits for the reuse delay, because slow readers may still
// access it.
type retiredRun struct {
	region      *region
	page, pages int
	since       time.Time
}

func newNamespace(a *Arena, id uint32) *Namespace {
	n := &Namespace{a: a, id: id, ids: regionIDs{limit: layout.MaxRegion}}
	n.mu.shards = make(map[uint32]*Shard)
	return n
}

// SetQuota limits the total size of the namespace's regions. Zero removes the limit. Tick releases
// the regions that exceed it.
func (n *Namespace) SetQuota(bytes uint64) { n.quota.Store(bytes) }

// objectQuota returns what the staging regions leave of the quota, or 0 if there is no quota.
func (n *Namespace) objectQuota() uint64 {
	quota := n.quota.Load()
	if quota == 0 {
		return 0
	}
	return max(remaining(quota, n.staged.Load()), 1)
}

// Regions returns a copy of the namespace's region map. Each region's memory is valid until
// OnRegionRemoved returns for it.
func (n *Namespace) Regions() map[rdma.RegionID]*rdma.Memory {
	all := make(map[rdma.RegionID]*rdma.Memory)
	for id, mem := range n.list.Range {
		all[id.(rdma.RegionID)] = mem.(*rdma.Memory)
	}
	return all
}

// OpenShard attaches a shard replica whose control record is rec. It panics if the shard is already
// open.
func (n *Namespace) OpenShard(shard uint32, rec *Record) *Shard {
	if shard == 0 || shard > n.a.cfg.Shards {
		panic("arena: shard number outside of 1..Shards")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.shards[shard] != nil {
		panic("arena: shard opened twice; Drop the old one first")
	}
	s := &Shard{n: n, id: shard, rec: rec}
	n.mu.shards[shard] = s
	return s
}

func (n *Namespace) poolLocked(c layout.Class) *pool {
	p := n.mu.pools[c]
	if p == nil {
		p = &pool{class: c}
		n.mu.pools[c] = p
	}
	return p
}

func (n *Namespace) regionLocked(id uint32) *region { return n.mu.regions[id-1] }

// blockLocked returns the block that starts at the given address.
func (n *Namespace) blockLocked(at layout.Place) block { return blockAt(n.mu.regions, at) }

func blockAt(regions []*region, at layout.Place) block {
	s := regions[at.Region-1].owner[at.Offset>>pageShift]
	return block{s, int(at.Offset-uint64(s.page)<<pageShift) / s.size}
}

// allocBlockLocked allocates a block of exactly class c, creating a slab from free pages if needed.
func (n *Namespace) allocBlockLocked(c layout.Class) (block, bool) {
	p := n.poolLocked(c)
	b, ok := p.alloc()
	if !ok {
		if n.mu.tablesWaiting || !n.addSlabLocked(p) {
			return block{}, false
		}
		b, _ = p.alloc()
	}
	if b.slab.used == 1 {
		n.mu.emptyPages -= b.slab.pages
	}
	return b, true
}

// freeBlockLocked frees a block. Its object must be neither live nor indexed.
func (n *Namespace) freeBlockLocked(b block) {
	n.traceBlock(opFree, b)
	n.forgetCopyLocked(b)
	n.mu.pools[b.slab.class].free(b)
	if b.slab.used == 0 {
		n.mu.emptyPages += b.slab.pages
	}
}

func (n *Namespace) addSlabLocked(p *pool) bool {
	pages := p.slabPages()
	c, page, ok := n.allocPagesLocked(pages, nil)
	if !ok {
		// The preferred slab size does not fit. Try the minimum.
		pages = pagesFor(p.class)
		if pages > fullSlabPages || p.class > layout.MaxSlabClass {
			return false
		}
		if c, page, ok = n.allocPagesLocked(pages, nil); !ok {
			return false
		}
	}
	n.placeSlabLocked(p, c, page, pages)
	return true
}

// placeSlabLocked adds an empty slab to p in a run of allocated pages.
func (n *Namespace) placeSlabLocked(p *pool, c *region, page, pages int) {
	s := newSlab(p.class, pages)
	s.region, s.page = c, page
	c.setOwner(page, pages, s)
	s.clear()
	p.add(s)
	n.mu.emptyPages += pages
	n.mu.slabPages += pages
}

// removeSlabLocked removes an empty slab from its pool. Its pages stay allocated.
func (n *Namespace) removeSlabLocked(s *slab) {
	n.mu.pools[s.class].remove(s)
	n.mu.emptyPages -= s.pages
	n.mu.slabPages -= s.pages
}

// allocPagesLocked allocates the first free run of the given length, without clearing its pages.
func (n *Namespace) allocPagesLocked(pages int, owner *slab) (*region, int, bool) {
	for {
		i, ok := n.mu.runs.first(pages)
		if !ok {
			if n.freeRetiredLocked() {
				continue
			}
			return nil, 0, false
		}
		c := n.mu.regions[i]
		if page, ok := c.allocRun(pages, owner); ok {
			n.mu.heldPages += pages
			return c, page, true
		}
		n.indexLocked(c) // the failed search has lowered c.longest
	}
}

// indexLocked updates n.mu.runs. It must be called whenever c.longest or c.leaving changes.
func (n *Namespace) indexLocked(c *region) { n.mu.runs.set(int(c.id-1), c.allocatable()) }

// freePagesLocked frees pages immediately. Either clients must never have seen them, or their reuse
// delay must have passed.
func (n *Namespace) freePagesLocked(c *region, page, pages int) {
	c.freeRun(page, pages)
	n.indexLocked(c)
	n.mu.heldPages -= pages
	n.mu.freed++
}

// retirePagesLocked starts the reuse delay for a run of pages. The caller must first increment
// layout_gen for every shard that had data in them.
func (n *Namespace) retirePagesLocked(c *region, page, pages int) {
	c.setOwner(page, pages, retiredPages)
	n.mu.retired = append(n.mu.retired, retiredRun{c, page, pages, n.a.cfg.Clock.Now()})
	n.trace(event{
		Op: opRetire, Place: layout.Place{Region: c.id, Offset: uint64(page) << pageShift}, Value: uint64(pages),
	})
}

// freeRetiredLocked frees the pages whose reuse delay has passed and reports whether there were
// any.
func (n *Namespace) freeRetiredLocked() bool {
	if len(n.mu.retired) == 0 {
		return false
	}
	now, done := n.a.cfg.Clock.Now(), 0
	for _, r := range n.mu.retired {
		if now.Sub(r.since) < n.a.cfg.ReuseDelay {
			break
		}
		n.freePagesLocked(r.region, r.page, r.pages)
		done++
	}
	n.mu.retired = append(n.mu.retired[:0], n.mu.retired[done:]...)
	return done > 0
}

// bumpAllLocked invalidates the cached addresses of every shard. It goes in shard order to keep
// simulations deterministic.
func (n *Namespace) bumpAllLocked() {
	for _, id := range slices.Sorted(maps.Keys(n.mu.shards)) {
		n.mu.shards[id].bumpLocked()
	}
}

func (n *Namespace) tick(now time.Time) {
	n.mu.Lock()
	n.freeRetiredLocked()
	n.evacuateLocked(now)
	for i := 0; i < tickSteps && n.reclaimStepLocked(tickBudget); i++ {
		n.mu.Unlock() // let writes proceed
		n.mu.Lock()
	}
	n.mu.idleTicks++
	if !n.protectsRegionsLocked() {
		n.setPromisedLocked(0)
	}
	n.mu.spareTicks++
	if n.mu.spareTicks > inactiveTicks {
		n.mu.history = nil
	}
	if n.mu.emptyPages > n.mu.heldPages/8 && !now.Before(n.mu.reclaim.nextSweep) {
		// Retire empty slabs at most once per reuse delay, because doing so invalidates every
		// client's cached addresses.
		n.mu.reclaim.nextSweep = now.Add(n.a.cfg.ReuseDelay)
		n.retireEmptyLocked(0)
	}
	n.mu.Unlock()
	n.releaseRegions(now)
	n.releaseStaging(now)
	n.mu.Lock()
	n.mu.leavingBytes = n.leavingBytesLocked()
	n.mu.freed++ // the arena may have room for another region by now
	n.mu.Unlock()
}

// markRemoved keeps a namespace without regions from getting any, and reports whether it has none.
func (n *Namespace) markRemoved() bool {
	n.growMu.Lock()
	defer n.growMu.Unlock()
	n.mu.Lock()
	n.setPromisedLocked(0)
	n.mu.Unlock()
	n.removed = len(n.Regions()) == 0
	return n.removed
}

func (n *Namespace) free() error {
	n.growMu.Lock()
	defer n.growMu.Unlock()
	n.mu.Lock()
	defer n.mu.Unlock()
	var err error
	for _, c := range n.mu.regions {
		if c != nil {
			err = errors.Join(err, c.mem.Free())
		}
	}
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	for _, c := range n.staging.regions {
		if c.idle() { // otherwise a stalled drive may still write to it
			err = errors.Join(err, c.mem.Free())
		}
	}
	n.staging.regions = nil
	n.mu.regions = nil
	n.mu.runs = runTree{}
	n.list.Clear()
	return err
}
