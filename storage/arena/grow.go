package arena

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// regionRetry is the backoff after a failed region allocation.
const regionRetry = time.Second

// objectsPerRegion is how many objects of the requested size a new region should hold. Up to one
// object's worth of space goes unused at the end of a region, and this keeps that fraction small.
const objectsPerRegion = 64

// growthDivisor is the size of a namespace divided by that of its next region.
const growthDivisor = 16

// growLocked adds a region of at least the given number of pages and reports whether the namespace
// grew. If the limits allow, the region is count times that large. It temporarily releases the
// lock.
func (n *Namespace) growLocked(pages, count int) bool {
	if n.regionSize(pages, count) == 0 {
		return false
	}
	if !n.mu.growAfter.IsZero() && n.a.cfg.Clock.Now().Before(n.mu.growAfter) {
		return false
	}
	seen := n.mu.added
	n.lockGrowthLocked()
	defer n.growMu.Unlock()
	if n.mu.added != seen {
		return true // another goroutine has added a region
	}
	c := n.addRegionLocked(pages, count)
	if c == nil {
		return false
	}
	n.indexLocked(c)
	n.mu.added++
	n.mu.freed++
	return true
}

// addDedicatedLocked adds a region whose pages are all allocated to one table, or returns nil. It
// temporarily releases the lock.
//
// It ignores n.mu.growAfter, so that objects cannot take back what makeRoomForTable has released.
// Shard.noGrow limits the attempts instead.
func (n *Namespace) addDedicatedLocked(pages int) *region {
	if n.regionSize(pages, 1) == 0 {
		n.mu.tableDemand = uint64(pages) << pageShift
		return nil
	}
	n.lockGrowthLocked()
	defer n.growMu.Unlock()
	c := n.addRegionLocked(pages, 1)
	if c == nil {
		return nil
	}
	c.dedicated = true
	c.mark(0, pages, tablePages)
	n.mu.heldPages += pages
	n.indexLocked(c)
	return c
}

// lockGrowthLocked acquires growMu. It temporarily releases the lock, which is ordered after growMu.
func (n *Namespace) lockGrowthLocked() {
	n.mu.Unlock()
	n.growMu.Lock()
	n.mu.Lock()
}

// regionSize returns the size in bytes of the next region, or 0 if the requested pages would exceed
// the quota or limit.
func (n *Namespace) regionSize(pages, count int) uint64 {
	cfg := &n.a.cfg
	need := uint64(pages) << pageShift
	total := n.registered.Load()
	size := cfg.preferredRegionSize(total, uint64(count)*need)
	if size > cfg.MinRegionBytes && n.takesSpares() {
		size = n.a.spareObjects.size
	}
	size = max(size, need)
	available := n.freeBytes()
	if quota := n.objectQuota(); quota > 0 {
		available = min(available, remaining(quota, total))
	}
	size = min(size, available>>pageShift<<pageShift)
	if size < need {
		return 0
	}
	return size
}

// preferredRegionSize returns the size of the next region of a namespace that has total bytes and
// would like wanted more.
func (c *Config) preferredRegionSize(total, wanted uint64) uint64 {
	proportional := (total/growthDivisor + hugePage/2) / hugePage * hugePage
	forObjects := min(wanted, c.LimitBytes/8, 8*hugePage, c.MaxRegionBytes) / hugePage * hugePage
	return max(c.MinRegionBytes, min(proportional, c.MaxRegionBytes), forObjects)
}

// spareRegionSize returns the size of the prefaulted regions for objects. It is what a namespace
// with large objects and a quarter of the arena would choose.
func (c *Config) spareRegionSize() uint64 { return c.preferredRegionSize(c.LimitBytes/4, c.LimitBytes) }

// takesSpares reports whether the namespace grows by prefaulted regions once the smallest ones no
// longer suit it. They would be too coarse for a small quota.
func (n *Namespace) takesSpares() bool {
	quota := n.quota.Load()
	return n.a.cfg.Prefault && (quota == 0 || quota/growthDivisor >= n.a.spareObjects.size)
}

func remaining(limit, used uint64) uint64 {
	if used >= limit {
		return 0
	}
	return limit - used
}

// addRegionLocked adds a region that is not yet in n.mu.runs, or returns nil. The caller must hold
// growMu. It temporarily releases the lock.
func (n *Namespace) addRegionLocked(pages, count int) *region {
	size := n.reserve(pages, count)
	if size == 0 {
		return nil
	}
	n.mu.Unlock()
	c, err := n.allocRegion(size, &n.a.spareObjects)
	n.mu.Lock()
	if err != nil {
		n.a.registered.Add(-size)
		n.a.cfg.Logger.Warn("arena: failed to add memory region; continuing with existing memory",
			"namespace", n.id, "bytes", size, "err", err)
		n.mu.growAfter = n.a.cfg.Clock.Now().Add(regionRetry)
		return nil
	}
	n.registered.Add(size)
	n.setPromisedLocked(remaining(n.promised.Load(), size))
	for len(n.mu.regions) < int(c.id) {
		n.mu.regions = append(n.mu.regions, nil)
	}
	n.mu.regions[c.id-1] = c
	n.mu.growAfter = time.Time{}
	return c
}

// reserve charges the next region against the arena's limit and returns its size, or 0 if there is
// no room. Namespaces may call it concurrently.
func (n *Namespace) reserve(pages, count int) uint64 {
	for {
		used := n.a.registered.Load()
		size := n.regionSize(pages, count)
		if size == 0 {
			return 0
		}
		if used+size <= n.a.objectLimit() && n.a.registered.CompareAndSwap(used, used+size) {
			return size
		}
	}
}

// allocMemory maps the memory of a region.
func (a *Arena) allocMemory(name string, size uint64) (*rdma.Memory, error) {
	return rdma.AllocMemory(a.cfg.Name+name, size, rdma.MemoryOptions{
		Shareable:  true,
		Interleave: true,
		HugePages:  a.cfg.HugePages && size%hugePage == 0, // rounding up to a huge page could exceed LimitBytes
	})
}

// allocRegion takes a region from spares or maps a new one, and passes it to OnRegionAdded. The
// caller must hold growMu.
func (n *Namespace) allocRegion(size uint64, spares *sparePool) (*region, error) {
	if n.removed {
		return nil, fmt.Errorf("arena: namespace %d was removed", n.id)
	}
	id, ok := n.ids.take()
	if !ok {
		return nil, fmt.Errorf("arena: namespace %d has reached the limit of %d regions; raise --max-region-size",
			n.id, n.ids.limit)
	}
	mem := spares.take(size)
	if mem == nil {
		var err error
		if mem, err = n.a.allocMemory(fmt.Sprintf("ns%d-region%d", n.id, id), size); err != nil {
			n.ids.put(id)
			return nil, err
		}
	}
	c := newRegion(id, mem, size)
	n.list.Store(rdma.RegionID(id), mem)
	if n.a.cfg.OnRegionAdded == nil {
		return c, nil
	}
	if err := n.a.cfg.OnRegionAdded(n.id, rdma.RegionID(id), mem); err != nil {
		n.discard(c)
		return nil, fmt.Errorf("arena: register region %d of namespace %d: %w", id, n.id, err)
	}
	return c, nil
}

// discard unpublishes and frees a region. The caller must hold growMu.
func (n *Namespace) discard(c *region) {
	id := rdma.RegionID(c.id)
	n.list.Delete(id)
	if n.a.cfg.OnRegionRemoved != nil {
		n.a.cfg.OnRegionRemoved(n.id, id)
	}
	if err := c.mem.Free(); err != nil {
		n.a.cfg.Logger.Error("arena: failed to free memory region", "namespace", n.id, "region", id, "err", err)
	}
	n.ids.put(c.id)
}

// releaseRegions frees the regions that have only free pages, if they are closed or the
// namespace has no shards. A free page either was never published or is past the reuse delay.
func (n *Namespace) releaseRegions(now time.Time) {
	n.growMu.Lock()
	defer n.growMu.Unlock()
	var gone []*region
	n.mu.Lock()
	for i, c := range n.mu.regions {
		if c != nil && c.idle() && (c.closed() || len(n.mu.shards) == 0) {
			if c.leaving() {
				n.mu.growAfter = now.Add(handoverDelay)
			}
			gone = append(gone, c)
			n.mu.regions[i] = nil
			n.mu.runs.set(i, 0)
		}
	}
	n.mu.Unlock()
	for _, c := range gone {
		size := uint64(len(c.bytes))
		n.discard(c)
		n.registered.Add(-size)
		n.a.registered.Add(-size)
		n.a.released.Notify()
	}
}
