package checkpoint_test

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/testutil"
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

func TestWiderGrantResolvesConflicts(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		outer := directoryClient{u.OpenAsTeam("out", "out", false), t}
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

func TestNarrowerGrantIsToldWhatItCannotResolve(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		outer := directoryClient{u.OpenAsTeam("out", "out", true), t}
		inner := u.OpenAsTeam("out/a", "out/a", false)
		require.NoError(t, inner.AcknowledgeLoss(u.Ctx))
		outer.causeConflict("a/latest", u.Root+"/out/a/latest")
		require.ErrorIs(t, inner.Resolve(u.Ctx, []byte("latest"), core.Discard), kvd.ErrDenied)
		require.ErrorIs(t, outer.flush(), kvd.ErrOriginConflict)
	})
}

func TestWiderGrantResolvesLosses(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		useGrant := func(name, directory string) {
			grant := admin.Grant{Namespace: w.Runs.Origin() + directory, Read: true, Write: true}
			token, _, err := w.Admin.CreateToken(w.Ctx, admin.TokenSpec{Name: name, Grants: []admin.Grant{grant}})
			require.NoError(t, err)
			w.ClientConfig.Token = token
			w.ClientConfig.TokenFile = ""
		}
		w.Refusal.Store(nil)
		require.NoError(t, os.MkdirAll(w.Dir+"/team/guest", 0o700))
		require.NoError(t, w.Runs.Close()) // it is a writer of all directories
		useGrant("inner", "team/guest/")
		inner := w.openDirectory(1, "team/guest/job/", true)
		useGrant("outer", "team/")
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

func TestOtherGrantsDoNotLiftAFence(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		fenced := w.openDirectory(1, "a/", true)
		require.NoError(t, fenced.put("model", servertest.RandomValue(smallPiece)))
		w.loseHolders()
		_, err := w.Admin.UpdateNamespace(w.Ctx, "runs", admin.NamespaceUpdate{RollbackAfter: new(time.Second)})
		require.NoError(t, err)
		w.awaitReason(health.PossibleLoss)
		restarted := w.openDirectory(0, "a/", true)
		require.NoError(t, restarted.Client.AcknowledgeLoss(w.Ctx))
		for _, c := range []*core.Client{fenced.Client, restarted.Client, w.Runs} {
			require.NoError(t, c.Close())
		}
		time.Sleep(time.Second)

		token, _ := w.Grant(w.Runs.Origin() + "a/")
		w.ClientConfig.TokenFile = servertest.SecretFile(t, token)
		w.ClientConfig.Timeline = fenced.Client.Timeline()
		fenced = w.openDirectory(0, "a/", true)
		require.ErrorIs(t, fenced.put("done", nil), kvd.ErrFenced)
		require.ErrorIs(t, fenced.flush(), kvd.ErrFenced)
		w.ClientConfig.Timeline = restarted.Client.Timeline()
		require.NoError(t, w.openDirectory(0, "a/", true).put("done", nil))
	})
}
