package checkpoint_test

import (
	"errors"
	"os"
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

// causeConflict blocks the upload of a key, whose object is the given file.
func (c directoryClient) causeConflict(key, file string) {
	version, err := c.Put(c.t.Context(), []byte(key), []byte("first"))
	require.NoError(c.t, err)
	require.NoError(c.t, c.flush())
	// A log is not uploaded at once, which lets the other program come first.
	_, err = c.Put(c.t.Context(), []byte(key), []byte("ours"), core.IfVersion(version), core.AsLog(true))
	require.NoError(c.t, err)
	require.NoError(c.t, os.WriteFile(file, []byte("of another program"), 0o600))
	require.ErrorIs(c.t, c.flush(), kvd.ErrOriginConflict)
}

func TestClientAboveABoundaryResolvesConflicts(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		outer := directoryClient{u.MustOpen("out"), t}
		// The queues of several namespaces have different leaders.
		for _, dir := range []string{"a", "b"} {
			inner := directoryClient{u.OpenAsTeam("out/"+dir, "out/"+dir, true), t}
			key := dir + "/latest"
			inner.causeConflict("latest", u.Root+"/out/"+key)
			require.Equal(t, u.URL("out")+key, servertest.RemedyURL(t, outer.flush(), "--overwrite"))
			require.NoError(t, outer.Client.Resolve(u.Ctx, []byte(key), core.Overwrite))
			require.NoError(t, outer.flush())
		}
	})
}

func TestBlockedUploadKeepsABoundaryOut(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		writer, err := u.Open("out/a", true)
		require.NoError(t, err)
		directoryClient{writer, t}.causeConflict("latest", u.Root+"/out/a/latest")
		require.NoError(t, writer.Close())
		require.ErrorContains(t, u.Define("a", "out/a", true), "cannot be uploaded")
		require.NoError(t, u.MustOpen("out/a").Resolve(u.Ctx, []byte("latest"), core.Discard))
		require.NoError(t, u.Define("a", "out/a", true))
	})
}

func TestClientAboveABoundaryResolvesLosses(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		require.NoError(t, os.MkdirAll(w.Dir+"/team/guest", 0o700))
		w.DropRuns()
		w.Grant("s3://writable/team/guest/")
		inner := w.openDirectory(1, "team/guest/job/", true)
		outer := w.openDirectory(0, "team/", false)
		require.NotEqual(t, inner.Namespace(), outer.Namespace())
		w.Refusal.Store(&origin.ErrUnavailable)
		require.NoError(t, inner.put("final.pt", servertest.RandomValue(smallPiece)))
		w.loseHolders()
		servertest.Within(t, time.Minute, "the loss", func() bool { return errors.Is(outer.flush(), kvd.ErrValueLost) })

		script := w.Dial(servertest.RemedyURL(t, outer.flush(), "--rollback"))
		plan, err := script.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.NoError(t, script.RollBack(w.Ctx, plan))
		require.ErrorIs(t, inner.flush(), kvd.ErrFenced)
		script = w.Dial(servertest.RemedyURL(t, outer.flush(), "--acknowledge"))
		require.NoError(t, script.AcknowledgeLoss(w.Ctx))
		require.NoError(t, outer.flush())
	})
}

func TestNewBoundaryHidesNoLoss(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		w.DropRuns()
		fenced := w.openDirectory(1, "a/", true)
		w.Refusal.Store(&origin.ErrUnavailable)
		require.NoError(t, fenced.put("model", servertest.RandomValue(smallPiece)))
		w.loseHolders()
		_, err := w.Admin.UpdateNamespace(w.Ctx, fenced.Namespace(), admin.NamespaceUpdate{RollbackAfter: new(time.Second)})
		require.NoError(t, err)
		w.awaitReason(health.PossibleLoss)
		require.NoError(t, fenced.Close())
		_, err = w.Admin.GrantAccount(w.Ctx, "team/job", admin.Grant{Namespace: "s3://writable/a/", Read: true})
		require.ErrorContains(t, err, "may have been lost")
		require.NoError(t, w.openDirectory(0, "a/", false).Client.AcknowledgeLoss(w.Ctx))

		token, _ := w.Grant(w.Runs.Origin() + "a/")
		w.ClientConfig.TokenFile = servertest.SecretFile(t, token)
		w.ClientConfig.Timeline = fenced.Client.Timeline()
		fenced = w.openDirectory(0, "a/", true)
		require.ErrorIs(t, fenced.put("done", nil), kvd.ErrFenced)
		require.ErrorIs(t, fenced.flush(), kvd.ErrFenced)
		w.ClientConfig.Timeline = ""
		require.NoError(t, w.openDirectory(0, "a/", true).put("done", nil))
	})
}
