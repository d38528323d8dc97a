package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestOnlyTheFirstWriteWaitsForTheDirtyList(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		require.Empty(t, c.newestRecord().GetDirty())
		require.NoError(t, c.write(c.second))
		require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty())

		c.inject(hung)
		start := time.Now()
		require.NoError(t, c.write(c.third))
		require.Zero(t, time.Since(start))
	})
}

func TestPermitCountsFromItsRequest(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.inject(only(s3test.OpPut, logDir, responseDelayed(permitDuration/4)))
		end := time.Now().Add(permitDuration)
		require.NoError(t, c.write(c.second))
		require.True(t, c.second.hasPermit())
		elapse(time.Until(end))
		require.False(t, c.second.hasPermit())
	})
}

func TestWritesAndUploadsWaitForAPermit(t *testing.T) {
	type test struct {
		fault    fault
		noLeader bool
		released bool
	}
	clustertest.RunCases(t, map[string]test{
		"unavailable":               {fault: unavailable},
		"denied":                    {fault: denied},
		"bucket deleted":            {fault: noSuchBucket},
		"read-only":                 {fault: only(s3test.OpPut, "", denied)},
		"hung":                      {fault: hung},
		"responses lost":            {fault: only(s3test.OpPut, "", responseLost)},
		"no leader":                 {fault: healthy, noLeader: true},
		"no leader and hung":        {fault: hung, noLeader: true},
		"no leader and unavailable": {fault: unavailable, noLeader: true},
		"denied after a clean stop": {fault: denied, released: true},
	}, func(t *testing.T, test test) {
		c := startCluster(t)
		if test.released {
			c.stop()
			c.start()
		}
		if test.noLeader {
			c.Elect(clustertest.NoLeader)
		}
		c.inject(test.fault)
		requireReason(t, reasonNotReady, c.write(c.second))
		require.ErrorIs(t, c.second.AwaitUploadable(t.Context(), runs), origin.ErrUnavailable)

		c.inject(healthy)
		if test.noLeader {
			c.Elect(c.first.ID)
		}
		c.await("a permit", c.second.mayUpload)
		require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty())
	})
}

// The dirty list has only IDs, so a successor can report a loss only in a namespace of the snapshot.
func TestWritesWaitUntilTheirNamespaceIsSaved(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.inject(only(s3test.OpPut, fileDir, denied))
		id := c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "new", Origin: "s3://data/new/", Writable: true}).GetId()
		write := func() error { return c.second.AwaitWritable(t.Context(), id) }
		requireReason(t, reasonNotReady, write())

		c.Elect(c.third.ID)
		elapse(refusalDuration)
		requireReason(t, reasonNotReady, write())
		require.NoError(t, c.write(c.second), "a namespace that an earlier leader has saved")

		c.inject(healthy)
		c.await("a permit", func() bool { return write() == nil })
		require.NotEmpty(t, c.replace().Meta.Namespaces.ByID(id).GetPossibleLoss())
	})
}

func TestKnownOutageIsReportedAtOnce(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{"hung": hung, "unavailable": unavailable}, func(t *testing.T, f fault) {
		c := startCluster(t)
		c.inject(f)
		requireReason(t, reasonNotReady, c.write(c.second))
		for range 2 * leaseDuration / refusalInterval {
			start := time.Now()
			err := c.write(c.second)
			require.True(t, rpcerr.DetailOf(err).GetOriginOutage(), err)
			require.Zero(t, time.Since(start))
			elapse(refusalInterval)
		}
	})
}

func TestReplacedClusterWithoutALeaderRefusesWrites(t *testing.T) {
	type test struct {
		fault      fault
		wantReason kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"the node reads the state": {fault: healthy, wantReason: reasonReplaced},
		"the state hangs":          {fault: hung, wantReason: reasonNotReady},
		"the state is unavailable": {fault: unavailable, wantReason: reasonNotReady},
	}, func(t *testing.T, test test) {
		old := startCluster(t)
		old.Elect(clustertest.NoLeader)
		old.startSuccessor().awaitLease(held)
		old.first.Kill()
		old.second.client.inject(test.fault)
		requireReason(t, test.wantReason, old.write(old.second))
	})
}
