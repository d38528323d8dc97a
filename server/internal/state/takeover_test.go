package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestTakeover(t *testing.T) {
	type test struct {
		end            func(*cluster)
		queuedWrite    bool
		wantWait       time.Duration
		wantDeleteWait time.Duration
		wantOldClients kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"stopped": {end: (*cluster).stop},
		"killed": {
			end:            (*cluster).kill,
			wantWait:       leaseDuration,
			wantDeleteWait: requestLifetime,
			wantOldClients: reasonFenced,
		},
		"stopped with a queued write": {
			end:            (*cluster).stop,
			queuedWrite:    true,
			wantWait:       leaseDuration,
			wantDeleteWait: requestLifetime,
			wantOldClients: reasonFenced,
		},
	}, func(t *testing.T, test test) {
		old := startCluster(t)
		if test.queuedWrite {
			require.NoError(t, old.write(old.second))
		}
		test.end(old)
		start := time.Now()
		next := old.replace()

		require.Equal(t, test.wantWait, time.Since(start).Truncate(time.Second))
		require.Equal(t, test.wantDeleteWait, next.deleteWait().Round(time.Second))
		require.Equal(t, test.queuedWrite, next.hasPossibleLoss())
		require.Equal(t, old.first.Generation()+1, next.first.Generation())
		requireReason(t, test.wantOldClients, next.first.CheckTimeline(old.first.InitialTimeline()))
		next.requireListing(firstIndex)
	})
}

// deleteWait waits for a permit, and returns how long it delays the deletes in runs.
func (c *cluster) deleteWait() (wait time.Duration) {
	c.await("a permit", func() bool {
		var err error
		wait, err = c.second.DeleteWait(c.t.Context(), runs)
		return err == nil
	})
	return wait
}

func TestDeletesWaitForLateRequests(t *testing.T) {
	// Each event follows a takeover, and returns the cluster that holds the lease then.
	clustertest.RunCases(t, map[string]func(*cluster) *cluster{
		"nothing happens": func(c *cluster) *cluster { return c },
		"election": func(c *cluster) *cluster {
			c.Elect(c.third.ID)
			return c
		},
		"clean stop and another takeover": func(c *cluster) *cluster {
			c.stop()
			return c.replace()
		},
		"state deleted": func(c *cluster) *cluster {
			c.bucket.deleteAll("")
			return c
		},
	}, func(t *testing.T, event func(*cluster) *cluster) {
		c := startCluster(t).replace()
		settled := time.Now().Add(requestLifetime)
		c = event(c)
		for time.Until(settled) > sampleInterval {
			require.Positive(t, c.deleteWait(), "%v early", time.Until(settled))
			elapse(sampleInterval)
		}
		c.await("the end of the wait", func() bool { return c.deleteWait() == 0 })
	})
}

func TestSuccessorWaitsForTheLeaseHoldersDuration(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		old.kill()
		next := newCluster(t, old.bucket)
		next.lease = leaseDuration / 4
		next.bootstrap()
		throughout(leaseDuration, func() { require.Equal(t, waiting, next.leaseStatus()) })
		next.awaitLease(held)
	})
}

func TestWaitingSuccessorFollowsTheStateAndChangesNothing(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		old.createToken("revoked")
		old.save()
		next := old.startSuccessor()
		require.Equal(t, []string{"revoked"}, next.tokens())

		requireReason(t, reasonAwaitingLease, next.write(next.second))
		requireReason(t, reasonAwaitingLease, next.first.CheckChange())
		requireReason(t, reasonAwaitingLease, next.first.CheckRevocation())
		requireReason(t, reasonAwaitingLease, next.first.CheckTimeline(old.first.InitialTimeline()))
		_, err := next.first.MinUploadGeneration()
		require.ErrorIs(t, err, origin.ErrUnavailable)

		old.revokeToken("revoked")
		old.ChangeNamespace(&kvdv1.NamespaceOp{Drop: runs})
		old.addListing(dataset, secondIndex)
		old.save()
		elapse(renewInterval)
		require.Empty(t, next.tokens())
		require.Nil(t, next.Meta.Namespaces.ByID(runs))
		next.requireListing(secondIndex)
	})
}

func TestOnlyOneOfTwoSuccessorsTakesOver(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		old.kill()
		loser := old.startSuccessor()
		loser.inject(only(s3test.OpPut, logDir, precededBy(func() { time.Sleep(renewInterval / 2) })))
		winner := old.replace()
		throughout(2*leaseDuration, func() { require.Equal(t, waiting, loser.leaseStatus()) })

		winner.kill()
		loser.awaitLease(held)
		require.Greater(t, loser.first.Generation(), winner.first.Generation())
	})
}

func TestTakeoverIsRetried(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"record lost":     only(s3test.OpPut, logDir, once(unavailable)),
		"response lost":   only(s3test.OpPut, logDir, once(responseLost)),
		"log denied":      only(s3test.OpRead, logDir, once(denied)),
		"snapshot denied": only(s3test.OpRead, fileDir, once(denied)),
		"index denied":    only(s3test.OpRead, fileDir, firstThen(healthy, once(denied))),
	}, func(t *testing.T, f fault) {
		old := startCluster(t)
		require.NoError(t, old.write(old.second))
		old.kill()
		next := newCluster(t, old.bucket)
		require.NoError(t, next.inherit())
		next.inject(f)
		next.start()
		next.awaitLease(held)
		require.Equal(t, old.first.Generation()+1, next.first.Generation())
		require.True(t, next.hasPossibleLoss())
		next.requireListing(firstIndex)
	})
}

func TestSuccessorSkipsTheIDsOfUnsavedNamespaces(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		unsaved := old.CreateNamespace(&kvdv1.NamespaceInfo{Name: "unsaved", Origin: "s3://data/unsaved/"})
		created := old.replace().CreateNamespace(&kvdv1.NamespaceInfo{Name: "new", Origin: "s3://data/new/"})
		require.Greater(t, created.GetId(), unsaved.GetId())
	})
}

func TestPossibleLossOutlivesTheSuccessor(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"in its snapshot":   healthy,
		"on the dirty list": only(s3test.OpPut, fileDir, denied),
	}, func(t *testing.T, f fault) {
		old := startCluster(t)
		require.NoError(t, old.write(old.second))
		old.kill()
		next := old.startSuccessor()
		next.inject(f)
		next.awaitLease(held)
		next.flush()
		elapse(2 * leaseDuration)
		require.True(t, next.replace().hasPossibleLoss())
	})
}

func TestRecoveredClusterUploadsItsQueuesUnlessAnotherCameBetween(t *testing.T) {
	clustertest.RunCases(t, map[string]bool{
		"direct successor":      false,
		"after another cluster": true,
	}, func(t *testing.T, wasReplaced bool) {
		c := startCluster(t)
		require.NoError(t, c.write(c.second))
		queuedIn := c.first.Generation()
		c.kill()
		if wasReplaced {
			between := c.replace()
			require.NoError(t, between.write(between.second))
			between.kill()
		}
		c.startRecovered()
		c.awaitLease(held)

		lowest, err := c.first.MinUploadGeneration()
		require.NoError(t, err)
		require.Equal(t, wasReplaced, queuedIn < lowest)
		require.Equal(t, wasReplaced, c.hasPossibleLoss())
	})
}

func TestRecoveredClusterKeepsTheLossOfALaterOne(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		first := startCluster(t)
		second := first.replace()
		require.NoError(t, second.write(second.second))
		third := second.replace()
		third.flush()
		elapse(3 * leaseDuration) // The loss moves from the dirty list to the snapshot.
		third.kill()

		first.startRecovered()
		first.awaitLease(held)
		require.True(t, first.hasPossibleLoss())
	})
}

func TestRecoveryBringsNothingRevokedOrDroppedBack(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		for _, name := range []string{"valid", "revoked-on-disk", "revoked-in-state"} {
			c.createToken(name)
		}
		c.save()
		c.revokeToken("revoked-on-disk")
		c.ChangeNamespace(&kvdv1.NamespaceOp{Drop: dataset})
		next := c.replace()
		next.revokeToken("revoked-in-state")
		next.stop()

		c.startRecovered()
		c.awaitLease(held)
		require.Equal(t, []string{"valid"}, c.tokens())
		require.Nil(t, c.Meta.Namespaces.ByID(dataset))
	})
}

func TestRecoveredClusterRefusesAnotherNamespaceOfTheSameName(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		next := c.replace()
		next.ChangeNamespace(&kvdv1.NamespaceOp{Drop: runs})
		next.CreateNamespace(&kvdv1.NamespaceInfo{Name: "runs", Origin: "s3://data/elsewhere/", Writable: true})
		next.stop()

		c.startRecovered()
		require.ErrorIs(t, c.first.AwaitRestored(t.Context()), ErrInvalid)
	})
}
