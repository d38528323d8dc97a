package shm

import (
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/chaos"
	"github.com/kvd-io/kvd/rdma"
)

// table is an immutable snapshot of a connection's mappings. The mapped memory may only be accessed
// between readers.enter and the matching decrement.
type table struct {
	alive *uint32 // shared word that the kernel changes when the server exits
	tid   uint32  // value of *alive while the server is running
	state *uint64 // connection state in shared memory
	count uint64  // revocations applied to this table; the table is stale if *state differs

	// slots is an open-addressed hash table, at most half full, indexed by the low bits of the
	// region ID. IDs are dense, so collisions are rare.
	mask  uint32
	slots []slot
}

type slot struct {
	id     rdma.RegionID
	mapped []byte // the region's memory, or nil if the slot is free
}

// find returns the mapping of a region, or nil.
func (t *table) find(id rdma.RegionID) []byte {
	for i := uint32(id) & t.mask; ; i = (i + 1) & t.mask {
		s := &t.slots[i]
		if s.mapped == nil || s.id == id {
			return s.mapped
		}
	}
}

// serverAlive reports whether the server process still exists.
func (t *table) serverAlive() bool {
	return atomic.LoadUint32(t.alive) == t.tid || chaos.Broken(chaos.FrozenMapping)
}

// with returns a copy of t with the given regions and number of revocations.
func (t *table) with(regions map[rdma.RegionID][]byte, count uint64) *table {
	n := uint32(4)
	for n < uint32(2*len(regions)) {
		n *= 2
	}
	c := &table{alive: t.alive, tid: t.tid, state: t.state, count: count, mask: n - 1, slots: make([]slot, n)}
	for id, mapped := range regions {
		i := uint32(id) & c.mask
		for c.slots[i].mapped != nil {
			i = (i + 1) & c.mask
		}
		c.slots[i] = slot{id: id, mapped: mapped}
	}
	return c
}
