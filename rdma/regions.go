package rdma

import (
	"fmt"
	"sync/atomic"
)

// MaxRegionID is the largest valid RegionID.
const MaxRegionID RegionID = 1<<16 - 1

// regionsPerPage is the number of entries that a RegionTable allocates at a time.
const regionsPerPage = 64

// A RegionTable maps region IDs to what a connection knows about them. Lookups take no lock, and
// all operations take constant time, because a large node has thousands of regions and a client
// connects to hundreds of nodes.
//
// The zero value is an empty table. Get may run concurrently with anything; the caller must
// serialize Add and Delete.
type RegionTable[T any] struct {
	pages [(MaxRegionID + 1) / regionsPerPage]atomic.Pointer[regionPage[T]]
}

type regionPage[T any] struct {
	present atomic.Uint64 // bit i is set after entries[i] is written
	entries [regionsPerPage]T
}

// Get returns the entry for id, or nil if there is none.
func (t *RegionTable[T]) Get(id RegionID) *T {
	if id > MaxRegionID {
		return nil
	}
	page := t.pages[id/regionsPerPage].Load()
	i := id % regionsPerPage
	if page == nil || page.present.Load()&(1<<i) == 0 {
		return nil
	}
	return &page.entries[i]
}

// Add stores the entry for id, unless there is one already. It returns ErrAccess if id exceeds
// MaxRegionID.
func (t *RegionTable[T]) Add(id RegionID, entry T) error {
	if id > MaxRegionID {
		return fmt.Errorf("%w: region ID %d exceeds the limit of %d", ErrAccess, id, MaxRegionID)
	}
	if t.Get(id) != nil {
		return nil
	}
	page := t.pages[id/regionsPerPage].Load()
	if page == nil {
		page = new(regionPage[T])
		t.pages[id/regionsPerPage].Store(page)
	}
	i := id % regionsPerPage
	page.entries[i] = entry
	page.present.Or(1 << i)
	return nil
}

// Delete removes the entry for id, if any. Pointers that Get returned for it stay valid until id is
// added again.
func (t *RegionTable[T]) Delete(id RegionID) {
	if t.Get(id) != nil {
		t.pages[id/regionsPerPage].Load().present.And(^(1 << (id % regionsPerPage)))
	}
}

// All iterates over the entries in order of ID. It has the type iter.Seq2[RegionID, *T].
func (t *RegionTable[T]) All(yield func(RegionID, *T) bool) {
	for p := range t.pages {
		if t.pages[p].Load() == nil {
			continue
		}
		for i := range regionsPerPage {
			id := RegionID(p*regionsPerPage + i)
			if entry := t.Get(id); entry != nil && !yield(id, entry) {
				return
			}
		}
	}
}
