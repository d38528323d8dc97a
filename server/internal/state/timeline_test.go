package state

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestClientsAreFencedByAnyLossSinceTheirCluster(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		killed := startCluster(t)
		stopped := killed.replace()
		stopped.stop()
		c := stopped.replace()

		require.NoError(t, c.first.CheckTimeline(c.first.InitialTimeline()))
		require.NoError(t, c.first.CheckTimeline(stopped.first.InitialTimeline()))
		requireReason(t, reasonFenced, c.first.CheckTimeline(killed.first.InitialTimeline()))

		unrelated := stopped.first.InitialTimeline()
		unrelated.SeedDigest++
		requireReason(t, reasonFenced, c.first.CheckTimeline(unrelated))
		requireReason(t, reasonFenced, c.first.CheckTimeline(c.startSuccessor().first.InitialTimeline()))
	})
}

func TestSuccessorFencesGatewaysFromBeforeADrop(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		before := old.first.GatewayTimeline()
		old.ChangeNamespace(&kvdv1.NamespaceOp{Drop: runs})
		after := old.first.GatewayTimeline()
		old.save()
		old.stop()

		next := old.replace()
		ns := next.CreateNamespace(&kvdv1.NamespaceInfo{Name: "runs", Origin: "s3://data/runs/", Writable: true})
		requireReason(t, reasonFenced, next.first.CheckTimeline(next.first.ContinueTimeline(before, ns)))
		require.NoError(t, next.first.CheckTimeline(next.first.ContinueTimeline(after, ns)))
	})
}

func TestFlushAfterACleanStopLooksForASuccessor(t *testing.T) {
	type test struct {
		whileStopped func(*cluster)
		wantReason   kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"none":             {whileStopped: func(*cluster) {}},
		"replaced":         {whileStopped: func(c *cluster) { c.replace() }, wantReason: reasonReplaced},
		"state unreadable": {whileStopped: func(c *cluster) { c.inject(denied) }, wantReason: reasonAwaitingLease},
	}, func(t *testing.T, test test) {
		c := startCluster(t)
		c.stop()
		test.whileStopped(c)
		c.start()
		requireReason(t, test.wantReason, c.second.CheckNoSuccessor(t.Context()))
	})
}

func (c *cluster) newTimeline() (*kvdv1.Timeline, error) {
	return c.first.NewTimeline(c.t.Context(), c.Meta.Namespaces.ByID(runs))
}

func TestRollbackIsSavedBeforeItsNamespaceIsClean(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		before := old.first.InitialTimeline()
		require.NoError(t, old.first.PrepareRollback(t.Context(), runs))
		require.Equal(t, []uint32{runs}, old.newestRecord().GetDirty())
		loss := &kvdv1.Loss{Key: []byte("job/shard"), Directory: []byte("job/"), Rollback: 1}
		old.queues.setLosses(&kvdv1.Losses{LastRollback: loss.Rollback, Unresolved: []*kvdv1.Loss{loss}}, nil)
		old.flush()
		require.Empty(t, old.newestRecord().GetDirty())
		require.Contains(t, old.savedSnapshot().GetLosses(), runs)

		old.stop()
		next := old.replace()
		after, err := next.newTimeline()
		require.NoError(t, err)
		isFenced := next.first.FencedTimelines(t.Context(), next.Meta.Namespaces.ByID(runs))
		require.True(t, isFenced(before, "job/"))
		require.False(t, isFenced(before, "other-job/"))
		require.False(t, isFenced(after, "job/"))
	})
}

func TestUnreadableLossesMatterOnlyAfterARollback(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.queues.setLosses(nil, clustertest.ErrNoQuorum)
		_, err := c.newTimeline()
		require.NoError(t, err)

		require.NoError(t, c.first.PrepareRollback(t.Context(), runs))
		_, err = c.newTimeline()
		require.ErrorIs(t, err, clustertest.ErrNoQuorum)
		c.flush()
		elapse(2 * leaseDuration)
		require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty())
	})
}
