package arena

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
)

// inOverflow inserts keys until one is stored in an overflow bucket.
func inOverflow(t *testing.T, r *fixture) (key string, at slotRef) {
	for i := range 1000 {
		key := fmt.Sprintf("key-%05d", i)
		require.True(t, r.put(key, "value", 1))
		s := r.shards[0]
		if at, _, ok := s.table.find(r.n, r.hash(key), []byte(key)); ok && at.bucket >= s.table.Buckets {
			return key, at
		}
	}
	t.Fatal("no key in an overflow bucket")
	return "", slotRef{}
}

// A key in an overflow bucket becomes non-resident after a reader has read the home bucket. The
// overflow bucket must be marked incomplete.
func TestEvictionDuringChainWalk(t *testing.T) {
	for name, remove := range map[string]func(r *fixture, key string){
		"evicted": func(r *fixture, key string) {
			r.n.mu.Lock()
			defer r.n.mu.Unlock()
			_, b, _ := r.shards[0].table.find(r.n, r.hash(key), []byte(key))
			require.True(r.t, r.n.evictLocked(b))
		},
		"overwritten by an oversized value": func(r *fixture, key string) {
			_, ok := r.shards[0].Put(Item{Key: []byte(key), Value: make([]byte, layout.MaxObjectSize), Version: 2})
			require.False(r.t, ok)
		},
	} {
		r := newFixture(t, Config{Shards: 1})
		key, _ := inOverflow(t, r)
		words := 0
		g := &reader{r: r, rng: rand.New(rand.NewPCG(1, 1))}
		g.pause = func() {
			words++
			if words == 9 { // the first word of the second bucket
				remove(r, key)
			}
		}
		_, _, out := g.get(0, r.route(0), key)
		require.Equal(t, unknown, out, name)

		// The incomplete flag survives table growth.
		for i := 0; r.a.Stats().TableGrowths == 0; i++ {
			require.True(t, r.put(fmt.Sprintf("more-%05d", i), "value", 3))
		}
		g.pause = func() {}
		_, _, out = g.get(0, r.route(0), key)
		require.Equal(t, unknown, out, name)
	}
}

// A key deleted from an overflow bucket is provably absent, and its slot is reused.
func TestDeleteInOverflow(t *testing.T) {
	r := newFixture(t, Config{Shards: 1})
	key, at := inOverflow(t, r)
	r.shards[0].Delete([]byte(key), layout.StateDeleted)
	g := &reader{r: r, rng: rand.New(rand.NewPCG(1, 1)), pause: func() {}}
	_, _, out := g.get(0, r.route(0), key)
	require.Equal(t, absent, out)
	require.True(t, r.put(key, "again", 2))
	again, _, ok := r.shards[0].table.find(r.n, r.hash(key), []byte(key))
	require.True(t, ok)
	require.Equal(t, at, again)
}

// No object is placed where a table was that is larger than an index slot can address.
func TestLargeTableLeavesNoUnaddressableBlocks(t *testing.T) {
	const tableBytes = 2 * layout.MaxRegionSize
	r := newFixture(t, Config{})
	r.n.mu.Lock()
	defer r.n.mu.Unlock()
	c, page, ok := r.n.allocTablePagesLocked(tableBytes / pageSize)
	require.True(t, ok)
	r.n.freePagesLocked(c, page, tableBytes/pageSize)
	for range tableBytes / layout.MaxObjectSize {
		b, ok := r.n.allocLocked(request{class: layout.MaxClass})
		require.True(t, ok)
		require.Less(t, b.offset(), uint64(layout.MaxRegionSize))
	}
}

// Tables that outgrow a region keep every key, and return their memory when they are replaced.
func TestTablesLargerThanRegions(t *testing.T) {
	const keys, regionBytes = 50_000, 64 << 10
	item := func(i int) Item { return Item{Key: fmt.Append(nil, i), Version: 1} }
	for name, fill := range map[string]func(*fixture){
		"puts": func(r *fixture) {
			for i := range keys {
				r.shards[0].Put(item(i))
			}
			r.wait(11)
		},
		"load": func(r *fixture) {
			load := r.shards[0].StartLoad()
			for i := range keys {
				load.Put(item(i))
			}
			load.Commit()
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newFixture(t, Config{LimitBytes: 8 << 20, MinRegionBytes: regionBytes, MaxRegionBytes: regionBytes})
			fill(r)
			for i := range keys {
				loc, ok := r.shards[0].Lookup(item(i).Key)
				require.True(t, ok, "key %d", i)
				require.Less(t, loc.Place.Offset, uint64(regionBytes))
			}
			stats := r.a.Stats()
			require.Less(t, stats.RegisteredBytes, stats.UsedBytes+4*regionBytes)
		})
	}
}

// A table outgrows a region even if large objects have taken all memory.
func TestLargeTableGrowsInFullArena(t *testing.T) {
	const keys, regionBytes = 20_000, 128 << 10
	r := newFixture(t, Config{LimitBytes: 16 << 20, MinRegionBytes: regionBytes, MaxRegionBytes: regionBytes})
	large := string(make([]byte, 120<<10))
	for i := range 200 {
		r.put(fmt.Sprint("large", i), large, 1)
	}
	missing := keys
	for second := 0; second < 120 && missing > 0; second++ {
		missing = 0
		for i := range keys {
			key := fmt.Sprint(i)
			if _, ok := r.shards[0].Lookup([]byte(key)); !ok {
				missing++
				r.put(key, "", 1)
			}
		}
		r.wait(1)
	}
	require.Zero(t, missing)
}
