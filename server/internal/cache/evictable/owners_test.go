package evictable

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestOneOwnersTroubleEvictsNothingFromTheOthers(t *testing.T) {
	const capacity, owned, records = 1600, 1500, 10 // Each of three nodes is at its limit.
	nodes := []*kvdv1.NodeRecord{{NodeId: 1}, {NodeId: 2}, {NodeId: 3}}
	for name, tc := range map[string]struct {
		capacity int64 // of node 3
		absent   bool
	}{
		"healthy":             {capacity: capacity},
		"absent":              {capacity: capacity, absent: true},
		"loading its drives":  {capacity: 0},
		"has lost its drives": {capacity: 1},
	} {
		table := newOwnerTable()
		table.setCapacity(1, capacity)
		table.setCapacity(2, capacity)
		table.setCapacity(3, tc.capacity)
		table.setUsage(1, &kvdv1.SampleResponse{
			RecordBytes: records,
			OwnedBytes:  map[uint64]int64{1: owned, 2: owned, 3: owned},
		})
		r := table.room(nodes, func(node uint64) bool { return tc.absent && node == 3 })
		require.EqualValues(t, 3*owned+records, r.limit, name)
		require.Equal(t, tc.absent, len(r.absent) == 1, name)
	}
}

func TestOwnerThatAcceptsTooMuchDoesNotRaiseTheLimit(t *testing.T) {
	nodes := []*kvdv1.NodeRecord{{NodeId: 1}}
	table := newOwnerTable()
	limitWith := func(capacity, owned int64) int64 {
		table.setCapacity(1, capacity)
		table.setUsage(1, &kvdv1.SampleResponse{OwnedBytes: map[uint64]int64{1: owned}})
		return table.room(nodes, func(uint64) bool { return false }).limit
	}
	require.EqualValues(t, 3000, limitWith(3200, 3000))
	require.EqualValues(t, 3000, limitWith(3200, 4000))
	require.EqualValues(t, 3000, limitWith(3200, 3000))
	require.EqualValues(t, 1500+1400, limitWith(1600, 3000), "the node has lost what exceeds its new capacity")
	require.EqualValues(t, 1500+400, limitWith(1600, 2000), "readers have found most of those values lost")
	require.EqualValues(t, 1500+400, limitWith(1600, 3000))
}
