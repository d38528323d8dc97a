package quota

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/storage/layout"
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

type removerFunc func(*kvdv1.ExpireOp) error

func (f removerFunc) Remove(_ context.Context, _ *replica.Replica, op *kvdv1.ExpireOp) error {
	return f(op)
}

// The remover leaves the keys in place, so a purge that scanned a key twice would also propose it twice.
func TestPurgeProposesEachKeyOnceInSmallPages(t *testing.T) {
	const dropped, keys = 1, layout.MaxBatchWrites + 1
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		f.create(&kvdv1.NamespaceInfo{Name: "dropped"})
		f.fill(dropped, keys)
		f.apply(&kvdv1.NamespaceOp{Drop: dropped})
		proposed := map[string]int{}
		var entries, largest int
		f.cfg.Remover = removerFunc(func(op *kvdv1.ExpireOp) error {
			time.Sleep(Interval) // so that each call of Reconcile continues the previous one
			entries++
			if entries == 2 {
				return context.DeadlineExceeded
			}
			largest = max(largest, len(op.GetKeys()))
			for _, k := range op.GetKeys() {
				proposed[string(k.GetKey())]++
			}
			return nil
		})
		for calls := 0; len(proposed) < keys && calls < keys; calls++ {
			_ = f.Reconcile(t.Context())
		}
		require.LessOrEqual(t, largest, layout.MaxBatchWrites, "a page is larger than in a prefix delete")
		require.Len(t, proposed, keys)
		for key, times := range proposed {
			require.Equal(t, 1, times, "key %s", key)
		}
	})
}
