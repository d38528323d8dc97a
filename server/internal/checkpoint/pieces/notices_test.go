package pieces

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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
		require.NoError(t, f.directory.CheckCopies(f.replica.Number, needed))
		f.commit()
		require.False(t, first.hasNotice)
		require.True(t, second.hasNotice)

		event(f)
		f.poll(f.ctx)
		second.Unresponsive.Store(false)
		f.poll(f.ctx)
		require.False(t, second.hasNotice)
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
