package arena

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// Config configures an Arena.
type Config struct {
	HashSeed uint64 // cluster-wide seed for hashes and checksums
	BootID   uint64
	Shards   uint32 // data shards are 1..Shards
	Slots    int    // number of control records; default 4096

	LimitBytes     uint64        // limit on the total size of all regions; default 1 GiB
	StagingBytes   uint64        // the part of LimitBytes that is set aside for slots; see Namespace.NewSlot
	MinRegionBytes uint64        // size of a namespace's first region; default 2 MiB
	MaxRegionBytes uint64        // exceeded only for one object or table; default and maximum: layout.MaxRegionSize
	ReuseDelay     time.Duration // wait before freed pages are reused; default 10 s
	HugePages      bool
	Name           string // prefix of the memfd names in /proc/PID/maps

	// Prefault lets Arena.Prefault fault in all of LimitBytes before it is needed. It excludes Limit.
	Prefault bool
	// Limit, if set, returns a further limit on the total size of all regions, which may change. After it has
	// fallen, Tick releases the coldest regions. It must leave room for StagingBytes and the index tables.
	Limit func() uint64

	// OnRegionAdded is called before any data in a new region becomes reachable, without holding
	// locks that lookups need. Namespace.Regions already includes the region, so a caller that
	// subscribes and then lists may see it twice but cannot miss it. An error rejects the region.
	// The ID may be that of a removed region. The call must then end all connections that may still
	// take it for that region.
	// OnRegionRemoved is called before a region is freed, including a rejected one.
	OnRegionAdded   func(namespace uint32, id rdma.RegionID, m *rdma.Memory) error
	OnRegionRemoved func(namespace uint32, id rdma.RegionID)
	// OnStore, if set, is called after each memory write that readers can observe, so that a
	// simulation can interleave reads. It must not call into the arena.
	OnStore func(inRecord bool)

	Clock  clock.Clock  // default clock.System
	Logger *slog.Logger // default: discard
}

const (
	pageShift = 12
	pageSize  = 1 << pageShift
	hugePage  = rdma.ReservedPageSize

	// maxFullRegions limits the size of an arena, in regions of the largest size. It leaves a quarter
	// of the IDs for smaller regions, and to make their reuse rare; see regionIDs.
	maxFullRegions = (layout.MaxRegion + 1) / 4 * 3
)

func (c Config) withDefaults() Config {
	if c.Slots == 0 {
		c.Slots = 4096
	}
	if c.LimitBytes == 0 {
		c.LimitBytes = 1 << 30
	}
	if c.MinRegionBytes == 0 {
		c.MinRegionBytes = 2 << 20
	}
	if c.MaxRegionBytes == 0 {
		c.MaxRegionBytes = max(layout.MaxRegionSize, c.MinRegionBytes)
	}
	if c.ReuseDelay == 0 {
		c.ReuseDelay = 10 * time.Second
	}
	if c.Clock == nil {
		c.Clock = clock.System
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	c = c.withDefaults()
	switch {
	case c.Shards == 0:
		return errors.New("arena: Shards is 0: set the cluster's number of data shards")
	case c.Shards > layout.MaxShard:
		return fmt.Errorf("arena: Shards is %d: want at most %d", c.Shards, layout.MaxShard)
	case c.Slots < 1:
		return fmt.Errorf("arena: Slots is %d: want at least 1 control record", c.Slots)
	case c.MinRegionBytes < pageSize || c.MinRegionBytes%pageSize != 0:
		return fmt.Errorf("arena: MinRegionBytes is %d: want a multiple of %d", c.MinRegionBytes, pageSize)
	case c.MaxRegionBytes > layout.MaxRegionSize || c.MaxRegionBytes < c.MinRegionBytes || c.MaxRegionBytes%pageSize != 0:
		return fmt.Errorf("arena: MaxRegionBytes is %d: want a multiple of %d from MinRegionBytes (%d) to %d",
			c.MaxRegionBytes, pageSize, c.MinRegionBytes, uint64(layout.MaxRegionSize))
	case c.LimitBytes < pageSize:
		return fmt.Errorf("arena: LimitBytes is %d: want at least one page of %d", c.LimitBytes, pageSize)
	case c.LimitBytes > maxFullRegions*c.MaxRegionBytes:
		remedy := fmt.Sprintf("set --arena-size to at most %dMiB", maxFullRegions*c.MaxRegionBytes>>20)
		if c.LimitBytes <= maxFullRegions*layout.MaxRegionSize {
			remedy += fmt.Sprintf(", or --max-region-size to %dMiB", layout.MaxRegionSize>>20)
		}
		return fmt.Errorf("an arena of %d MiB needs more than the limit of %d regions; %s",
			c.LimitBytes>>20, maxFullRegions, remedy)
	case c.StagingBytes > c.LimitBytes/2:
		return fmt.Errorf("arena: StagingBytes is %d: want at most half of LimitBytes (%d)", c.StagingBytes, c.LimitBytes)
	case c.Prefault && c.Limit != nil:
		return errors.New("arena: Prefault and Limit are both set: only a fixed amount of memory can be prefaulted")
	case c.ReuseDelay < 0:
		return fmt.Errorf("arena: ReuseDelay is %v: want a positive duration", c.ReuseDelay)
	}
	return nil
}

// Arena manages a node's registered memory for the lifetime of the process. It is safe for
// concurrent use.
type Arena struct {
	cfg     Config
	control *controlTable

	registered atomic.Uint64 // total bytes of the regions for objects; grows only up to objectLimit
	staged     atomic.Uint64 // total bytes of the staging regions; at most cfg.StagingBytes
	promised   atomic.Uint64 // the sum of Namespace.promised
	accesses   atomic.Uint32 // number of reads and writes; the clock of the admission policy
	tables     atomic.Uint64 // number of table IDs issued

	spareObjects, spareStaging sparePool
	released                   syncutil.Signal // a region has been freed

	// hook, if set, is called after each memory write that readers can observe.
	hook func(event)

	mu struct {
		sync.Mutex
		namespaces map[uint32]*Namespace
	}
}

// New creates an arena with a control table and no data regions.
func New(cfg Config) (*Arena, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	control, err := newControlTable(cfg)
	if err != nil {
		return nil, err
	}
	a := &Arena{cfg: cfg, control: control, released: syncutil.NewSignal()}
	a.spareObjects = sparePool{size: cfg.spareRegionSize(), limit: cfg.LimitBytes - cfg.StagingBytes, used: &a.registered}
	a.spareStaging = sparePool{size: cfg.stagingRegionSize(), limit: cfg.StagingBytes, used: &a.staged}
	if cfg.OnStore != nil {
		a.hook = func(event) { cfg.OnStore(false) }
	}
	a.mu.namespaces = make(map[uint32]*Namespace)
	return a, nil
}

// Close frees all memory. The caller must deregister it first and must not use the arena
// afterwards.
func (a *Arena) Close() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	err := a.control.mem.Free()
	for _, n := range a.mu.namespaces {
		err = errors.Join(err, n.free())
	}
	clear(a.mu.namespaces)
	a.spareObjects.trim(0)
	a.spareStaging.trim(0)
	return err
}

// objectLimit returns the limit on the total size of the regions that hold objects and tables.
func (a *Arena) objectLimit() uint64 {
	limit := a.cfg.LimitBytes - a.cfg.StagingBytes
	if a.cfg.Limit != nil {
		return min(limit, remaining(a.cfg.Limit(), a.staged.Load()))
	}
	return limit
}

// StagingBytes returns the limit on the total size of all slots.
func (a *Arena) StagingBytes() uint64 { return a.cfg.StagingBytes }

// ControlMemory returns the control table, which is region 0 of every protection domain.
func (a *Arena) ControlMemory() *rdma.Memory { return a.control.mem }

// OpenNamespace returns a namespace, creating it if needed.
func (a *Arena) OpenNamespace(id uint32) *Namespace {
	a.mu.Lock()
	defer a.mu.Unlock()
	n := a.mu.namespaces[id]
	if n == nil {
		n = newNamespace(a, id)
		a.mu.namespaces[id] = n
	}
	return n
}

// Namespace returns an open namespace, or nil.
func (a *Arena) Namespace(id uint32) *Namespace {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.namespaces[id]
}

// RemoveNamespaces forgets the dropped namespaces whose regions Tick has released. A caller that still has
// one of them can store nothing in it.
func (a *Arena) RemoveNamespaces(dropped func(id uint32) bool) {
	for _, n := range a.namespaces() {
		if dropped(n.id) && n.markRemoved() {
			a.mu.Lock()
			delete(a.mu.namespaces, n.id)
			a.mu.Unlock()
		}
	}
}

// namespaces returns all namespaces sorted by ID, which keeps the order of memory writes
// deterministic.
func (a *Arena) namespaces() []*Namespace {
	a.mu.Lock()
	defer a.mu.Unlock()
	all := make([]*Namespace, 0, len(a.mu.namespaces))
	for _, id := range slices.Sorted(maps.Keys(a.mu.namespaces)) {
		all = append(all, a.mu.namespaces[id])
	}
	return all
}

// Tick moves memory to the namespaces and size classes that need it, and frees pages whose reuse
// delay has passed. Call it about once per second. Calls must not overlap.
func (a *Arena) Tick() {
	now := a.cfg.Clock.Now()
	all := a.namespaces()
	a.enforceLimit(now, all)
	for _, n := range all {
		n.enforceQuota(now)
		n.makeRoomForTable(now)
		n.rebalance(now, all)
		n.takeRegionsAhead(now, all)
		n.shareStaging(now, all)
	}
	for _, n := range all {
		n.tick(now)
	}
}

// nextTableID returns an ID that is unique within this process and almost certainly across
// restarts, so that an old table's buckets never validate for a new table.
func (a *Arena) nextTableID() uint64 {
	for {
		if id := splitMix(splitMix(a.cfg.BootID^a.cfg.HashSeed) + a.tables.Add(1)); id != 0 {
			return id
		}
	}
}

// splitMix is one step of SplitMix64 (Steele, Lea, Flood).
func splitMix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
