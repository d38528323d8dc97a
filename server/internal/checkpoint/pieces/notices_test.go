package pieces

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// forgetRevocations puts the leader into the state in which a new term begins.
func (f *fixture) forgetRevocations() { clear(f.directory.leading) }

func TestHolderThatWasDownLosesItsNotice(t *testing.T) {
	whileDown := map[string]func(*fixture){
		"same leader": func(*fixture) {},
		"new leader":  (*fixture).forgetRevocations,
	}
	clustertest.RunCases(t, whileDown, func(t *testing.T, event func(*fixture)) {
		f := newFixture(t)
		first, second := f.mustOpen()
		_, err := f.seal()
		require.NoError(t, err)
		f.forgetRevocations()
		first.hasNotice = true
		second.hasNotice = true

		second.hang()
		needed := []*kvdv1.Piece{f.record()}
		require.Error(t, f.directory.CheckCopies(f.replica.Number, needed))
		f.poll(f.ctx)
		require.Error(t, f.directory.CheckCopies(f.replica.Number, needed))
		f.commit() // as a copy of an uploaded value does, which waits for no holder
		require.False(t, first.hasNotice)
		require.True(t, second.hasNotice)

		event(f)
		f.poll(f.ctx)
		second.Unresponsive.Store(false)
		f.poll(f.ctx)
		require.False(t, second.hasNotice)
	})
}

// A holder that no leader reaches again shuts down with its notice, and reports that nothing depends on it.
func TestWriteNeverDependsOnAHolderThatMayHaveANotice(t *testing.T) {
	faults := map[string]func(*fakeHolder){"hung": (*fakeHolder).hang, "cut off": (*fakeHolder).Kill}
	clustertest.RunCases(t, faults, func(t *testing.T, fault func(*fakeHolder)) {
		f := newFixture(t)
		first, second := f.mustOpen()
		_, err := f.seal()
		require.NoError(t, err)
		f.forgetRevocations()
		first.hasNotice = true
		second.hasNotice = true
		fault(second)

		began := time.Now()
		for f.directory.CheckCopies(f.replica.Number, []*kvdv1.Piece{f.record()}) != nil {
			require.NoError(t, f.Repair(f.ctx))
			time.Sleep(pollInterval)
			require.Less(t, time.Since(began), peerhealth.DeadAfter/2, "the write waits until the holder counts as dead")
		}
		for _, node := range SyncedHolders(f.record()) {
			require.False(t, f.nodes[node-1].hasNotice, "node %d", node)
		}
		f.requireCopies(requiredCopies)
	})
}

// A server that outlasts the quorum goes on polling, and must not revoke a notice that is correct.
func TestPollKeepsNoticesWhileNoPieceIsDirty(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		holder, _ := f.mustOpen()
		holder.hasNotice = true
		f.poll(f.ctx)
		require.True(t, holder.hasNotice)
	})
}

func TestWriteWaitsForAStoppingHolder(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		first, second := f.mustOpen()
		_, err := f.seal()
		require.NoError(t, err)
		f.forgetRevocations()
		l, err := f.directory.leaderOf(f.replica.Number)
		require.NoError(t, err)
		l.notices.recordAnswer(first.ID, l.revocation())
		f.directory.AnnounceShutdown(second.ID, true)
		require.Error(t, f.directory.CheckCopies(f.replica.Number, []*kvdv1.Piece{f.record()}))
	})
}
