package arena

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func (p *sparePool) list() []*rdma.Memory {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.spares)
}

// Namespaces get prefaulted memory, and the spares never take the arena beyond its limit.
func TestPrefault(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const limit, staging = 32<<20 + minStagingRegion, minStagingRegion
		r := newFixture(t, Config{LimitBytes: limit, StagingBytes: staging, Prefault: true})
		ctx, cancel := context.WithCancel(t.Context())
		defer synctest.Wait()
		defer cancel()
		go r.a.prefault(ctx, 4)
		pool := &r.a.spareObjects
		total := func() uint64 {
			synctest.Wait()
			return r.a.registered.Load() + uint64(len(pool.list()))*pool.size
		}
		require.EqualValues(t, limit-staging, total())
		spares := slices.Concat(pool.list(), r.a.spareStaging.list())

		slot := r.n.NewSlot(1)
		require.True(t, slices.Contains(spares, slot.region.mem))
		slot.Free()
		require.True(t, r.put("small", "value", 1))
		require.EqualValues(t, r.a.cfg.MinRegionBytes, r.n.registered.Load(), "a small namespace stays small")

		value := string(make([]byte, 100<<10))
		for i := range 400 {
			r.put(fmt.Sprint(i), value, uint64(i+2))
			require.LessOrEqual(t, total(), uint64(limit-staging))
		}
		require.Empty(t, pool.list())
		isSpare := func(m *rdma.Memory) bool { return slices.Contains(spares, m) }
		unprepared := slices.DeleteFunc(slices.Collect(maps.Values(r.n.Regions())), isSpare)
		require.Len(t, unprepared, 2, "only the first region, and what it leaves of a spare")

		r.shards[0].Drop()
		r.wait(30)
		require.Zero(t, r.a.registered.Load())
		require.EqualValues(t, limit-staging, total(), "released memory is prefaulted again")
	})
}

func TestPrepareObjects(t *testing.T) {
	const limit, share = 256<<20 + minStagingRegion, 32 << 20
	r := newFixture(t, Config{
		LimitBytes:     limit,
		StagingBytes:   minStagingRegion,
		MinRegionBytes: hugePage,
		MaxRegionBytes: 2 * hugePage,
	})
	r.n.PrepareObjects(0, 100<<10)
	require.LessOrEqual(t, r.n.registered.Load(), uint64(hugePage), "a small miss prepares nothing")

	r.n.PrepareObjects(0, 8<<20)
	r.n.PrepareObjects(8<<20, 8<<20)
	prepared := r.n.registered.Load()
	require.GreaterOrEqual(t, prepared, uint64(16<<20))
	value := string(make([]byte, 100<<10))
	for i := range 100 {
		require.True(t, r.put(fmt.Sprint(i), value, uint64(i+1)))
	}
	require.Equal(t, prepared, r.n.registered.Load(), "the objects take the prepared memory")

	for range 3 {
		r.n.PrepareObjects(0, limit)
	}
	require.LessOrEqual(t, r.n.registered.Load(), prepared+share, "objects that never arrive take a bounded amount")
}

func TestPrefaultThreads(t *testing.T) {
	require.Equal(t, 48, prefaultThreads(1<<40, 192))
	require.Equal(t, 1, prefaultThreads(1<<40, 2))
	require.Equal(t, 1, prefaultThreads(1<<30, 192))
}
