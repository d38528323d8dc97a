package session

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
)

// regionNode is a node with consecutive regions, and a connection to it.
type regionNode struct {
	rdma.Conn
	regions  uint32
	broken   rdma.RegionID // AddRegion fails for this region, unless it is 0
	requests int
	added    int
	now      int64
}

func (n *regionNode) AddRegion(id rdma.RegionID, _ uint64, _ []byte) error {
	if id != 0 && id == n.broken {
		return errors.ErrUnsupported
	}
	n.added++
	return nil
}

func (n *regionNode) connect(t *testing.T) *regionSet {
	describe := func(_ context.Context, ids []uint32) (found []*kvdv1.Region, _ error) {
		n.requests++
		for _, id := range ids {
			if id < n.regions {
				found = append(found, &kvdv1.Region{Id: id, Length: 4096})
			}
		}
		return found, nil
	}
	set := newRegionSet(n, describe, func() int64 { return n.now })
	require.NoError(t, set.load(t.Context(), 0))
	return set
}

// Connecting loads few regions, and reading all of them in any order takes few requests.
func TestRegionsLoadInGroups(t *testing.T) {
	n := &regionNode{regions: 7500}
	set := n.connect(t)
	require.Equal(t, minRegionGroup, n.added)

	ids := rand.Perm(int(n.regions))
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for _, id := range ids {
				if err := set.load(t.Context(), uint32(id)); err != nil || set.length(uint32(id)) == 0 {
					t.Errorf("region %d is not loaded: %v", id, err)
				}
			}
		})
	}
	wg.Wait()
	require.EqualValues(t, n.regions, n.added)
	require.Equal(t, 34, n.requests)
}

func TestRegionAddedLater(t *testing.T) {
	n := &regionNode{regions: 3}
	set := n.connect(t)
	require.False(t, set.unavailable(3), "a region that nobody asked for may appear at any time")
	require.NoError(t, set.load(t.Context(), 3))
	require.True(t, set.unavailable(3))
	n.now += int64(regionRetryInterval)
	require.False(t, set.unavailable(3))
	n.regions++
	require.NoError(t, set.load(t.Context(), 3))
	require.NotZero(t, set.length(3))
}

// A region that cannot be added affects only the reads that need it.
func TestBrokenRegionInGroup(t *testing.T) {
	n := &regionNode{regions: 4, broken: 2}
	set := n.connect(t)
	require.NotZero(t, set.length(3))
	require.ErrorIs(t, set.load(t.Context(), 2), errors.ErrUnsupported)
}
