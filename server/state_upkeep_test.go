package server

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/health"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/origin"
)

func TestFlushLeavesNoPossibleLoss(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(3)
		id := old.nodes[0].cluster.Namespaces.ByName("runs").GetId()
		runs := old.dial("runs")
		time.Sleep(testLease / 4) // earlier leaders could have granted permits
		require.NoError(t, old.save(runs, "step-1"))
		for _, n := range old.nodes {
			require.NoError(t, n.state.AwaitWritable(old.ctx, id))
		}
		began := time.Now()
		require.NoError(t, old.flush(runs, time.Minute))
		require.Less(t, time.Since(began), time.Second, "permits are recalled, in virtual time")
		setHook(old.states, failWith(origin.ErrUnavailable))
		for _, n := range old.nodes {
			require.Error(t, n.state.AwaitUploadable(old.ctx, id), "a node has kept its permit")
		}
		old.kill()

		next := s.start(1)
		next.awaitReasons()
		runs = next.dial("runs")
		require.NoError(t, next.flush(runs, time.Minute))

		// A write that follows a flush lists the namespace again, and a flush of other keys leaves it listed.
		setHook(next.files, failWith(origin.ErrUnavailable))
		require.NoError(t, next.save(runs, "step-2"))
		require.NoError(t, runs.Flush(next.ctx, []byte("other"), nil))
		next.kill()
		s.start(1).awaitReasons(health.PossibleLoss)
	})
}

func TestFlushSucceedsWithoutTheState(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		runs := c.dial("runs")
		time.Sleep(testLease / 4)
		require.NoError(t, c.save(runs, "step-1"))
		setHook(c.states, neverAnswer)
		require.NoError(t, c.flush(runs, time.Second))
		require.True(t, s.has("runs/step-1"))
		c.awaitReasons(health.StateFailing)
		began := time.Now()
		require.NoError(t, c.flush(runs, time.Minute))
		require.Less(t, time.Since(began), time.Second, "a known outage delays no flush, in virtual time")
	})
}
