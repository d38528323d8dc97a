package arena

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minStagingRegion holds two of the largest slots.
	minStagingRegion = 2 * layout.MaxFetchBytes
	// stagingRegions is the number of regions into which a large Config.StagingBytes is divided.
	stagingRegions = 16
	// stagingQuotaShare is the inverse of the share of a namespace's quota that staging may use.
	stagingQuotaShare = 4
)

// staging holds a namespace's staging regions. They contain no objects, and no index has ever
// pointed into them, so their pages can be reused at once and their contents cannot imitate an object.
type staging struct {
	mu      sync.Mutex // acquired after Namespace.growMu
	regions []*stagingRegion
	denied  bool // since the last Tick, a slot was denied because the arena had no staging memory left

	prepared atomic.Uint64 // the largest size that PrepareSlots has handled
}

type stagingRegion struct {
	*region
	lastUsed time.Time // when a slot was last freed
	// unwanted disables allocation, so that another namespace can have the memory.
	unwanted bool
}

// A Slot is a page-aligned buffer that the clients of one namespace can read with one-sided READs.
// Nothing in it says what it holds, so a reader needs a checksum from elsewhere.
type Slot struct {
	n           *Namespace
	region      *stagingRegion
	page, pages int
}

// Bytes returns the slot's memory, which is valid until Free. It initially holds other data of the
// same namespace.
func (s *Slot) Bytes() []byte { return s.region.span(s.page, s.pages) }

// Place returns the address of the slot's first byte.
func (s *Slot) Place() layout.Place {
	return layout.Place{Region: s.region.id, Offset: uint64(s.page) << pageShift}
}

// Free lets the slot be overwritten. Its address stays readable for at least the reuse delay.
func (s *Slot) Free() {
	now := s.n.a.cfg.Clock.Now()
	s.n.staging.mu.Lock()
	defer s.n.staging.mu.Unlock()
	s.region.freeRun(s.page, s.pages)
	s.region.lastUsed = now
}

// NewSlot returns a slot of at least size bytes, or nil if there is no room. It does not wait for
// other slots to be freed.
func (n *Namespace) NewSlot(size int) *Slot {
	s := n.findSlot(max(1, (size+pageSize-1)>>pageShift))
	if s != nil {
		// Slots are taken from the front of a region, so its end often never costs any memory.
		s.region.mem.Populate(s.Place().Offset, uint64(len(s.Bytes())))
	}
	return s
}

// PrepareSlots faults in the memory for slots of the given total size, up to half of what all namespaces
// can have. It is for a caller that has to wait anyway before it needs them, and is cheap unless the
// size exceeds that of all earlier calls.
func (n *Namespace) PrepareSlots(size int) {
	wanted := min(uint64(size), n.a.cfg.StagingBytes/2)
	if wanted <= n.staging.prepared.Load() {
		return
	}
	regions := n.acquireStaging(wanted)
	for _, c := range regions { // in the order in which slots are taken
		length := min(wanted, uint64(len(c.bytes)))
		c.mem.Populate(0, length)
		wanted -= length
	}
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	for _, c := range regions {
		c.readers--
	}
}

// acquireStaging grows the staging regions toward a total size, and returns them. It counts the caller
// among their readers, so that they stay mapped without a lock.
func (n *Namespace) acquireStaging(size uint64) []*stagingRegion {
	n.growMu.Lock()
	defer n.growMu.Unlock()
	for n.staged.Load() < size {
		if !n.addStagingRegion(1) {
			break
		}
	}
	n.staging.prepared.Store(max(size, n.staging.prepared.Load()))
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	for _, c := range n.staging.regions {
		c.readers++
	}
	return slices.Clone(n.staging.regions)
}

func (n *Namespace) findSlot(pages int) *Slot {
	if s := n.allocSlot(pages); s != nil {
		return s
	}
	n.growMu.Lock()
	defer n.growMu.Unlock()
	if s := n.allocSlot(pages); s != nil {
		return s // another caller has added a region
	}
	if !n.addStagingRegion(pages) {
		return nil
	}
	return n.allocSlot(pages)
}

// allocSlot takes the first free run. Unlike a ring, that lets I/O hang in one slot without blocking
// the others, and keeps the memory in use small enough for the CPU's cache.
func (n *Namespace) allocSlot(pages int) *Slot {
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	for _, c := range n.staging.regions {
		if c.unwanted {
			continue
		}
		if page, ok := c.allocRun(pages, nil); ok {
			return &Slot{n: n, region: c, page: page, pages: pages}
		}
	}
	return nil
}

// addStagingRegion adds a region of at least the given number of pages, if the limits allow it. The
// caller must hold growMu.
func (n *Namespace) addStagingRegion(pages int) bool {
	now := n.a.cfg.Clock.Now()
	n.mu.Lock()
	backingOff := now.Before(n.mu.growAfter)
	n.mu.Unlock()
	if backingOff {
		return false
	}
	size := n.reserveStaging(uint64(pages) << pageShift)
	if size == 0 {
		return false
	}
	c, err := n.allocRegion(size, &n.a.spareStaging)
	if err != nil {
		n.mu.Lock()
		n.mu.growAfter = now.Add(regionRetry)
		n.mu.Unlock()
		n.a.staged.Add(-size)
		n.a.cfg.Logger.Warn("arena: failed to add staging region; sending data over gRPC",
			"namespace", n.id, "bytes", size, "err", err)
		return false
	}
	n.staged.Add(size)
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	n.staging.regions = append(n.staging.regions, &stagingRegion{region: c, lastUsed: now})
	return true
}

// stagingRegionSize returns the size of a staging region, unless a limit leaves less.
func (c *Config) stagingRegionSize() uint64 {
	return min(max(c.StagingBytes/stagingRegions/hugePage*hugePage, minStagingRegion), c.MaxRegionBytes)
}

// reserveStaging charges the next staging region against the arena's limit and returns its size,
// or 0 if there is no room for need bytes.
func (n *Namespace) reserveStaging(need uint64) uint64 {
	cfg := &n.a.cfg
	wanted := cfg.stagingRegionSize()
	if quota := n.quota.Load(); quota > 0 {
		wanted = min(wanted, remaining(quota/stagingQuotaShare, n.staged.Load()))
	}
	if wanted < need {
		return 0
	}
	for {
		used := n.a.staged.Load()
		size := min(wanted, remaining(cfg.StagingBytes, used)) >> pageShift << pageShift
		if size < need {
			n.staging.mu.Lock()
			n.staging.denied = true
			n.staging.mu.Unlock()
			return 0
		}
		if n.a.staged.CompareAndSwap(used, used+size) {
			return size
		}
	}
}

// shareStaging makes other namespaces give up staging regions if n has run out. Idle regions go
// first. Busy namespaces approach equal shares.
func (n *Namespace) shareStaging(now time.Time, all []*Namespace) {
	n.staging.mu.Lock()
	denied := n.staging.denied
	n.staging.denied = false
	n.staging.mu.Unlock()
	if !denied {
		return
	}
	for _, other := range all {
		if other != n {
			other.yieldStaging(now, n.staged.Load())
		}
	}
}

// yieldStaging marks as unwanted the regions that are idle, and one more if the namespace then still
// has as much as a rival that holds the given number of bytes and gains that region.
func (n *Namespace) yieldStaging(now time.Time, rival uint64) {
	n.staging.mu.Lock()
	defer n.staging.mu.Unlock()
	var last *stagingRegion
	var kept uint64
	for _, c := range n.staging.regions {
		c.unwanted = c.unwanted || n.pastReuseDelay(c, now)
		if c.unwanted {
			rival += uint64(len(c.bytes))
		} else {
			kept += uint64(len(c.bytes))
			last = c
		}
	}
	if last != nil && kept >= rival+2*uint64(len(last.bytes)) {
		last.unwanted = true
	}
}

// pastReuseDelay reports whether no client can still be reading c.
func (n *Namespace) pastReuseDelay(c *stagingRegion, now time.Time) bool {
	return c.idle() && now.Sub(c.lastUsed) >= n.a.cfg.ReuseDelay
}

// releaseStaging frees the staging regions that are unwanted, or all if the namespace has no shards.
// It waits for the reuse delay, because a READ of a released region ends the reader's connection.
func (n *Namespace) releaseStaging(now time.Time) {
	n.growMu.Lock()
	defer n.growMu.Unlock()
	n.mu.Lock()
	unused := len(n.mu.shards) == 0
	n.mu.Unlock()
	var gone []*stagingRegion
	n.staging.mu.Lock()
	n.staging.regions = slices.DeleteFunc(n.staging.regions, func(c *stagingRegion) bool {
		release := (c.unwanted || unused) && n.pastReuseDelay(c, now)
		if release {
			gone = append(gone, c)
		}
		return release
	})
	n.staging.mu.Unlock()
	for _, c := range gone {
		size := uint64(len(c.bytes))
		n.discard(c.region)
		n.staged.Add(-size)
		n.a.staged.Add(-size)
		n.a.released.Notify()
	}
	if len(gone) > 0 {
		n.mu.Lock()
		n.mu.growAfter = now.Add(handoverDelay)
		n.mu.Unlock()
	}
}
