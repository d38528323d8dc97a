package rdma

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRegionTable checks that a RegionTable agrees with a map.
func TestRegionTable(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 2))
	var table RegionTable[int]
	want := map[RegionID]int{}
	for step := range 5000 {
		id := RegionID(rnd.IntN(300))
		if step%2 == 0 {
			id = MaxRegionID - id
		}
		if rnd.IntN(3) == 0 {
			table.Delete(id)
			delete(want, id)
			require.Nil(t, table.Get(id))
			continue
		}
		require.NoError(t, table.Add(id, step))
		if _, ok := want[id]; !ok {
			want[id] = step
		}
		require.Equal(t, want[id], *table.Get(id))
	}
	got := map[RegionID]int{}
	for id, entry := range table.All {
		got[id] = *entry
	}
	require.Equal(t, want, got)

	require.ErrorIs(t, table.Add(MaxRegionID+1, 0), ErrAccess)
	require.Nil(t, table.Get(MaxRegionID+1))
}
