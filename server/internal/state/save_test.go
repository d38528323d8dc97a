package state

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestChangesAreSavedUnasked(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		unchanged := c.snapshotKey()
		elapse(collectionPeriod)
		require.Equal(t, unchanged, c.snapshotKey())

		c.createToken("job")
		last := secondIndex + parallelUploads // one more than can be written at once
		for id := secondIndex; id <= last; id++ {
			c.addListing(dataset, id)
		}
		c.inject(only(s3test.OpPut, fileDir, responseDelayed(sampleInterval)))
		elapse(2 * renewInterval)

		next := c.replace()
		require.Equal(t, []string{"job"}, next.tokens())
		for id := firstIndex; id <= last; id++ {
			next.requireListing(id)
		}
	})
}

func TestFailedSaveIsReportedAndRetried(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"unavailable":    unavailable,
		"hung":           hung,
		"files denied":   only(s3test.OpPut, fileDir, denied),
		"records denied": only(s3test.OpPut, logDir, denied),
		"responses lost": only(s3test.OpPut, logDir, responseLost),
	}, func(t *testing.T, f fault) {
		c := startCluster(t)
		c.inject(f)
		c.createToken("job")
		c.addListing(dataset, secondIndex)
		ctx, cancel := context.WithTimeout(t.Context(), renewInterval)
		defer cancel()
		requireReason(t, reasonNotSaved, c.second.AwaitSaved(ctx, dataset))
		require.NoError(t, ctx.Err(), "the client gets the reason before its deadline")
		c.await("the report", func() bool { return c.first.Status().GetSaveFault() != "" })

		c.inject(healthy)
		c.await("the end of the report", func() bool { return c.first.Status().GetSaveFault() == "" })
		next := c.replace()
		require.Equal(t, []string{"job"}, next.tokens())
		next.requireListing(secondIndex)
	})
}

func TestUnsavedIndexIsReportedWhileItIsRetried(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.inject(only(s3test.OpPut, fileDir, denied))
		c.addListing(dataset, secondIndex)
		elapse(2 * renewInterval) // one save starts to write the index, and the next sees the result
		throughout(leaseDuration, func() { require.NotEmpty(t, c.first.Status().GetSaveFault()) })
	})
}

func TestChangeThatUndoesAnUncertainSaveIsSaved(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.createToken("job")
		c.inject(only(s3test.OpPut, logDir, once(responseLost)))
		requireReason(t, reasonNotSaved, c.first.AwaitSaved(t.Context(), dataset))
		require.NotEmpty(t, c.savedSnapshot().GetCluster().GetTokens())

		c.revokeToken("job")
		elapse(renewInterval)
		require.Empty(t, c.savedSnapshot().GetCluster().GetTokens())
	})
}

func TestSaveWithoutChangesNoticesASuccessor(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		takeover := c.newestRecord()
		takeover.Number++
		takeover.ClusterId = "successor"
		require.NoError(t, c.bucket.open(t).append(t.Context(), takeover))
		requireReason(t, reasonNotSaved, c.first.AwaitSaved(t.Context(), dataset))
	})
}

func TestUnreadableCatalogKeepsItsSavedVersion(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"no quorum":  func(c *cluster) { c.Shard.SetError(clustertest.ErrNoQuorum) },
		"index lost": func(c *cluster) { c.addRevision(dataset, secondIndex) },
	}, func(t *testing.T, damage func(*cluster)) {
		c := startCluster(t)
		damage(c)
		c.createToken("job")
		const noCatalog = 0
		require.NoError(t, c.first.AwaitSaved(t.Context(), noCatalog))
		requireReason(t, reasonNotSaved, c.first.AwaitSaved(t.Context(), dataset))
		elapse(2 * collectionPeriod)

		next := c.replace()
		require.Equal(t, []string{"job"}, next.tokens())
		next.requireListing(firstIndex)
	})
}

func TestLostFilesAreWrittenAgain(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"all deleted":     func(c *cluster) { c.bucket.deleteAll(fileDir) },
		"index truncated": func(c *cluster) { c.bucket.Put(c.indexKey(), nil) },
		"snapshot damaged before an election": func(c *cluster) {
			c.bucket.flipLastBit(c.snapshotKey())
			c.Elect(c.second.ID)
		},
	}, func(t *testing.T, damage func(*cluster)) {
		c := startCluster(t)
		damage(c)
		elapse(collectionPeriod)
		c.replace().requireListing(firstIndex)
	})
}

func TestSaveIsRepeatedAfterTheBucketWasRolledBack(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		backup := c.bucket.contents()
		c.createToken("job")
		c.save()
		c.bucket.deleteAll("")
		for key, data := range backup {
			c.bucket.Put(key, data)
		}
		elapse(2 * renewInterval)
		require.Equal(t, []string{"job"}, c.replace().tokens())
	})
}

func TestGarbageIsCollected(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"at once":                    healthy,
		"after deletes were denied":  only(s3test.OpDelete, "", denied),
		"after listings were denied": only(s3test.OpList, fileDir, denied),
	}, func(t *testing.T, f fault) {
		c := startCluster(t)
		elapse(2 * collectionPeriod) // regular listings now start after the index
		c.inject(f)
		c.ChangeNamespace(&kvdv1.NamespaceOp{Drop: dataset})
		elapse(3 * collectionPeriod)
		c.inject(healthy)
		elapse(collectionPeriod)

		require.Equal(t, []string{c.snapshotKey()}, c.bucket.Keys(fileDir))
		const renewalsSince = int(collectionPeriod / renewInterval)
		require.LessOrEqual(t, len(c.bucket.Keys(logDir)), keptRecords+1+renewalsSince)
	})
}

func TestCollectionSparesAnIndexThatIsBeingWritten(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		elapse(leaseDuration)
		untilAfterCollection := collectionPeriod - leaseDuration + renewInterval
		c.inject(only(s3test.OpPut, fileDir, once(responseDelayed(untilAfterCollection))))
		c.addListing(dataset, secondIndex)
		c.save()
		c.replace().requireListing(secondIndex)
	})
}
