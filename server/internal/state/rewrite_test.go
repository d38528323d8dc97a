package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The deleted records may have been those of a successor, whose permits must end first.
func TestUploadsWaitAfterTheLogIsWrittenAgain(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t).replace()
		deleted := c.newestRecord()
		c.bucket.deleteAll("")
		c.await("a new log", func() bool { return c.newestRecord() != nil })
		rewritten := c.newestRecord()
		require.Greater(t, rewritten.GetNumber(), deleted.GetNumber())
		require.Equal(t, deleted.GetGeneration(), rewritten.GetGeneration())
		require.Equal(t, deleted.GetMinGeneration(), rewritten.GetMinGeneration())
		require.Equal(t, []uint32{runs}, rewritten.GetDirty())

		start := time.Now()
		requireReason(t, reasonNotReady, c.write(c.second))
		c.await("a permit", c.second.mayUpload)
		require.GreaterOrEqual(t, time.Since(start), leaseDuration)
		c.replace().requireListing(firstIndex)
	})
}

func TestOnlyOneOfTwoClustersContinuesADeletedState(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		old := startCluster(t)
		next := old.replace()
		require.NoError(t, next.write(next.second))
		old.bucket.deleteAll("")
		old.start()
		throughout(2*leaseDuration, func() { require.False(t, old.second.mayUpload() && next.second.mayUpload()) })
		require.NotEqual(t, old.second.mayUpload(), next.second.mayUpload())
	})
}

func TestLogIsNotWrittenAgainInDoubt(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"most voters cannot confirm": func(c *cluster) {
			c.second.Unresponsive.Store(true)
			c.third.client.inject(denied)
		},
		"the bucket is missing": func(c *cluster) { c.inject(only(s3test.OpList, "", noSuchBucket)) },
		"an unrelated cluster has the prefix": func(c *cluster) {
			require.NoError(c.t, newCluster(c.t, c.bucket).inherit())
		},
	}, func(t *testing.T, cause func(*cluster)) {
		c := startCluster(t)
		c.bucket.deleteAll("")
		cause(c)
		before := c.bucket.contents()
		elapse(2 * leaseDuration)
		require.Equal(t, before, c.bucket.contents())
		require.NotEmpty(t, c.first.Status().GetFault())
		require.False(t, c.first.mayUpload())
	})
}

func TestLeadershipMovesToAServerThatCanUseTheState(t *testing.T) {
	clustertest.RunCases(t, map[string]fault{
		"hung":      hung,
		"denied":    denied,
		"read-only": only(s3test.OpPut, "", denied),
	}, func(t *testing.T, f fault) {
		c := startCluster(t)
		c.first.client.inject(f)
		c.second.client.inject(f)
		c.await("a permit", c.first.mayUpload)
		require.Equal(t, c.third.ID, c.Leader())
	})
}

func TestServersThatSeeAnEmptyPrefixStartNoSecondState(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		elsewhere := newVersionedBucket()
		c.first.client.bucket.Store(elsewhere)
		c.second.client.bucket.Store(elsewhere)
		c.createToken("job")
		c.await("a permit", c.first.mayUpload)
		require.Equal(t, c.third.ID, c.Leader())
		require.Empty(t, elsewhere.contents())
	})
}
