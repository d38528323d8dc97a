package arena

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/rdma"
)

const (
	// A large arena is prefaulted by one thread for each prefaultBytes, which takes it a few seconds.
	// That also keeps the regions in preparation a small share of the arena.
	prefaultBytes = 8 << 30
	// The threads take at most 1/prefaultCoreShare of the cores, because jobs may be running.
	prefaultCoreShare = 4
	// maxPreparedBytes limits the unused memory that PrepareObjects leaves in a namespace, since the objects
	// may never arrive.
	maxPreparedBytes = 128 << 20
)

// Prefault backs the memory that no namespace has yet with physical pages, and does so again for
// memory that namespaces release, until ctx is done. It holds no lock that readers or writers need.
// It returns at once unless Config.Prefault is set, and must have returned before Close is called.
//
// The first touch of a page costs more than receiving its contents from the network, above all in a
// virtual machine. A job would otherwise pay for that while it fills the cache.
func (a *Arena) Prefault(ctx context.Context) {
	if a.cfg.Prefault {
		a.prefault(ctx, prefaultThreads(a.cfg.LimitBytes, runtime.GOMAXPROCS(0)))
	}
}

func prefaultThreads(arenaBytes uint64, cores int) int {
	return max(1, min(int(arenaBytes/prefaultBytes), cores/prefaultCoreShare))
}

func (a *Arena) prefault(ctx context.Context, threads int) {
	var workers errgroup.Group
	workers.SetLimit(threads)
	for ctx.Err() == nil {
		// Staging memory goes first, because it is small and every miss and save needs it.
		if a.addSpare(&a.spareStaging, &workers) || a.addSpare(&a.spareObjects, &workers) {
			continue
		}
		select {
		case <-a.released:
		case <-ctx.Done():
		}
	}
	_ = workers.Wait() // they return no errors
}

// addSpare has a worker add one region to a pool, and reports whether the pool had room for it.
func (a *Arena) addSpare(p *sparePool, workers *errgroup.Group) bool {
	if !p.hasRoom() {
		return false
	}
	mem, err := a.allocMemory("spare", p.size)
	if err != nil {
		a.cfg.Logger.Warn("arena: failed to prefault memory; allocating it on demand", "bytes", p.size, "err", err)
		return false
	}
	p.expect()
	workers.Go(func() error {
		mem.Populate(0, p.size)
		p.put(mem)
		return nil
	})
	return true
}

// PrepareObjects faults in memory for objects of the given total size, which the caller is waiting for. Other
// callers are waiting for ahead bytes and prepare the memory for those, so all of them work in parallel. It
// evicts nothing, and does nothing if the arena is prefaulted or the namespace has run out of memory.
func (n *Namespace) PrepareObjects(ahead, size int) {
	limit := int(min(maxPreparedBytes, n.a.objectLimit()/8))
	first := ahead / hugePage
	end := min(ahead+size, limit) / hugePage
	if n.a.cfg.Prefault || n.a.cfg.MaxRegionBytes < hugePage || first >= end {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mu.history != nil {
		return
	}
	pages := n.untouchedLocked(end)
	for len(pages) < end && !n.mu.tablesWaiting && n.growLocked(hugePage>>pageShift, objectsPerRegion) {
		pages = n.untouchedLocked(end)
	}
	pages = pages[min(first, len(pages)):]
	for _, p := range pages {
		p.region.readers++
	}
	n.mu.Unlock()
	for _, p := range pages {
		p.region.mem.Populate(p.offset, hugePage)
	}
	n.mu.Lock()
	for _, p := range pages {
		p.region.readers--
	}
}

// An untouchedPage is a free huge page that has never held an object.
type untouchedPage struct {
	region *region
	offset uint64
}

// untouchedLocked returns up to limit untouched pages, in the order in which objects will fill them.
func (n *Namespace) untouchedLocked(limit int) (pages []untouchedPage) {
	for _, c := range n.mu.regions {
		if c == nil || c.allocatable() < hugePage>>pageShift {
			continue
		}
		for i, touched := range c.touched {
			if len(pages) == limit {
				return pages
			}
			if !touched && c.owner[i*hugePage>>pageShift] == nil {
				pages = append(pages, untouchedPage{region: c, offset: uint64(i * hugePage)})
			}
		}
	}
	return pages
}

// A sparePool holds regions that have been faulted in but have never belonged to a namespace. They
// are zero and no client has had access to them, so any namespace may take one.
//
// Spares fill only what the regions in use leave of a limit. A namespace never waits for them or
// is denied memory because of them: if it needs a region of another size, spares are freed instead.
type sparePool struct {
	size  uint64         // of each region, in bytes
	limit uint64         // on the total bytes of the spares and the regions in use
	used  *atomic.Uint64 // total bytes of the regions in use

	mu      sync.Mutex
	spares  []*rdma.Memory
	pending int // spares that are being faulted in
}

func (p *sparePool) hasRoom() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.spares)+p.pending < p.capacity()
}

// capacity returns the number of spares that fit beside the regions in use.
func (p *sparePool) capacity() int { return int(remaining(p.limit, p.used.Load()) / p.size) }

// expect announces a call to put.
func (p *sparePool) expect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pending++
}

func (p *sparePool) put(mem *rdma.Memory) {
	p.mu.Lock()
	p.pending--
	p.spares = append(p.spares, mem)
	p.mu.Unlock()
	p.trim(p.capacity())
}

// take returns a spare of the given size, or nil if the caller must allocate the region. The size
// must already be included in p.used.
func (p *sparePool) take(size uint64) (mem *rdma.Memory) {
	p.mu.Lock()
	if last := len(p.spares) - 1; last >= 0 && size == p.size {
		mem = p.spares[last]
		p.spares = p.spares[:last]
	}
	p.mu.Unlock()
	p.trim(p.capacity())
	return mem
}

// trim frees spares until at most n are left.
func (p *sparePool) trim(n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.spares) > n {
		last := len(p.spares) - 1
		_ = p.spares[last].Free() // Free fails only for an invalid address
		p.spares = p.spares[:last]
	}
}
