package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestNamespaceStaysDirtyUntilUploadedAndIdle(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		requireDirty := func() { require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty()) }
		require.NoError(t, c.write(c.second))
		c.first.ReportClean(t.Context(), runs) // the leader does not take a node's word for it
		throughout(2*leaseDuration, requireDirty)

		require.True(t, c.second.mayUpload())
		c.queues.dirty.Store(false)
		throughout(leaseDuration, requireDirty)
		elapse(renewInterval)
		require.Empty(t, c.newestRecord().GetDirty())
	})
}

func TestFlushEndsAllPermits(t *testing.T) {
	type test struct {
		beforeFlush func(*cluster)
		wantWait    bool
	}
	clustertest.RunCases(t, map[string]test{
		"the node gives it back":    {beforeFlush: func(*cluster) {}},
		"the node does not answer":  {beforeFlush: func(c *cluster) { c.second.Unresponsive.Store(true) }, wantWait: true},
		"the node cannot be dialed": {beforeFlush: func(c *cluster) { c.second.Kill() }, wantWait: true},
		"an earlier leader granted it": {wantWait: true, beforeFlush: func(c *cluster) {
			c.Elect(c.third.ID)
			elapse(leaderPollInterval)
		}},
	}, func(t *testing.T, test test) {
		c := startCluster(t)
		elapse(renewInterval) // no earlier leader's permit can be valid
		require.NoError(t, c.write(c.first))
		require.NoError(t, c.write(c.second))
		test.beforeFlush(c)

		start := time.Now()
		c.flush()
		require.Equal(t, test.wantWait, time.Since(start) > 0)
		require.Empty(t, c.newestRecord().GetDirty())
		require.False(t, c.first.hasPermit())
		require.False(t, c.second.hasPermit())
	})
}

func TestWriteAfterTheQueueWasFoundEmptyStaysListed(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"flush": (*cluster).flush,
		"idle":  func(*cluster) { elapse(2 * leaseDuration) },
	}, func(t *testing.T, clean func(*cluster)) {
		c := startCluster(t)
		require.NoError(t, c.write(c.second))
		c.queues.dirty.Store(false)
		c.queues.afterCheck.Store(new(func() { assert.NoError(t, c.write(c.third)) }))
		clean(c)
		require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty())
	})
}

func TestWriteAfterAnUncertainRemovalIsListedAgain(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		require.NoError(t, c.write(c.second))
		c.inject(only(s3test.OpPut, logDir, once(responseLost)))
		c.flush()
		require.Empty(t, c.newestRecord().GetDirty())

		require.NoError(t, c.write(c.second))
		require.Equal(t, []uint32{runs}, c.newestRecord().GetDirty())
	})
}

func TestHungBucketDelaysAFlushOnlyBriefly(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		require.NoError(t, c.write(c.second))
		c.inject(hung)
		start := time.Now()
		c.flush()
		require.Equal(t, cleanTimeout, time.Since(start))

		elapse(leaseDuration)
		start = time.Now()
		c.flush()
		require.Zero(t, time.Since(start), "the leader knows that the bucket fails")
	})
}
