package server

import (
	"errors"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/testutil"
)

// remedyURL returns the URL for which an error advises kvctl resolve with a flag.
func remedyURL(t *testing.T, err error, flag string) string {
	t.Helper()
	command := regexp.MustCompile(`kvctl resolve '?([^\s']+)'? ` + flag)
	require.Error(t, err)
	require.Regexp(t, command, err.Error())
	return command.FindStringSubmatch(err.Error())[1]
}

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
	withURLs(t, func(t *testing.T, u urlFixture) {
		outer := directoryClient{u.team("out", "out", false), t}
		// The queues of several namespaces have different leaders.
		for _, dir := range []string{"a", "b"} {
			inner := directoryClient{u.team("out/"+dir, "out/"+dir, true), t}
			key := dir + "/latest"
			inner.causeConflict("latest", u.root+"/out/"+key)
			require.Equal(t, u.url("out")+key, remedyURL(t, outer.flush(), "--overwrite"))
			require.NoError(t, outer.Client.Resolve(u.ctx, []byte(key), core.Overwrite))
			require.NoError(t, outer.flush())
		}
	})
}

func TestNarrowerGrantIsToldWhatItCannotResolve(t *testing.T) {
	withURLs(t, func(t *testing.T, u urlFixture) {
		outer := directoryClient{u.team("out", "out", true), t}
		inner := u.team("out/a", "out/a", false)
		require.NoError(t, inner.AcknowledgeLoss(u.ctx))
		outer.causeConflict("a/latest", u.root+"/out/a/latest")
		require.ErrorIs(t, inner.Resolve(u.ctx, []byte("latest"), core.Discard), kvd.ErrDenied)
		require.ErrorIs(t, outer.flush(), kvd.ErrOriginConflict)
	})
}

func TestWiderGrantResolvesLosses(t *testing.T) {
	testutil.Slow(t)
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		useGrant := func(name, directory string) {
			grant := admin.Grant{Namespace: w.runs.Origin() + directory, Read: true, Write: true}
			token, _, err := w.admin.CreateToken(w.ctx, admin.TokenSpec{Name: name, Grants: []admin.Grant{grant}})
			require.NoError(t, err)
			w.cfg.Token = token
			w.cfg.TokenFile = ""
		}
		w.refusal.Store(nil)
		require.NoError(t, os.MkdirAll(w.dir+"/team/guest", 0o700))
		require.NoError(t, w.runs.Close()) // it is a writer of all directories
		useGrant("inner", "team/guest/")
		inner := w.openDirectory(1, "team/guest/job/", true)
		useGrant("outer", "team/")
		outer := w.openDirectory(0, "team/", false)
		require.NotEqual(t, inner.Namespace(), outer.Namespace())
		w.refusal.Store(&origin.ErrUnavailable)
		require.NoError(t, inner.put("final.pt", randomValue(smallPiece)))
		w.loseHolders()
		within(t, time.Minute, "the loss", func() bool { return errors.Is(outer.flush(), kvd.ErrValueLost) })

		script := w.dial(remedyURL(t, outer.flush(), "--rollback"))
		plan, err := script.PlanRollback(w.ctx)
		require.NoError(t, err)
		require.NoError(t, script.RollBack(w.ctx, plan))
		require.ErrorIs(t, inner.flush(), kvd.ErrFenced)
		script = w.dial(remedyURL(t, outer.flush(), "--acknowledge"))
		require.NoError(t, script.AcknowledgeLoss(w.ctx))
		require.NoError(t, outer.flush())
	})
}
