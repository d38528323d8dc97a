package access_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
)

func readWrite(scopes ...string) (grants []admin.Grant) {
	for _, scope := range scopes {
		grants = append(grants, admin.Grant{Namespace: scope, Read: true, Write: true})
	}
	return grants
}

func createNamespace(w *servertest.WritableFixture, name string) {
	_, err := w.Admin.CreateNamespace(w.Ctx, admin.NamespaceSpec{Name: name})
	require.NoError(w.T, err)
}

func createToken(w *servertest.WritableFixture, name string, scopes ...string) (string, admin.Token) {
	spec := admin.TokenSpec{Name: name, Grants: readWrite(scopes...), TTL: time.Hour}
	text, token, err := w.Admin.CreateToken(w.Ctx, spec)
	require.NoError(w.T, err)
	return text, token
}

func TestRemoveGrants(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		const url = "s3://writable/"
		createNamespace(w, "scratch")
		text, both := createToken(w, "both", "scratch", "runs", url)
		createToken(w, "only", "scratch")
		_, all := createToken(w, "all", "*")
		account, err := w.Admin.GrantAccount(w.Ctx, "team/job", readWrite("runs", "scratch")...)
		require.NoError(t, err)

		time.Sleep(time.Second) // so that a new time of creation would show
		removed, err := w.Admin.RemoveGrants(w.Ctx, "scratch", false)
		require.NoError(t, err)
		var names []string
		for _, token := range removed {
			names = append(names, token.Name)
			require.Equal(t, readWrite("scratch"), token.Grants)
		}
		require.Equal(t, []string{"both", "only", "team/job"}, names)
		both.Grants = readWrite("runs", url)
		account.Grants = readWrite("runs")
		left, err := w.Admin.Tokens(w.Ctx)
		require.NoError(t, err)
		require.Equal(t, []admin.Token{all, both, account}, left)

		require.NoError(t, w.Admin.DropNamespace(w.Ctx, "scratch"))
		createNamespace(w, "scratch")
		cfg := w.ClientConfig
		cfg.TokenFile = servertest.SecretFile(t, text)
		cfg.Namespace = "scratch"
		_, err = core.Dial(w.Ctx, cfg)
		require.ErrorIs(t, err, kvd.ErrDenied)

		// The URL selects the namespace, but only the grants on its name go.
		_, err = w.Admin.RemoveGrants(w.Ctx, url, false)
		require.NoError(t, err)
		both.Grants = readWrite(url)
		left, err = w.Admin.Tokens(w.Ctx)
		require.NoError(t, err)
		require.Equal(t, []admin.Token{all, both}, left)
	})
}

func TestRefusedDropKeepsGrants(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		_, token := createToken(w, "job", "default", "runs")
		defer w.HoldUploads()()
		_, err := w.Admin.RemoveGrants(w.Ctx, "runs", false)
		require.ErrorIs(t, err, kvd.ErrConflict)
		_, err = w.Admin.RemoveGrants(w.Ctx, "default", true)
		require.ErrorIs(t, err, kvd.ErrInvalid)
		left, err := w.Admin.Tokens(w.Ctx)
		require.NoError(t, err)
		require.Equal(t, []admin.Token{token}, left)

		removed, err := w.Admin.RemoveGrants(w.Ctx, "runs", true)
		require.NoError(t, err)
		require.Len(t, removed, 1)
	})
}

// Removing a grant ends all streams of its token, including those that a client keeps for its next read.
func TestReadsOutliveRemovalOfAnotherGrant(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		createNamespace(w, "scratch")
		text, _ := createToken(w, "job", "data", "scratch")
		w.ClientConfig.TokenFile = servertest.SecretFile(t, text)
		sdk := w.Dial("data")
		w.WriteSamples(8)
		samples := w.Pinned("")
		read := func() {
			for _, r := range sdk.GetMany(w.Ctx, samples, nil) {
				require.NoError(t, r.Err)
			}
		}
		read()
		_, err := w.Admin.RemoveGrants(w.Ctx, "scratch", false)
		require.NoError(t, err)
		read()
	})
}

func TestJobOutlivesRemovalOfAnotherGrant(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		const rounds = 4
		scopes := []string{"default"}
		for i := range rounds {
			scopes = append(scopes, fmt.Sprint("scratch", i))
			createNamespace(w, scopes[i+1])
		}
		text, _ := createToken(w, "job", scopes...)
		w.ClientConfig.TokenFile = servertest.SecretFile(t, text)
		sdk := w.Dial("default")
		held, err := sdk.Lock(w.Ctx, []byte("lock"))
		require.NoError(t, err)
		var waiter sync.WaitGroup
		waiter.Go(func() {
			_, err := sdk.Wait(w.Ctx, []byte("done"), 0)
			assert.NoError(t, err)
		})
		for _, name := range scopes[1:] {
			var job sync.WaitGroup
			job.Go(func() {
				for i := range 50 {
					key := fmt.Append(nil, name, i)
					_, err := sdk.Put(w.Ctx, key, key)
					assert.NoError(t, err)
					_, err = sdk.Get(w.Ctx, key)
					assert.NoError(t, err)
				}
			})
			_, err := w.Admin.RemoveGrants(w.Ctx, name, false)
			require.NoError(t, err)
			job.Wait()
			time.Sleep(3 * time.Second) // the sessions are open again
		}
		require.NoError(t, held.Unlock(w.Ctx))
		_, err = sdk.Put(w.Ctx, []byte("done"), nil)
		require.NoError(t, err)
		waiter.Wait()
	})
}

func TestRemovingGrantsNeverUndoesRevocation(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		createNamespace(w, "scratch")
		for range 30 {
			_, token := createToken(w, "job", "default", "scratch")
			var operators sync.WaitGroup
			operators.Go(func() { assert.NoError(t, w.Admin.RevokeToken(w.Ctx, token.ID)) })
			_, err := w.Admin.RemoveGrants(w.Ctx, "scratch", true)
			require.NoError(t, err)
			operators.Wait()
			left, err := w.Admin.Tokens(w.Ctx)
			require.NoError(t, err)
			require.Empty(t, left)
		}
	})
}
