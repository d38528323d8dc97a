package checkpoint_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A directoryClient is a client of one directory in the namespace "runs".
type directoryClient struct {
	*core.Client
	t testing.TB
}

// openDirectory returns a client on the host of the node at index i.
func (w placedFixture) openDirectory(i int, directory string, writable bool) directoryClient {
	defer func(cfg core.Config) { w.ClientConfig = cfg }(w.ClientConfig)
	w.ClientConfig.HostID = w.Configs[i].HostID
	w.ClientConfig.Endpoints = []string{w.Configs[0].ListenAddr}
	w.ClientConfig.Writable = writable
	return directoryClient{w.Dial(w.Runs.Origin() + directory), w.T}
}

// openGateway returns a client like that of a kvd-s3 that has just started.
func (w placedFixture) openGateway() directoryClient {
	timeline, err := w.Admin.GatewayTimeline(w.Ctx)
	require.NoError(w.T, err)
	defer func() { w.ClientConfig.Timeline = "" }()
	w.ClientConfig.Timeline = kvd.Timeline(timeline)
	return w.openDirectory(0, "", true)
}

func (c directoryClient) put(key string, value []byte) error {
	_, err := c.Put(c.t.Context(), []byte(key), value)
	return err
}

func (c directoryClient) append(key string, value []byte) error {
	_, err := c.Append(c.t.Context(), []byte(key), value)
	return err
}

func (c directoryClient) delete(key string) error {
	_, err := c.Delete(c.t.Context(), []byte(key))
	return err
}

func (c directoryClient) flush() error {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Minute)
	defer cancel()
	return c.Flush(ctx, nil, nil)
}

// loseHolders stops the nodes at the indexes 1 and 3, and then ends an outage of the origin.
func (w placedFixture) loseHolders() {
	w.StopNode(1)
	w.StopNode(3)
	time.Sleep(10 * time.Second) // as in loseCheckpoint
	w.Refusal.Store(nil)
}

func TestLossConcernsOnlyItsDirectory(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(smallPiece)
		a := w.openDirectory(0, "a/", true)
		b := w.openDirectory(1, "b/", true)
		gateway := w.openGateway()
		require.NoError(t, b.put("final.pt", value))
		require.NoError(t, b.put("done", nil))
		require.NoError(t, a.put("before", nil))
		w.loseHolders()
		w.awaitReason(health.ValueLost)
		require.ErrorIs(t, b.put("refused", nil), kvd.ErrValueLost)
		require.NoError(t, a.put("during", value))
		plan, err := a.Client.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.Zero(t, plan.Changes)
		dataset := w.openDirectory(0, "b/", false)
		_, err = dataset.Listing(w.Ctx, nil)
		require.ErrorIs(t, err, kvd.ErrValueLost)
		require.ErrorContains(t, err, `"b/final.pt"`)

		_, err = w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{RollbackAfter: new(time.Second)})
		require.NoError(t, err)
		w.awaitReason(health.PossibleLoss)
		_, err = dataset.Listing(w.Ctx, nil)
		require.NoError(t, err, "a loss that was rolled back does not stop a revision")
		require.NoError(t, a.put("after", nil))
		require.NoError(t, a.flush())
		require.NoError(t, w.openDirectory(0, "a/", false).flush())
		require.ErrorIs(t, b.flush(), kvd.ErrFenced)
		require.ErrorContains(t, b.flush(), `"b/final.pt"`)
		for _, directory := range []string{"", "b/"} {
			err := w.openDirectory(0, directory, false).flush()
			require.ErrorIs(t, err, kvd.ErrPossibleLoss)
			require.ErrorContains(t, err, `"b/final.pt"`)
		}
		for _, gateway := range []directoryClient{gateway, w.openGateway()} {
			require.ErrorIs(t, gateway.put("b/marker", nil), kvd.ErrPossibleLoss)
			require.NoError(t, gateway.put("c/marker", nil))
		}

		restarted := w.openDirectory(0, "b/", true)
		require.NoError(t, restarted.put("final.pt", value))
		require.NoError(t, restarted.flush())
		require.NoError(t, a.Client.AcknowledgeLoss(w.Ctx))
		script := w.openDirectory(0, "b/", false)
		require.ErrorContains(t, script.flush(), `changes of "b/done" in`)

		require.NoError(t, script.Client.AcknowledgeLoss(w.Ctx))
		require.NoError(t, gateway.put("b/marker", nil))
		require.NoError(t, script.flush())
		require.ErrorIs(t, b.put("done", nil), kvd.ErrFenced)
		require.NotContains(t, healthCodes(w.WritableFixture), health.PossibleLoss)
		requireOrigin(w.WritableFixture, map[string][]byte{
			"a/before":   nil,
			"a/during":   value,
			"a/after":    nil,
			"b/final.pt": value,
			"b/marker":   nil,
			"c/marker":   nil,
		})
	})
}

func TestFlushOfAReaderWaitsForWritersBelow(t *testing.T) {
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		reader := w.openDirectory(0, "", false)
		require.NoError(t, w.openDirectory(0, "run-1/", true).put("model", nil))
		ctx, cancel := context.WithTimeout(w.Ctx, 10*time.Second)
		defer cancel()
		require.NoError(t, reader.Flush(ctx, []byte("run-2/"), nil))
		require.ErrorIs(t, reader.Flush(ctx, []byte("run-1/"), nil), context.DeadlineExceeded)

		w.Refusal.Store(nil)
		require.NoError(t, reader.Flush(w.Ctx, []byte("run-1/"), nil))
		requireOrigin(w.WritableFixture, map[string][]byte{"run-1/model": nil})
	})
}

// An unmount relies on the first report.
func TestFlushReportsALossAtOnce(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		job := w.openDirectory(1, "a/", true)
		job.causeConflict("latest", filepath.Join(w.Dir, "a/latest"))
		w.Refusal.Store(&origin.ErrUnavailable)
		require.NoError(t, job.put("final.pt", servertest.RandomValue(smallPiece)))
		w.loseHolders()
		servertest.Within(t, 2*time.Minute, "a loss behind the conflict", func() bool {
			var reports []kvd.Backlog
			err := job.Flush(w.Ctx, nil, func(b kvd.Backlog) { reports = append(reports, b) })
			return errors.Is(err, kvd.ErrOriginConflict) && errors.Is(reports[0].Err, kvd.ErrValueLost)
		})
	})
}

// uploadLog uploads a log whose holders are the nodes at the indexes 1 and 3, and blocks further uploads.
func (w placedFixture) uploadLog() []byte {
	log := servertest.RandomValue(3 * smallPiece)
	w.Refusal.Store(nil)
	job := w.openDirectory(1, "a/", true)
	require.NoError(w.T, job.append("log", log))
	require.NoError(w.T, job.flush())
	w.Refusal.Store(&origin.ErrUnavailable)
	return log
}

func TestLogIsRebuiltFromTheOrigin(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		log := w.uploadLog()
		job := w.openDirectory(2, "a/", true)
		require.NoError(t, job.append("log", []byte("1")))
		require.NoError(t, job.put("checkpoint", nil)) // keeps the appends from being merged
		require.NoError(t, job.append("log", []byte("2")))
		w.loseHolders()
		require.NoError(t, job.append("log", []byte("3")))
		require.NoError(t, job.flush())
		requireOrigin(w.WritableFixture, map[string][]byte{"a/log": slices.Concat(log, []byte("123")), "a/checkpoint": nil})
	})
}

func TestOpenAppendOutlivesTheHoldersOfItsLog(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		log := w.uploadLog()
		job := w.openDirectory(2, "a/", true)
		writer, err := job.OpenAppend(w.Ctx, []byte("log"))
		require.NoError(t, err)
		w.loseHolders()
		_, err = writer.Write([]byte("end"))
		require.NoError(t, errors.Join(err, writer.Close()))
		require.NoError(t, job.flush())
		requireOrigin(w.WritableFixture, map[string][]byte{"a/log": slices.Concat(log, []byte("end"))})
	})
}

func TestLogIsNotRebuiltFromAnotherObject(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		other := make([]byte, len(w.uploadLog())+1)
		job := w.openDirectory(2, "a/", true)
		require.NoError(t, job.append("log", []byte("1")))
		require.NoError(t, os.WriteFile(filepath.Join(w.Dir, "a/log"), other, 0o600))
		w.loseHolders()
		servertest.Within(t, time.Minute, "the loss", func() bool { return errors.Is(job.flush(), kvd.ErrValueLost) })
		stored, err := os.ReadFile(filepath.Join(w.Dir, "a/log"))
		require.NoError(t, err)
		require.True(t, slices.Equal(other, stored))
	})
}

func TestOnlyDeletesWaitForALostLog(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		log := w.uploadLog()
		require.NoError(t, w.openDirectory(1, "a/", true).append("log", []byte("end")))
		w.loseHolders()
		w.awaitReason(health.ValueLost)
		job := w.openDirectory(2, "a/", true)
		require.NoError(t, job.put("checkpoint", nil))
		require.ErrorIs(t, job.delete("checkpoint"), kvd.ErrValueLost)

		plan, err := job.Client.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.EqualValues(t, 1, plan.Changes)
		require.NoError(t, job.Client.RollBack(w.Ctx, plan))
		job = w.openDirectory(2, "a/", true)
		require.NoError(t, job.append("log", []byte("more")))
		require.NoError(t, job.flush())
		requireOrigin(w.WritableFixture, map[string][]byte{"a/log": slices.Concat(log, []byte("more")), "a/checkpoint": nil})
		require.ErrorIs(t, w.openDirectory(0, "a/", false).flush(), kvd.ErrPossibleLoss)
	})
}
