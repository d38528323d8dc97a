package state

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func startWithoutState(t *testing.T) *cluster {
	c := newCluster(t, newVersionedBucket())
	c.settings.Name = ""
	c.bootstrap()
	c.populate()
	return c
}

func (c *cluster) restartWithState(url string) {
	c.kill()
	c.settings.Name = url
	c.start()
	elapse(renewInterval)
}

func TestClusterWithoutAStatePermitsEverything(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startWithoutState(t)
		c.Elect(clustertest.NoLeader)
		require.NoError(t, c.write(c.second))
		require.True(t, c.second.mayUpload())
		require.NoError(t, c.first.CheckChange())
		require.NoError(t, c.first.AwaitSaved(t.Context(), dataset))
		require.Nil(t, c.first.Status())
	})
}

func TestAddedStateCoversEarlierWrites(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startWithoutState(t)
		require.NoError(t, c.write(c.second))
		c.restartWithState(stateURL)
		next := c.replace()
		require.True(t, next.hasPossibleLoss())
		next.requireListing(firstIndex)
	})
}

func TestStateThatCannotBeAddedStopsNothing(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*cluster){
		"it belongs to another cluster": func(c *cluster) { c.startSuccessor().stop() },
		"clients can reach it": func(c *cluster) {
			c.CreateNamespace(&kvdv1.NamespaceInfo{Name: "everything", Origin: "s3://state/"})
		},
	}, func(t *testing.T, cause func(*cluster)) {
		c := startWithoutState(t)
		cause(c)
		before := c.bucket.contents()
		c.restartWithState(stateURL)
		require.True(t, c.first.Status().GetUnused())
		require.NotEmpty(t, c.first.Status().GetFault())
		require.True(t, c.second.mayUpload())
		require.Equal(t, before, c.bucket.contents())
	})
}

func TestServerWithAnotherStateFails(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		c.restartWithState(otherURL)
		require.ErrorIs(t, c.second.CheckSetting(), ErrInvalid)
		require.ErrorIs(t, c.second.Life.Err(), ErrInvalid)
	})
}

func TestOriginMustNotOverlapTheState(t *testing.T) {
	type test struct {
		origin     string
		wantReason kvdv1.ErrorDetail_Reason
	}
	const invalid = kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT
	clustertest.RunCases(t, map[string]test{
		"above":  {origin: "s3://state/", wantReason: invalid},
		"below":  {origin: stateURL + fileDir, wantReason: invalid},
		"beside": {origin: otherURL},
	}, func(t *testing.T, test test) {
		requireReason(t, test.wantReason, startCluster(t).first.CheckOrigin(&kvdv1.NamespaceInfo{Origin: test.origin}))
	})
}
