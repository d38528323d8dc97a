package shm

import (
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/rdma"
)

// table is what a READ needs of a live connection. Its fields are immutable. The mapped memory may
// only be accessed between readers.enter and the matching decrement.
type table struct {
	alive *uint32 // shared word that the kernel changes when the server exits
	tid   uint32  // value of *alive while the server is running
	state *uint64 // connection state in shared memory
	count uint64  // revocations applied to this table; the table is stale if *state differs

	// regions holds the current mappings. A revoked region is deleted before a table that counts
	// its revocation is published.
	regions *rdma.RegionTable[[]byte]
}

// find returns the mapping of a region, or nil.
func (t *table) find(id rdma.RegionID) []byte {
	if mapped := t.regions.Get(id); mapped != nil {
		return *mapped
	}
	return nil
}

// serverAlive reports whether the server process still exists.
func (t *table) serverAlive() bool {
	return atomic.LoadUint32(t.alive) == t.tid || chaos.Broken(chaos.FrozenMapping)
}
