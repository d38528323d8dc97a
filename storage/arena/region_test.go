package arena

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestPageRuns compares the page allocator with a slice of booleans.
func TestPageRuns(t *testing.T) {
	mem, err := rdma.AllocMemory("test", 300*pageSize, rdma.MemoryOptions{})
	require.NoError(t, err)
	defer func() { require.NoError(t, mem.Free()) }()
	c := newRegion(1, mem, 300*pageSize)
	used := make([]bool, c.pages())
	type run struct{ page, n int }
	var runs []run
	rng := rand.New(rand.NewPCG(7, 7))
	for range 20000 {
		if n := 1 + rng.IntN(1<<rng.IntN(8)); rng.IntN(2) == 0 {
			want := firstRun(used, n)
			page, ok := c.allocRun(n, tablePages)
			require.Equal(t, want >= 0, ok)
			if ok {
				require.Equal(t, want, page)
				for i := range n {
					used[page+i] = true
				}
				runs = append(runs, run{page, n})
			}
		} else if len(runs) > 0 {
			i := rng.IntN(len(runs))
			r := runs[i]
			runs[i] = runs[len(runs)-1]
			runs = runs[:len(runs)-1]
			c.freeRun(r.page, r.n)
			for j := range r.n {
				used[r.page+j] = false
			}
		}
	}
}

func firstRun(used []bool, n int) int {
	run := 0
	for i, u := range used {
		run++
		if u {
			run = 0
		}
		if run == n {
			return i + 1 - n
		}
	}
	return -1
}

func TestRegionsAreAnnouncedBeforeUse(t *testing.T) {
	var r *fixture
	var seen []rdma.RegionID
	cfg := Config{Shards: 1, LimitBytes: 1 << 20, MinRegionBytes: 64 << 10}
	cfg.OnRegionAdded = func(namespace uint32, id rdma.RegionID, m *rdma.Memory) error {
		require.EqualValues(t, 1, namespace)
		require.Contains(t, r.n.Regions(), id)
		require.GreaterOrEqual(t, m.FD(), 0)
		r.n.Stats() // would deadlock if the namespace lock were held
		r.shards[0].Lookup([]byte("key"))
		require.Equal(t, len(m.Bytes()), bytes.Count(m.Bytes(), []byte{0}), "a new region must be empty")
		seen = append(seen, id)
		return nil
	}
	r = newFixture(t, cfg)
	for i := range 4000 {
		loc, ok := r.shards[0].Put(Item{Key: fmt.Appendf(nil, "key-%05d", i), Value: make([]byte, 200), Version: 1})
		if ok {
			require.Contains(t, seen, regionID(loc.Place.Region))
		}
		if tb, _, ok := r.shards[0].Table(); ok {
			require.Contains(t, seen, regionID(tb.Place.Region))
		}
	}
	require.LessOrEqual(t, r.a.Stats().RegisteredBytes, uint64(1<<20))
	require.Len(t, r.n.Regions(), len(seen))
}

func TestRefusedRegion(t *testing.T) {
	refuse := errors.New("registration failed")
	var gone, asked []rdma.RegionID
	r := newFixture(t, Config{
		OnRegionAdded: func(_ uint32, id rdma.RegionID, _ *rdma.Memory) error {
			asked = append(asked, id)
			return refuse
		},
		OnRegionRemoved: func(_ uint32, id rdma.RegionID) { gone = append(gone, id) },
	})
	require.False(t, r.put("key", "value", 1))
	require.False(t, r.put("key", "value", 2))
	require.Equal(t, []rdma.RegionID{1}, asked, "allocation should back off")
	require.Equal(t, asked, gone)
	require.Zero(t, r.a.Stats().RegisteredBytes)
	refuse = nil
	r.clock.Advance(2 * time.Second)
	require.True(t, r.put("key", "value", 3))
	require.Equal(t, []rdma.RegionID{1, 2}, asked, "unused IDs go first")

	// A key was left out of memory before the index table existed, so the table cannot be used to
	// prove that any key is absent.
	g := &reader{r: r, rng: rand.New(rand.NewPCG(1, 1)), pause: func() {}}
	_, _, out := g.get(0, r.route(0), "other")
	require.Equal(t, unknown, out)
}

func TestQuotaAndLimit(t *testing.T) {
	r := newFixture(t, Config{LimitBytes: 1 << 20, MinRegionBytes: 64 << 10})
	small := r.a.OpenNamespace(2)
	small.SetQuota(100_000)
	require.Same(t, small, r.a.OpenNamespace(2))
	require.Same(t, small, r.a.Namespace(2))
	require.Nil(t, r.a.Namespace(3))
	s := small.OpenShard(1, r.recs[0])
	for i := range 2000 {
		s.Put(Item{Key: fmt.Appendf(nil, "key-%05d", i), Value: make([]byte, 500), Version: 1})
	}
	require.LessOrEqual(t, small.Stats().RegisteredBytes, uint64(100_000))
	for i := range 4000 {
		r.put(fmt.Sprintf("key-%05d", i), strings.Repeat("v", 500), 1)
	}
	st := r.a.Stats()
	require.LessOrEqual(t, st.RegisteredBytes, uint64(1<<20))
	require.Greater(t, st.RegisteredBytes, uint64(1<<20)*9/10)
	require.Equal(t, r.n.Stats().RegisteredBytes+small.Stats().RegisteredBytes, st.RegisteredBytes)
}

// A namespace without shards releases its regions after the reuse delay. Reopened shards get new
// region IDs.
func TestDroppedNamespaceReleasesItsRegions(t *testing.T) {
	var gone []rdma.RegionID
	r := newFixture(t, Config{Shards: 2, OnRegionRemoved: func(_ uint32, id rdma.RegionID) { gone = append(gone, id) }})
	for i := range 5000 {
		require.True(t, r.put(fmt.Sprintf("key-%05d", i), strings.Repeat("v", 1000), 1))
	}
	regions := len(r.n.Regions())
	loc, ok := r.shard("key-00000").Lookup([]byte("key-00000"))
	require.True(t, ok)
	raw := r.n.Regions()[regionID(loc.Place.Region)].Bytes()[loc.Place.Offset:]
	for i, s := range r.shards {
		gen := r.recs[i].layoutGen()
		s.Drop()
		s.Drop()
		require.Greater(t, r.recs[i].layoutGen(), gen)
		_, _, ok := s.Table()
		require.False(t, ok)
		_, ok = s.Put(Item{Key: []byte(keyOf(r, s)), Version: 9})
		require.False(t, ok)
	}
	require.Equal(t, layout.StateDropped, layout.LoadState(raw), "a cached address must not appear live")
	r.a.Tick()
	require.Empty(t, gone, "regions were released before the reuse delay")
	r.clock.Advance(11 * time.Second)
	r.a.Tick()
	require.Len(t, gone, regions)
	require.Zero(t, r.a.Stats().RegisteredBytes)
	require.Empty(t, r.n.Regions())

	for i := range r.shards {
		r.shards[i] = r.n.OpenShard(uint32(i+1), r.recs[i])
	}
	require.True(t, r.put("key", "value", 1))
	for id := range r.n.Regions() {
		require.NotContains(t, gone, id)
	}
}

func keyOf(r *fixture, s *Shard) string {
	for i := 0; ; i++ {
		if key := fmt.Sprint("k", i); r.shard(key) == s {
			return key
		}
	}
}

// A namespace can fill and release its memory for ever. An address from an earlier fill never yields
// a value, even if its region's ID is in use again.
func TestLimitsRegionsEverAdded(t *testing.T) {
	regions, ids, keys := 2000, uint32(50), 20
	if testutil.FullSize() {
		regions, ids, keys = 1_000_000, layout.MaxRegion, 500
	}
	added := 0
	live := map[rdma.RegionID]bool{}
	r := newFixture(t, Config{
		LimitBytes:     4 << 20,
		StagingBytes:   pageSize,
		MinRegionBytes: pageSize,
		MaxRegionBytes: pageSize,
		OnRegionAdded: func(_ uint32, id rdma.RegionID, _ *rdma.Memory) error {
			require.False(t, live[id], "ID %d names two regions", id)
			require.True(t, id >= 1 && uint32(id) <= ids, "ID %d", id)
			live[id] = true
			added++
			return nil
		},
		OnRegionRemoved: func(_ uint32, id rdma.RegionID) { delete(live, id) },
	})
	r.n.ids.limit = ids
	g := &reader{r: r, rng: rand.New(rand.NewPCG(1, 1)), pause: func() {}}
	type cached struct {
		key string
		loc Location
	}
	earlier := map[uint32]cached{} // by region
	value := make([]byte, pageSize/2)
	for version := uint64(1); added < regions; version++ {
		for i := range keys {
			key := fmt.Sprint(i)
			loc, ok := r.shards[0].Put(Item{Key: []byte(key), Value: value, Version: version})
			require.True(t, ok, "no memory after %d regions", added)
			o, _, out := g.get(0, r.route(0), key)
			require.Equal(t, present, out)
			require.Equal(t, version, o.Version)
			if old, ok := earlier[loc.Place.Region]; ok {
				require.Greater(t, loc.LayoutGen, old.loc.LayoutGen)
				_, out := g.getCached(0, old.loc, old.key)
				require.Equal(t, retry, out)
			}
			earlier[loc.Place.Region] = cached{key, loc}
		}
		slot := r.n.NewSlot(1)
		require.NotNil(t, slot, "no staging memory after %d regions", added)
		slot.Free()

		r.shards[0].Drop()
		for range 2 { // one tick retires the pages, and the next releases them
			r.a.Tick()
			r.clock.Advance(r.a.cfg.ReuseDelay)
		}
		require.Empty(t, live)
		r.shards[0] = r.n.OpenShard(1, r.recs[0])
	}
}
