package arena

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func localItem(kind string, i, size int) Item {
	return Item{Key: fmt.Append(nil, kind, i), Value: bytes.Repeat([]byte{byte(i)}, size), Flags: layout.FlagLocal}
}

// In any order, as many owned items fit as without copies.
func TestCopiesTakeNothingFromOtherItems(t *testing.T) {
	const size = 256 << 10
	cfg := Config{LimitBytes: 32 * size}
	alone := newFixture(t, cfg).n.OpenLocal()
	capacity := 0
	for ; ; capacity++ {
		if _, ok := alone.Admit(localItem("owned", capacity, size)); !ok {
			break
		}
	}

	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	s := newFixture(t, cfg).n.OpenLocal()
	copies := 0
	for owned := range capacity {
		for range rng.IntN(20) {
			copies++
			require.True(t, s.AdmitCopy(localItem("copy", copies, size)), "a copy replaces an older one")
		}
		_, ok := s.Admit(localItem("owned", owned, size))
		require.True(t, ok)
	}
	require.False(t, s.AdmitCopy(localItem("copy", 0, size)))
	for owned := range capacity {
		_, ok := s.Lookup(localItem("owned", owned, 0).Key)
		require.True(t, ok)
	}
}

func TestCopiesYieldToOtherNamespaces(t *testing.T) {
	const size = 256 << 10
	f := newFixture(t, Config{LimitBytes: 64 * size, MaxRegionBytes: 8 * size})
	copies := f.n.OpenLocal()
	other := f.a.OpenNamespace(2).OpenLocal()
	for i := range 100 {
		copies.AdmitCopy(localItem("copy", i, size))
	}
	resident := 0
	for range 200 {
		resident = 0
		for i := range 100 {
			copies.Touch(localItem("copy", i, 0).Key)
		}
		for i := range 40 {
			if _, ok := other.Admit(localItem("owned", i, size)); ok {
				resident++
			}
		}
		if resident == 40 {
			break
		}
		f.clock.Advance(time.Second)
		f.a.Tick()
	}
	require.Equal(t, 40, resident, "more than an equal share")
}

func TestLocateValue(t *testing.T) {
	f := newFixture(t, Config{LimitBytes: 8 << 20})
	s := f.n.OpenLocal()
	for i, size := range []int{1, layout.BlockSize, layout.BlockSize + 1, layout.ChunkSize} {
		it := localItem("key", i+1, size)
		s.Put(it)
		at, checksum, ok := s.LocateValue(it.Key, size)
		require.True(t, ok)
		require.Equal(t, layout.ValueSum(it.Value), checksum)
		require.True(t, bytes.Equal(it.Value, f.n.Regions()[rdma.RegionID(at.Region)].Bytes()[at.Offset:][:size]))
	}
}
