package writeback

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// oldCheckpoint is what the origin has after loseCheckpoint.
func oldCheckpoint() map[string]string {
	return map[string]string{"old/data": "old", "latest": "old", "new/config": "small"}
}

// loseCheckpoint saves a second checkpoint and deletes the first while the origin is down. The origin
// returns after the holders of the second's first file have stopped.
func (w *world) loseCheckpoint() {
	w.elect()
	w.putLarge("old/data", "old", "")
	w.put("latest", "old")
	w.settle()
	w.setFault(func(string, string) error { return origin.ErrUnavailable })
	w.put("new/config", "small")
	arrival := &kvdv1.Arrival{Term: w.term, Commit: w.shard.AppliedIndex()}
	concurrent := func(op *kvdv1.PutOp) { op.Arrival = arrival }
	w.putLarge("new/0", "rank 0", "", concurrent)
	w.putLarge("new/1", "rank 1", "", concurrent)
	w.put("latest", "new")
	w.delete("old/data")
	w.setDown("rank 0", true)
	pass(peerhealth.DeadAfter / 2)
	require.Zero(w.t, w.backlog().LostChanges, "the holders may be restarting")
	require.EqualValues(w.t, 1, w.backlog().Pieces.LackingCopies)
	w.setFault(nil)
	w.settle()

	require.Equal(w.t, oldCheckpoint(), w.contents())
	b := w.backlog()
	require.EqualValues(w.t, 1, b.LostChanges)
	require.Equal(w.t, kvdv1.ErrorDetail_REASON_VALUE_LOST, b.Error.Detail.Reason)
	require.Equal(w.t, "new/0", string(b.BlockedKey))
}

func (w *world) planRollback() *kvdv1.RollbackRequest {
	plan, err := w.uploader.rollBack(w.t.Context(), &kvdv1.RollbackRequest{})
	require.NoError(w.t, err)
	require.False(w.t, plan.Done)
	return &kvdv1.RollbackRequest{From: plan.From, Through: plan.Through}
}

func (w *world) rollBack(req *kvdv1.RollbackRequest) *kvdv1.RollbackPlan {
	plan, err := w.uploader.rollBack(w.t.Context(), req)
	require.NoError(w.t, err)
	return plan
}

// originVersion returns the version of the origin's object that a key stands for, or "" if there is none.
func (w *world) originVersion(name string) string {
	v, stored, err := w.shard.Store.Get(1, written(name))
	require.NoError(w.t, err)
	require.True(w.t, !stored || fsm.IsPlaceholder(v), "%s has a value of its own", name)
	state, err := w.uploader.queue.OriginState(written(name))
	require.NoError(w.t, err)
	return string(state.GetVersion())
}

func TestReturningHolderEndsALoss(t *testing.T) {
	inWorld(t, func(w *world) {
		w.loseCheckpoint()
		outdated := w.planRollback()
		w.elect()
		w.settle()
		require.Equal(w.t, oldCheckpoint(), w.contents())

		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		w.setDown("rank 0", false)
		pass(5 * time.Second)
		require.False(w.t, w.rollBack(outdated).Done)
		w.setFault(nil)
		w.settle()
		want := map[string]string{"new/config": "small", "new/0": "rank 0", "new/1": "rank 1", "latest": "new"}
		require.Equal(w.t, want, w.contents())
	})
}

// Parts are sent before a change's turn, so its upload can outlive its holders.
func TestPartsInTheOriginEndALoss(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.setFault(func(_, key string) error {
			if key == "config" {
				return origin.ErrUnavailable
			}
			return nil
		})
		w.put("config", "small")
		w.putLarge("model", "weights", "")
		w.settle()
		w.setDown("weights", true)
		w.settle()
		require.EqualValues(w.t, 1, w.backlog().LostChanges)
		outdated := w.planRollback()

		w.setFault(nil)
		w.settle()
		require.False(w.t, w.rollBack(outdated).Done)
		require.Equal(w.t, map[string]string{"config": "small", "model": "weights"}, w.contents())
	})
}

// confirmedDuringScan reports a piece as unreachable the first time that it is asked, and then as safe.
type confirmedDuringScan struct {
	pieces.Committer
	asked int
}

func (c *confirmedDuringScan) Condition(*kvdv1.Piece) pieces.Condition {
	c.asked++
	if c.asked == 1 {
		return pieces.Unreachable
	}
	return pieces.Safe
}

// A scan can find a piece without copies just before they are confirmed and its value is committed.
func TestScanJudgesQueuedPiecesAgain(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		w.putLarge("log", "line", "")
		monitor := w.newMonitor(&confirmedDuringScan{})
		monitor.Scan()
		require.EqualValues(w.t, 1, monitor.Report().Dirty.LackingCopies)
		require.Empty(w.t, monitor.Report().Queued)
	})
}

func TestRollback(t *testing.T) {
	for _, originWorks := range []bool{true, false} {
		inWorld(t, func(w *world) {
			w.loseCheckpoint()
			outdated := w.planRollback()
			w.put("latest", "not shown")
			require.False(w.t, w.rollBack(outdated).Done)
			if !originWorks {
				w.setFault(func(string, string) error { return origin.ErrUnavailable })
			}
			plan := w.rollBack(w.planRollback())
			require.True(w.t, plan.Done)
			require.EqualValues(w.t, 5, plan.Changes)
			require.Nil(w.t, w.backlog().Error)
			require.Zero(w.t, w.backlog().Changes)

			w.setFault(nil)
			w.setDown("rank 0", false)
			w.settle()
			require.Equal(w.t, oldCheckpoint(), w.contents())
			for _, name := range []string{"old/data", "latest", "new/0", "new/1"} {
				require.Equal(w.t, w.contents()[name], w.originVersion(name), name)
			}
			require.Equal(w.t, originWorks, len(w.uploads) == 0)

			// These changes were on their way when the rollback was committed.
			late := []*kvdv1.Command{
				{Op: &kvdv1.Command_Put{Put: &kvdv1.PutOp{NamespaceId: 1, Key: written("new/done")}}},
				{Op: &kvdv1.Command_Delete{Delete: &kvdv1.DeleteOp{NamespaceId: 1, Key: written("old/data")}}},
			}
			for _, cmd := range late {
				require.Equal(w.t, kvdv1.WriteOutcome_WRITE_OUTCOME_ROLLED_BACK, w.apply(cmd).Outcome)
			}
			require.Zero(w.t, w.backlog().Changes)

			w.put("latest", "newer", func(op *kvdv1.PutOp) { op.LastRollback = 1 })
			w.settle()
			require.Equal(w.t, "newer", w.contents()["latest"])
		})
	}
}

func TestRollbackKeepsEarlierChanges(t *testing.T) {
	inWorld(t, func(w *world) {
		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		w.put("latest", "old")
		w.putLarge("data", "lost", "")
		w.put("latest", "new")
		w.setDown("lost", true)
		w.elect()
		w.settle()
		req := w.planRollback()
		require.False(w.t, w.rollBack(req).Done)
		w.setFault(nil)
		w.settle()
		require.True(w.t, w.rollBack(req).Done)
		require.Equal(w.t, "old", w.originVersion("latest"))
	})
}

func TestCleanValueWithoutCopiesIsReadFromTheOrigin(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.putLarge("kept", "kept", "")
		w.putLarge("lost", "lost", "")
		w.putLarge("wanted", "wanted", "")
		w.settle()
		w.setDown("lost", true)
		pass(peerhealth.DeadAfter / 2)
		require.EqualValues(w.t, 3*largeSize, w.shard.Usage(1).CleanBytes, "the holders may be restarting")
		pass(peerhealth.DeadAfter)
		require.Equal(w.t, "lost", w.originVersion("lost"))

		w.setDown("wanted", true)
		require.NoError(w.t, w.uploader.monitor.EvictForReader(w.t.Context()))
		require.Equal(w.t, "wanted", w.originVersion("wanted"))
		require.EqualValues(w.t, largeSize, w.shard.Usage(1).CleanBytes)
		require.Zero(w.t, w.backlog().Pieces.LackingCopies)
	})
}

func TestRollbackScope(t *testing.T) {
	inWorld(t, func(w *world) {
		under := func(directory string) edit { return func(op *kvdv1.PutOp) { op.Directory = []byte(directory) } }
		reopened := func(op *kvdv1.PutOp) { op.LastRollback = 1 }
		isFenced := func(directory string) bool {
			op := &kvdv1.PutOp{NamespaceId: 1, Key: written(directory + "probe"), Directory: []byte(directory)}
			return w.apply(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: op}}).Outcome != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED
		}
		unresolved := func() (keys []string) {
			losses, err := w.uploader.queue.Losses()
			require.NoError(w.t, err)
			for _, loss := range losses.UnresolvedUnder(nil) {
				keys = append(keys, string(loss.Key))
			}
			return keys
		}
		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		w.putLarge("team/a/data", "lost", "", under("team/a/"))
		w.put("team/b/early", "kept", under("team/b/"))
		w.put("team/index", "ties a to c", under("team/"))
		w.put("team/c/late", "discarded", under("team/c/"))
		w.put("other/data", "kept", under("other/"))
		w.setDown("lost", true)
		w.elect()
		w.settle()
		require.Zero(w.t, w.rollBack(&kvdv1.RollbackRequest{Prefix: []byte("other/")}).Changes)
		require.True(w.t, w.rollBack(w.planRollback()).Done)
		w.setFault(nil)
		w.settle()
		require.Equal(w.t, map[string]string{"team/b/early": "kept", "other/data": "kept"}, w.contents())
		require.ElementsMatch(w.t, []string{"team/a/data", "team/index", "team/c/late"}, unresolved())

		w.put("team/a/data", "replaced", under("team/a/"), reopened)
		w.put("team/index", "appended", under("team/"), reopened, w.appending)
		w.settle()
		require.ElementsMatch(w.t, []string{"team/index", "team/c/late"}, unresolved())
		for _, directory := range []string{"", "team/", "team/a/", "team/c/"} {
			require.True(w.t, isFenced(directory), directory)
		}
		for _, directory := range []string{"team/b/", "other/"} {
			require.False(w.t, isFenced(directory), directory)
		}
	})
}

// A writer of the whole namespace makes the second "latest" of each job wait for the other's loss.
func TestUnattendedRollbackOfTiedDirectories(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		for _, dir := range []string{"a/", "b/"} {
			w.putLarge(dir+"data", "data of "+dir, "", declaring(dir))
			w.put(dir+"latest", "first", declaring(dir))
			w.setDown("data of "+dir, true)
		}
		w.put("summary", "of both")
		w.put("a/latest", "second", declaring("a/"))
		w.put("b/latest", "second", declaring("b/"))
		pass(peerhealth.DeadAfter / 2)
		w.setFault(nil)
		w.settle()
		require.EqualValues(w.t, 7, w.backlog().Changes)

		ctx, cancel := context.WithTimeout(w.t.Context(), time.Minute)
		defer cancel()
		w.uploader.watchLosses(ctx, func() time.Duration { return time.Second })
		require.Zero(w.t, w.backlog().Changes)
		require.Empty(w.t, w.contents())
	})
}

func TestLossDoesNotHideAnEarlierConflict(t *testing.T) {
	inWorld(t, func(w *world) {
		w.elect()
		w.put("latest", "first")
		w.settle()
		w.outside("latest", "theirs")
		w.setFault(func(string, string) error { return origin.ErrUnavailable })
		w.put("latest", "second", w.ifCurrent)
		w.putLarge("data", "weights", "")
		w.put("latest", "third")
		w.setDown("weights", true)
		pass(peerhealth.DeadAfter / 2)
		w.setFault(nil)
		w.settle()

		conflict := w.backlog().Error
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT, conflict.Detail.Reason)
		_, err := w.uploader.rollBack(w.t.Context(), w.planRollback())
		require.ErrorContains(w.t, err, conflict.Message)

		require.NoError(w.t, w.overwrite("latest"))
		w.settle()
		require.Equal(w.t, kvdv1.ErrorDetail_REASON_VALUE_LOST, w.backlog().Error.Detail.Reason)
		require.True(w.t, w.rollBack(w.planRollback()).Done)
		require.Equal(w.t, map[string]string{"latest": "second"}, w.contents())
	})
}
