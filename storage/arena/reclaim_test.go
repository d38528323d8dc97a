package arena

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Growing a table increments layout_gen and leaves the old table unchanged for the reuse delay.
func TestOldTableSurvivesReuseDelay(t *testing.T) {
	r := newFixture(t, Config{Shards: 1, LimitBytes: 192 << 10, MinRegionBytes: 64 << 10})
	require.True(t, r.put("first", "value", 1))
	old := r.route(0)
	tbl := r.shards[0].table
	var frozen []byte
	for i := 0; i < 6000; i++ {
		r.put(fmt.Sprintf("key-%05d", i), strings.Repeat("v", i%60), uint64(i+2))
		now := r.route(0)
		if frozen == nil && now.table.ID != old.table.ID {
			require.Greater(t, now.gen, old.gen)
			frozen = append(frozen, tbl.mem...)
		}
		if frozen != nil {
			require.True(t, bytes.Equal(frozen, tbl.mem), "put %d changed the old table", i)
		}
		r.clock.Advance(time.Millisecond)
	}
	require.NotNil(t, frozen)
	r.clock.Advance(11 * time.Second)
	r.a.Tick()
	for i := 0; i < 3000 && bytes.Equal(frozen, tbl.mem); i++ {
		r.put(fmt.Sprintf("later-%05d", i), strings.Repeat("v", i%60), uint64(i+20000))
	}
	require.False(t, bytes.Equal(frozen, tbl.mem), "pages should be reused after the delay")
}

// Pages move to another class only after every shard's layout_gen is incremented and the reuse
// delay has passed.
func TestPagesMoveBetweenClasses(t *testing.T) {
	r := newFixture(t, Config{Shards: 3, LimitBytes: 256 << 10, MinRegionBytes: 64 << 10})
	gens := func() (g []uint64) {
		for _, rec := range r.recs {
			g = append(g, rec.layoutGen())
		}
		return g
	}
	for i := range 3000 {
		r.put(fmt.Sprintf("small-%05d", i), strings.Repeat("v", 60), uint64(i+1))
	}
	r.clock.Advance(11 * time.Second)
	r.a.Tick()
	before := gens()
	big := strings.Repeat("B", 30000)
	tries := 0
	for ; !r.put("big", big, 10000); tries++ {
		require.Less(t, tries, 100)
		if tries == 50 {
			for i, g := range gens() {
				require.Greater(t, g, before[i], "shard %d", i+1)
			}
			r.clock.Advance(11 * time.Second)
		}
	}
	require.GreaterOrEqual(t, tries, 50, "pages were reused before the delay")
	require.NoError(t, r.a.Check())

	// Small objects can still be stored afterwards.
	evicted := r.a.Stats().Evictions
	for i := range 3000 {
		require.True(t, r.put(fmt.Sprintf("small-%05d", i), strings.Repeat("v", 60), uint64(i+20000)))
	}
	require.Greater(t, r.a.Stats().Evictions, evicted)
}

// Tick frees empty slabs even without memory pressure.
func TestTickRetiresEmptySlabs(t *testing.T) {
	r := newFixture(t, Config{Shards: 1})
	for i := range 3000 {
		require.True(t, r.put(fmt.Sprintf("key-%05d", i), strings.Repeat("v", 200), 1))
	}
	for i := range 3000 {
		r.shards[0].Delete(fmt.Appendf(nil, "key-%05d", i), 4)
	}
	gen := r.recs[0].layoutGen()
	r.a.Tick()
	require.Greater(t, r.recs[0].layoutGen(), gen)
	r.clock.Advance(11 * time.Second)
	r.a.Tick()
	require.LessOrEqual(t, r.a.Stats().UsedBytes, r.a.Stats().IndexBytes)
	require.NoError(t, r.a.Check())
}

// Recently read objects survive eviction. The test fills the arena first, because reclaiming slabs
// for table growth ignores recency.
func TestTouchedObjectsSurvive(t *testing.T) {
	r := newFixture(t, Config{Shards: 2, LimitBytes: 512 << 10, MinRegionBytes: 64 << 10})
	for i := range 20000 {
		r.put(fmt.Sprintf("old-%06d", i), strings.Repeat("v", 90), 1)
	}
	hot := make([]string, 50)
	for i := range hot {
		hot[i] = fmt.Sprintf("hot-%06d", i)
		r.put(hot[i], strings.Repeat("v", 90), 1)
	}
	for i := range 20000 {
		r.put(fmt.Sprintf("new-%06d", i), strings.Repeat("v", 90), 1)
		if i%100 == 0 {
			for _, key := range hot {
				r.shard(key).Touch([]byte(key))
			}
		}
	}
	for _, key := range hot {
		_, _, ok := r.get(key)
		require.True(t, ok, key)
	}
}

// A put evicts a bounded number of objects, regardless of its size.
func TestWorkPerPutIsBounded(t *testing.T) {
	r := newFixture(t, Config{Shards: 1, LimitBytes: 8 << 20})
	for i := range 60000 {
		r.put(fmt.Sprintf("small-%06d", i), strings.Repeat("v", 60), 1)
	}
	frees := 0
	r.a.hook = func(e event) {
		if e.Op == opFree {
			frees++
		}
	}
	big := strings.Repeat("B", 1<<20)
	for i := range 300 {
		frees = 0
		r.put("big", big, uint64(i+1))
		require.LessOrEqual(t, frees, reclaimBudget+1)
	}
	r.clock.Advance(11 * time.Second)
	require.True(t, r.put("big", big, 5000))
}

// The shards' layout generations must be incremented in a fixed order for simulations to be
// deterministic.
func TestBumpAllOrder(t *testing.T) {
	r := newFixture(t, Config{Shards: 16, Slots: 32})
	var order []uint32
	r.a.hook = func(e event) {
		if e.Op == opGen {
			order = append(order, e.Shard)
		}
	}
	r.n.mu.Lock()
	r.n.bumpAllLocked()
	r.n.mu.Unlock()
	require.Len(t, order, len(r.shards))
	require.True(t, slices.IsSorted(order), "%v", order)
}
