package quota

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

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
