package memory

import (
	"math"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/storage/diskcache"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const gib = 1 << 30

func TestPlanUsesTheWholeBudget(t *testing.T) {
	for total := uint64(Min); total <= 4096*gib; total += Min + total/gib/8*gib {
		b, err := Plan(Settings{Total: total}, Min)
		require.NoError(t, err)
		sum := b.Arena + b.Engine + b.Heap + b.Reserve
		require.LessOrEqual(t, sum, total)
		require.Less(t, total-sum, uint64(2*mib))
		require.Greater(t, b.Heap, uint64(200*mib))
		if total >= gib {
			require.GreaterOrEqual(t, b.Arena, total*6/10)
		}
	}
}

func TestPlanWithExplicitSizes(t *testing.T) {
	base, err := Plan(Settings{}, gib)
	require.NoError(t, err)

	b, err := Plan(Settings{BlockCache: base.BlockCache + 100*mib}, gib)
	require.NoError(t, err)
	require.Equal(t, base.Arena-100*mib, b.Arena)

	b, err = Plan(Settings{Arena: 8 * gib}, gib)
	require.NoError(t, err)
	require.Equal(t, 8*gib+base.Engine+base.Heap+base.Reserve, b.Total)

	for _, s := range []Settings{{Total: Min - 1}, {Total: gib, Arena: gib}, {BlockCache: gib}, {Arena: math.MaxUint64}} {
		_, err := Plan(s, gib)
		require.ErrorContains(t, err, "--memory", "%+v", s)
	}
}

func TestPlanIndexesLargeDiskCache(t *testing.T) {
	base, err := Plan(Settings{Total: 64 * gib}, Min)
	require.NoError(t, err)
	small, err := Plan(Settings{Total: 64 * gib, DiskCache: 2e12}, Min)
	require.NoError(t, err)
	require.Equal(t, base, small)

	large, err := Plan(Settings{Total: 64 * gib, DiskCache: 30e12}, Min)
	require.NoError(t, err)
	require.Greater(t, large.DiskCacheIndex()/diskcache.MemoryPerEntry*(110<<10), uint64(30e12))
	require.InDelta(t, base.Arena, large.Arena+large.LargeIndex, 2*mib)
}

func TestWindowsFitTheBudget(t *testing.T) {
	for _, cores := range []int{1, 2, 32, 192, 2000} {
		m := machine.Size{Cores: cores}
		for total := uint64(Min); total <= 4096*gib; total += Min + total/gib/8*gib {
			b, err := Plan(Settings{Total: total, Machine: m}, Min)
			require.NoError(t, err)
			require.LessOrEqual(t, b.Arena+b.Engine+b.Heap+b.Reserve, total)
			require.LessOrEqual(t, b.OriginReads, total/8)
			reads := uint64(b.ReadRequests()) * machine.RequestBytes
			uploads := uint64(b.UploadParts(8*mib)) * 8 * mib
			require.Less(t, reads+uploads+b.DiskCacheQueue(), b.Heap/4*3)
			if total >= ToFillLink(m) {
				require.Equal(t, m.LinkBytes(), reads)
				require.GreaterOrEqual(t, b.Staging(b.Arena), reads)
			}
		}
	}
}

func TestDefaultTotal(t *testing.T) {
	for name, tc := range map[string]struct{ cgroup, host, n, want uint64 }{
		"host":                     {cgroup: 0, host: 24 * gib, n: 1, want: 6 * gib},
		"crowded host":             {cgroup: 0, host: 24 * gib, n: 8, want: 3 * gib},
		"container":                {cgroup: 16 * gib, host: 24 * gib, n: 1, want: 16 * gib},
		"shared container":         {cgroup: 4 * gib, host: 24 * gib, n: 4, want: gib},
		"limit near the host size": {cgroup: 23 * gib, host: 24 * gib, n: 1, want: 6 * gib},
		"unknown":                  {cgroup: 0, host: 0, n: 1, want: Min},
	} {
		require.Equal(t, tc.want, defaultTotal(tc.cgroup, tc.host, tc.n), name)
	}
}

func TestWatchHeap(t *testing.T) {
	var low, high atomic.Int32
	WatchHeap(t.Context(), 16*mib, func() { low.Add(1) })
	WatchHeap(t.Context(), gib, func() { high.Add(1) })
	live := make([]byte, 16*mib)
	testutil.Eventually(t, "repeated reports of pressure", func() bool {
		runtime.GC()
		return low.Load() >= 3
	})
	runtime.KeepAlive(live)
	require.Zero(t, high.Load())
}
