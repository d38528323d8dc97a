package access_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The connections between nodes are older than their certificates, and must not be refused for that.
func TestPeersOutlastTheirCertificates(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		old, next := testutil.NewCA(t, "old"), testutil.NewCA(t, "next")
		files := servertest.TLSFiles(t, old, t.TempDir(), "127.0.0.1")
		issue := func(ca *testutil.CA, lifetime time.Duration) {
			cert, key := ca.Issue("node", time.Now().Add(lifetime), "127.0.0.1")
			testutil.ReplaceFile(t, files.CertFile, cert)
			testutil.ReplaceFile(t, files.KeyFile, key)
		}
		issue(old, 20*time.Second)
		root := servertest.TokenOf(meta.RootTokenID, "root")
		c := servertest.Start(t, 3, 1, func(n *server.Config) {
			n.TLS = files
			n.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: servertest.SecretFile(t, root)}
		})
		requireForwarding := func(ca *testutil.CA) {
			for _, n := range c.Nodes {
				cluster := kvdv1.NewClusterClient(dialTLS(t, n.Address(), ca.Client(nil, time.Time{})))
				_, err := cluster.ListTokens(servertest.WithToken(servertest.Context(t), root), &kvdv1.ListTokensRequest{})
				require.NoError(t, err)
			}
		}
		requireForwarding(old)
		issue(old, time.Hour)
		time.Sleep(21 * time.Second)
		requireForwarding(old)

		testutil.ReplaceFile(t, files.PeerCAFile, slices.Concat(next.PEM, old.PEM))
		issue(next, 24*time.Hour)
		testutil.ReplaceFile(t, files.PeerCAFile, next.PEM)
		requireForwarding(next)
		require.Less(t, time.Until(c.Nodes[0].Credentials.TLS.Expiry()), time.Hour, "the CA expires first")
	})
}

func TestClientFollowsItsGrants(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		require.NoError(t, w.Admin.DropNamespace(w.Ctx, "runs"))
		const team = "s3://writable/team/"
		token, first := w.Grant(team)
		w.ClientConfig.TokenFile = servertest.SecretFile(t, token)
		w.ClientConfig.Writable = true
		c := w.Dial(team + "run/")
		c.AwaitCredentials()
		dropped := c.WatchDrop()
		replace := func(url string) (id string) {
			token, id := w.Grant(url)
			// The file's real time may not have advanced, so its size must differ.
			testutil.ReplaceFile(t, w.ClientConfig.TokenFile, append([]byte(token), slices.Repeat([]byte("\n"), len(url))...))
			time.Sleep(3 * time.Second)
			return id
		}
		revoke := func(id string) { require.NoError(t, w.Admin.RevokeToken(w.Ctx, id)) }
		read := func() error {
			ctx, cancel := context.WithTimeout(w.Ctx, 5*time.Second)
			defer cancel()
			_, err := c.Stat(ctx, []byte("absent"))
			return err
		}

		replace("s3://writable/elsewhere/")
		revoke(first)
		require.ErrorIs(t, read(), context.DeadlineExceeded)
		renewed := replace(team)
		require.ErrorIs(t, read(), kvd.ErrNotFound)
		require.NoError(t, dropped.Err())

		revoke(renewed)
		require.NoError(t, w.Admin.DropNamespace(w.Ctx, team))
		replace(team + "run/")
		require.ErrorIs(t, read(), context.DeadlineExceeded)
		require.Error(t, dropped.Err())
	})
}
