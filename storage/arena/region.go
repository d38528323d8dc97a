package arena

import (
	"math/bits"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// region is a piece of registered memory with its page allocator. The namespace lock guards its
// mutable fields.
type region struct {
	id    uint32       // immutable
	mem   *rdma.Memory // immutable
	bytes []byte       // immutable

	// A dedicated region holds one table that exceeds Config.MaxRegionBytes, and is released with it.
	// It must never hold objects, because an index slot may be unable to address them. Immutable.
	dedicated bool

	free      []uint64 // bitmap of free pages
	freePages int
	// longest is an upper bound on the longest free run, used to skip futile searches.
	longest int
	owner   []*slab // per page: a slab, a sentinel, or nil if free

	readers int    // accesses in progress without the lock; the memory must stay mapped for them
	touched []bool // per huge page: an object has been placed in it

	// releaseBy is set while the region is being emptied for release, which disables allocation
	// from it. If the region is not empty by this deadline, the release is canceled.
	releaseBy time.Time
}

func (c *region) leaving() bool { return !c.releaseBy.IsZero() }

func (c *region) empty() bool { return c.freePages == c.pages() }

// idle reports whether this process no longer uses the region's memory.
func (c *region) idle() bool { return c.empty() && c.readers == 0 }

// closed reports whether the region's free pages must not be allocated. Such a region is released
// once it is empty.
func (c *region) closed() bool { return c.dedicated || c.leaving() }

// allocatable returns an upper bound on the length of a run that may be allocated from c.
func (c *region) allocatable() int {
	if c.closed() {
		return 0
	}
	return c.longest
}

// Sentinel values for region.owner.
var (
	tablePages   = &slab{} // the page holds an index table
	retiredPages = &slab{} // the page is waiting for the reuse delay
)

// newRegion returns a region of the given size at the start of mem. mem itself may be larger,
// because it is rounded up to the host's page size.
func newRegion(id uint32, mem *rdma.Memory, size uint64) *region {
	pages := int(size >> pageShift)
	c := &region{
		id:    id,
		mem:   mem,
		bytes: mem.Bytes()[:size],
		free:  make([]uint64, (pages+63)/64),
		owner: make([]*slab, pages),
	}
	c.touched = make([]bool, (size+hugePage-1)/hugePage)
	c.freeRun(0, pages)
	return c
}

func (c *region) pages() int { return len(c.owner) }

func (c *region) span(page, pages int) []byte {
	return c.bytes[page<<pageShift:][: pages<<pageShift : pages<<pageShift]
}

// touch records that b holds an object. It reports whether that is the first one in any of the huge
// pages that b overlaps.
func (c *region) touch(b block) (first bool) {
	start := int(b.offset())
	for page := start / hugePage; page*hugePage < start+b.slab.size; page++ {
		first = first || !c.touched[page]
		c.touched[page] = true
	}
	return first
}

// allocRun allocates the first run of n free pages to owner.
func (c *region) allocRun(n int, owner *slab) (page int, ok bool) {
	if c.longest < n {
		return 0, false
	}
	run, longest := 0, 0
	for w, word := range c.free {
		switch word {
		case 0:
			longest, run = max(longest, run), 0
		case ^uint64(0):
			run += 64
		default:
			for b := 0; b < 64 && run < n; {
				if ones := bits.TrailingZeros64(^(word >> b)); ones > 0 {
					ones = min(ones, 64-b)
					run, b = run+ones, b+ones
					if run >= n {
						c.mark(w*64+b-run, n, owner)
						return w*64 + b - run, true
					}
					continue
				}
				longest, run = max(longest, run), 0
				if word>>b == 0 {
					break
				}
				b += bits.TrailingZeros64(word >> b)
			}
			continue
		}
		if run >= n {
			page = (w+1)*64 - run
			c.mark(page, n, owner)
			return page, true
		}
	}
	c.longest = max(longest, run)
	return 0, false
}

func (c *region) mark(page, n int, owner *slab) {
	for p := page; p < page+n; p++ {
		c.free[p/64] &^= 1 << (p % 64)
		c.owner[p] = owner
	}
	c.freePages -= n
}

// freeRun frees n pages starting at the given page number.
func (c *region) freeRun(page, n int) {
	for p := page; p < page+n; p++ {
		c.free[p/64] |= 1 << (p % 64)
		c.owner[p] = nil
	}
	c.freePages += n
	c.longest = c.freePages
}

func (c *region) setOwner(page, n int, owner *slab) {
	for p := page; p < page+n; p++ {
		c.owner[p] = owner
	}
}
