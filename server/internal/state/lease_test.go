package state

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLeaseHolderKeepsTheLeaseThroughElections(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		rival := c.startSuccessor()
		for _, leader := range c.servers() {
			c.Elect(leader.ID)
			throughout(leaseDuration, func() {
				require.NoError(t, c.third.AwaitUploadable(t.Context(), runs))
				require.False(t, rival.first.mayUpload())
			})
		}
		require.True(t, rival.first.Status().GetContested())
	})
}

func TestLeaseSurvivesABadBucket(t *testing.T) {
	// A renewal makes up to five requests within one timeout.
	const tolerableLatency = leaseDuration / 16
	clustertest.RunCases(t, map[string]fault{
		"slow":              responseDelayed(tolerableLatency),
		"one listing hung":  only(s3test.OpList, logDir, once(hung)),
		"one record hung":   only(s3test.OpPut, logDir, once(hung)),
		"one record lost":   only(s3test.OpPut, logDir, once(unavailable)),
		"one response lost": only(s3test.OpPut, logDir, once(responseLost)),
		"deletes denied":    only(s3test.OpDelete, "", denied),
	}, func(t *testing.T, f fault) {
		c := startCluster(t)
		require.NoError(t, c.write(c.first))
		rival := c.startSuccessor()
		c.inject(f)
		elapse(collectionPeriod + leaseDuration)
		require.Equal(t, waiting, rival.leaseStatus())
		require.True(t, c.second.mayUpload())
		require.Empty(t, c.first.Status().GetFault())
	})
}

// The last fifth of the lease is the margin for clock rates and requests in transit.
func TestUploadsStopWellBeforeATakeover(t *testing.T) {
	const margin = leaseDuration / 5
	clustertest.RunCases(t, map[string]fault{
		"prompt response":  healthy,
		"delayed response": responseDelayed(renewInterval),
		"lost response":    responseLost,
	}, func(t *testing.T, lastRenewal fault) {
		old := startCluster(t)
		require.NoError(t, old.write(old.first))
		previous := old.recordKey()
		old.inject(only(s3test.OpPut, logDir, firstThen(lastRenewal, hung)))
		old.await("the last renewal", func() bool { return old.recordKey() != previous })

		next := old.startSuccessor()
		var lastUpload time.Time
		next.await("the takeover", func() bool {
			if old.second.mayUpload() {
				lastUpload = time.Now()
			}
			return next.first.mayUpload()
		})
		require.NotZero(t, lastUpload)
		require.GreaterOrEqual(t, time.Since(lastUpload), margin)
	})
}

func TestLateRenewalDoesNotRegainTheLease(t *testing.T) {
	clustertest.RunCases(t, map[string]time.Duration{
		"its number is taken":           0,
		"its number has been collected": 2 * collectionPeriod,
	}, func(t *testing.T, delay time.Duration) {
		old := startCluster(t)
		require.NoError(t, old.write(old.first))
		paused, resume := context.WithCancel(t.Context())
		old.inject(only(s3test.OpPut, logDir, precededBy(func() { <-paused.Done() })))
		next := old.startSuccessor()
		next.awaitLease(held)
		elapse(delay)

		resume()
		throughout(leaseDuration, func() {
			require.False(t, old.second.mayUpload())
			require.True(t, next.second.mayUpload())
		})
		require.Equal(t, replaced, old.leaseStatus())
	})
}

func TestReplacementIsFinal(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		old.replace().stop()
		old.start()
		old.awaitLease(replaced)
		before := old.bucket.contents()
		elapse(2 * leaseDuration)

		require.Equal(t, before, old.bucket.contents())
		requireReason(t, reasonReplaced, old.write(old.second))
		requireReason(t, reasonReplaced, old.first.CheckChange())
		requireReason(t, reasonReplaced, old.first.CheckTimeline(nil))
		require.ErrorIs(t, old.first.AwaitUploadable(t.Context(), runs), origin.ErrDenied)
		require.NoError(t, old.first.CheckRevocation(), "its tokens still give access to its cache")
	})
}

func TestDeposedLeaderAppendsNothing(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		previous := c.recordKey()
		depose := func() { c.Elect(clustertest.NoLeader) }
		c.inject(only(s3test.OpRead, logDir, precededBy(depose)))
		elapse(leaseDuration)
		require.Equal(t, previous, c.recordKey())
	})
}

func TestOnlyACleanStopReleasesTheLease(t *testing.T) {
	type test struct {
		run          func(*cluster)
		wantReleased bool
	}
	clustertest.RunCases(t, map[string]test{
		"nothing written": {run: (*cluster).stop, wantReleased: true},
		"write uploaded": {wantReleased: true, run: func(c *cluster) {
			require.NoError(c.t, c.write(c.second))
			c.queues.dirty.Store(false)
			c.stop()
		}},
		"write queued": {run: func(c *cluster) {
			require.NoError(c.t, c.write(c.second))
			c.stop()
		}},
		"write refused because the leader has not heard of it": {wantReleased: true, run: func(c *cluster) {
			c.first.Unresponsive.Store(true)
			requireReason(c.t, reasonNotReady, c.write(c.second))
			c.first.Unresponsive.Store(false)
			c.stop()
		}},
		"queue unreadable": {run: func(c *cluster) {
			require.NoError(c.t, c.write(c.second))
			c.queues.dirty.Store(false)
			c.queues.unreadable.Store(true)
			c.stop()
		}},
		"queue readable again": {wantReleased: true, run: func(c *cluster) {
			require.NoError(c.t, c.write(c.second))
			c.queues.dirty.Store(false)
			c.queues.unreadable.Store(true)
			c.third.Leave(c.t.Context())
			c.queues.unreadable.Store(false)
			c.stop()
		}},
		"a quorum remains": {run: func(c *cluster) { c.third.Leave(c.t.Context()) }},
		"the quorum ends": {wantReleased: true, run: func(c *cluster) {
			c.second.Kill()
			c.third.Leave(c.t.Context())
		}},
		"bucket hung": {run: func(c *cluster) {
			c.inject(hung)
			c.stop()
		}},
		"started again": {run: func(c *cluster) {
			c.stop()
			c.start()
			elapse(2 * renewInterval)
		}},
	}, func(t *testing.T, test test) {
		c := startCluster(t)
		test.run(c)
		require.Equal(t, test.wantReleased, c.newestRecord().GetReleased())
	})
}
