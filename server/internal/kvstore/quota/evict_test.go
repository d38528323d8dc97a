package quota

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/testutil"
)

// The quota is 4000 bytes, so eviction aims for 3800, of which each shard's share is 1900.
func TestEvict(t *testing.T) {
	for name, tc := range map[string]struct {
		evict              bool
		keys, remote, want int
	}{
		"at the quota":           {evict: true, keys: 30, remote: 1000, want: 30},
		"frees headroom":         {evict: true, keys: 31, remote: 1000, want: 28},
		"stops at its share":     {evict: true, keys: 30, remote: 9000, want: 19},
		"other shard is too big": {evict: true, keys: 10, remote: 9000, want: 10},
		"hung peer":              {evict: true, keys: 30, remote: hung, want: 30},
		"eviction disabled":      {keys: 30, remote: 9000, want: 30},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f := newFixture(t)
				f.create(&kvdv1.NamespaceInfo{StorageQuotaBytes: 4000, Evict: tc.evict})
				f.fill(1, tc.keys)
				f.remote = tc.remote
				require.NoError(t, f.Reconcile(t.Context()))
				for i := range tc.keys {
					kept := f.shard.UsageOf(1, fmt.Appendf(nil, "%02d", i)) > 0
					require.Equal(t, i < tc.want, kept, "key %d: only the newest keys must remain", i)
				}
			})
		})
	}
}

func TestEvictKeepsNewerWrite(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.create(&kvdv1.NamespaceInfo{StorageQuotaBytes: 99, Evict: true})
		f.fill(1, 1)
		calls := 0
		f.beforeRemove = func() {
			calls++
			f.fill(1, 1)
		}
		require.NoError(t, f.Reconcile(t.Context()))
		require.Equal(t, 1, calls)
		require.EqualValues(t, 1, f.shard.Usage(1).Keys)
	})
}

func TestPurge(t *testing.T) {
	const dropped, live, unknown = 1, 2, 3
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.create(&kvdv1.NamespaceInfo{Name: "dropped"})
		f.create(&kvdv1.NamespaceInfo{Name: "live"})
		f.fill(live, 3)
		f.fill(unknown, 3) // the local replica of the meta group may lag behind the shard
		f.apply(&kvdv1.NamespaceOp{Drop: dropped})
		for range 2 { // writes in flight can arrive after a completed purge
			f.fill(dropped, 3)
			require.True(t, f.Purging(f.shard))
			require.NoError(t, f.Reconcile(t.Context()))
			require.False(t, f.Purging(f.shard))
			for id, want := range map[uint32]int64{dropped: 0, live: 3, unknown: 3} {
				require.Equal(t, want, f.shard.Usage(id).Keys, "namespace %d", id)
			}
		}
	})
}
