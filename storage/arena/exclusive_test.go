package arena

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// fill puts new items while the shard has room for them, and returns the number that it has then.
func fill(t *testing.T, s *Shard, kind string, size int) int {
	for i := 0; ; i++ {
		if _, room := s.Space(); room < int64(size) {
			return i
		}
		_, resident := s.Put(localItem(kind, i, size))
		require.True(t, resident)
	}
}

func TestItemsThatHaveRoomEvictNone(t *testing.T) {
	const limit = 32 << 20
	for _, size := range []int{17 << 10, 32 << 10, 128 << 10} {
		s := newFixture(t, Config{LimitBytes: limit}).n.OpenLocal()
		for i := range 50 {
			s.AdmitCopy(localItem("copy", i, size))
		}
		n := fill(t, s, "owned", size)
		require.Zero(t, s.Stats().Evictions, size)
		require.Greater(t, n*size, limit*4/5, size)
		capacity, _ := s.Space()
		require.InEpsilon(t, capacity, n*size, 0.01, size)
	}
}

func TestSpaceLearnsThatOtherShardsHaveTheMemory(t *testing.T) {
	const limit, size = 32 << 20, 128 << 10
	f := newFixture(t, Config{LimitBytes: limit})
	f.n.SetExclusive(true)
	s := f.n.OpenLocal()
	for i := range limit / 8 / (size / 2) {
		f.shards[0].Put(Item{Key: fmt.Append(nil, i), Value: make([]byte, size/2), Version: 1})
	}
	n := 0
	for _, room := s.Space(); room >= size && n < 2*limit/size; _, room = s.Space() {
		s.Put(localItem("owned", n, size))
		n++
	}
	require.LessOrEqual(t, s.Stats().Evictions, uint64(1))
	require.Less(t, n, limit/size)
}

func TestExclusiveNamespacesApproachEqualShares(t *testing.T) {
	const limit, size = 32 << 20, 128 << 10
	f := newFixture(t, Config{LimitBytes: limit})
	late := f.a.OpenNamespace(2)
	late.SetExclusive(true)
	f.n.SetExclusive(true)
	first, second := f.n.OpenLocal(), late.OpenLocal()
	fill(t, first, "first", size)
	capacity, _ := second.Space()
	require.Less(t, capacity, int64(limit/8), "the memory is taken")
	for tick := range 100 {
		if tick%7 == 0 { // The first namespace could refill what it has given up.
			fill(t, second, fmt.Sprint(tick, "-"), size)
		}
		fill(t, first, fmt.Sprint(tick, "-"), size)
		first.Put(localItem("active", 0, 1))
		second.Put(localItem("active", 0, 1))
		f.clock.Advance(time.Second)
		f.a.Tick()
	}
	for _, s := range []*Shard{first, second} {
		capacity, _ := s.Space()
		require.InEpsilon(t, limit*7/16, capacity, 0.15)
	}
}

func TestRetain(t *testing.T) {
	const n, size = 1000, 100
	s := newFixture(t, Config{LimitBytes: 8 << 20}).n.OpenLocal()
	for i := range n {
		s.Put(localItem("kept", i, size))
		s.Put(localItem("deleted", i, size))
		s.AdmitCopy(localItem("copy", i, size))
	}
	keep := func(key []byte, got int) bool { return got == size && strings.HasPrefix(string(key), "kept") }
	require.Equal(t, n, s.Retain(keep))
	for i := range n {
		for kind, want := range map[string]bool{"kept": true, "deleted": false, "copy": true} {
			_, found := s.Lookup(localItem(kind, i, 0).Key)
			require.Equal(t, want, found, kind)
		}
	}
}
