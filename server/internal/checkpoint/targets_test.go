package checkpoint_test

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

// openCommand returns a client like that of a kvctl that is given the URLs of some targets.
func (w placedFixture) openCommand(i int, targets ...string) directoryClient {
	w.ClientConfig.Targets = targets
	defer func() { w.ClientConfig.Targets = nil }()
	return w.openDirectory(i, "", true)
}

func (c directoryClient) flushTarget(target string) error {
	return c.Client.FlushTarget(c.t.Context(), target, time.Minute, nil)
}

func TestCommandTiesNoJobsTogether(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		a := w.openDirectory(1, "run-a/", true)
		b := w.openDirectory(0, "run-b/", true)
		// The first key is a prefix of both jobs' keys, and the second joins two jobs.
		command := w.openCommand(0, "run", "run-b/copy")
		lost := w.openCommand(1, "lost")
		require.NoError(t, a.put("model", value))
		require.NoError(t, lost.put("lost", value))
		require.NoError(t, command.put("run", nil))
		_, err := command.Copy(w.Ctx, []byte("run-a/model"), []byte("run-b/copy"))
		require.NoError(t, err)
		require.NoError(t, b.put("model", value))
		w.loseHolders()
		w.awaitReason(health.ValueLost)
		require.NoError(t, command.flushTarget("run"))
		require.ErrorIs(t, lost.flushTarget("lost"), kvd.ErrValueLost)

		plan, err := w.Runs.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 2, plan.Changes)
		require.NoError(t, w.Runs.RollBack(w.Ctx, plan))
		require.ErrorIs(t, lost.flushTarget("lost"), kvd.ErrFenced)
		require.NoError(t, command.flushTarget("run"))
		require.NoError(t, w.openGateway().put("run-b/done", nil))
		require.NoError(t, b.flush())
		requireOrigin(w.WritableFixture,
			map[string][]byte{"run": nil, "run-b/copy": value, "run-b/model": value, "run-b/done": nil})

		require.ErrorIs(t, w.openDirectory(0, "run-a/model", false).flush(), kvd.ErrPossibleLoss)
		require.NoError(t, w.openDirectory(0, "run-a/mod", false).flush())
	})
}

func TestFlushOfAFileThatAwaitsDeletion(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		w.WriteFile("job/old", 1)
		job := dialWriter(w, "job/", true)
		blockUploads(w, job)
		_, err := job.Delete(w.Ctx, []byte("old"))
		require.NoError(t, err)

		file := w.Dial("s3://writable/job/old")
		require.ErrorIs(t, file.Flush(w.Ctx, nil, nil), kvd.ErrOriginConflict)
		require.NoError(t, job.Resolve(w.Ctx, []byte("taken"), core.Discard))
		require.NoError(t, file.Flush(w.Ctx, nil, nil))
		require.NoFileExists(t, filepath.Join(w.Dir, "job/old"))
	})
}

func TestFlushFailsIfItsChangeIsDiscarded(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		release := w.HoldUploads()
		w.Store("run/model", nil)
		flushed := make(chan error)
		go func() { flushed <- w.Runs.Flush(w.Ctx, nil, nil) }()
		time.Sleep(time.Second)
		require.NoError(t, w.Runs.Resolve(w.Ctx, []byte("run/model"), core.Discard))
		time.Sleep(time.Second)
		release() // includes a later flush, which succeeds
		require.ErrorIs(t, <-flushed, kvd.ErrOriginConflict)
	})
}
