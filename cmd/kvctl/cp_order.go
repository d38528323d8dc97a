package main

import (
	"math"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// A copyOrder decides which files of a directory's copy may be left as they are.
//
// Equal contents are not enough. A completion marker is often the same in every checkpoint, and if a copy kept
// the old marker, that would be older than its data and so be deleted last. A file is therefore kept only if it
// is newer than the copies of all files that were written before its source.
//
// The sources must be visited in the order of their writes. Those of the same rank may be visited concurrently.
type copyOrder struct {
	// ranks returns the WriteOrder of each key of the destination. It costs a request for each key, so it is
	// only called once a file has turned out to be equal to its source.
	ranks func() (map[string]uint64, error)

	mu         sync.Mutex
	sourceRank uint64 // of the sources that are being visited
	newest     uint64 // the highest rank of the copies so far, or justWritten
	earlier    uint64 // the value of newest when the visit of sourceRank began
}

const justWritten = math.MaxUint64

func newCopyOrder(j *job, dst string) *copyOrder {
	return &copyOrder{ranks: sync.OnceValues(func() (map[string]uint64, error) {
		items, _, err := j.client.ListInWriteOrder(j.ctx, []byte(dst), nil)
		ranks := make(map[string]uint64, len(items))
		for _, it := range items {
			ranks[string(it.Key)] = it.WriteOrder
		}
		return ranks, err
	})}
}

// addEqual records that target is equal to source, and reports whether it is newer than the copies of all
// earlier sources.
func (o *copyOrder) addEqual(source *kvd.Item, target []byte) (bool, error) {
	ranks, err := o.ranks()
	if err != nil {
		return false, err
	}
	rank := ranks[string(target)]
	earlier := o.add(source, rank)
	return rank > earlier, nil
}

// add records the rank of a source's copy, and returns the highest rank among the copies of earlier sources.
func (o *copyOrder) add(source *kvd.Item, rank uint64) uint64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	if source.WriteOrder != o.sourceRank {
		o.sourceRank = source.WriteOrder
		o.earlier = o.newest
	}
	o.newest = max(o.newest, rank)
	return o.earlier
}
