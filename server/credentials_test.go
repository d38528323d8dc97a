package server

import (
	"context"
	"crypto/rand"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/testutil"
)

// The connections between nodes are older than their certificates, and must not be refused for that.
func TestPeersOutlastTheirCertificates(t *testing.T) {
	virtual(t, func(t *testing.T) {
		old, next := testutil.NewCA(t, "old"), testutil.NewCA(t, "next")
		files := tlsFiles(t, old, t.TempDir(), "127.0.0.1")
		issue := func(ca *testutil.CA, lifetime time.Duration) {
			cert, key := ca.Issue("node", time.Now().Add(lifetime), "127.0.0.1")
			testutil.ReplaceFile(t, files.CertFile, cert)
			testutil.ReplaceFile(t, files.KeyFile, key)
		}
		issue(old, 20*time.Second)
		root := tokenOf(meta.RootTokenID, "root")
		c := startCluster(t, 3, 1, func(n *Config) {
			n.TLS = files
			n.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: secretFile(t, root)}
		})
		requireForwarding := func(ca *testutil.CA) {
			for _, n := range c.nodes {
				cluster := kvdv1.NewClusterClient(dialTLS(t, n.Address(), ca.Client(nil, time.Time{})))
				_, err := cluster.ListTokens(as(testContext(t), root), &kvdv1.ListTokensRequest{})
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
		require.Less(t, time.Until(c.nodes[0].creds.TLS.Expiry()), time.Hour, "the CA expires first")
	})
}

// grant returns a new token that may read and write a URL, and its ID.
func (w *writableFixture) grant(url string) (token, id string) {
	token, info, err := w.admin.CreateToken(w.ctx, admin.TokenSpec{
		Name: rand.Text(), Grants: []admin.Grant{{Namespace: url, Read: true, Write: true}},
	})
	require.NoError(w.t, err)
	return token, info.ID
}

func TestClientFollowsItsGrants(t *testing.T) {
	withWritable(t, 1, 0, func(t *testing.T, w *writableFixture) {
		require.NoError(t, w.runs.Close()) // it may write everywhere
		time.Sleep(time.Second)
		const team = "s3://writable/team/"
		token, first := w.grant(team)
		w.cfg.TokenFile = secretFile(t, token)
		w.cfg.Writable = true
		c := w.dial(team + "run/")
		c.AwaitCredentials()
		grants := c.WatchGrants()
		replace := func(url string) (id string) {
			token, id := w.grant(url)
			// The file's real time may not have advanced, so its size must differ.
			testutil.ReplaceFile(t, w.cfg.TokenFile, append([]byte(token), slices.Repeat([]byte("\n"), len(url))...))
			time.Sleep(3 * time.Second)
			return id
		}
		revoke := func(id string) { require.NoError(t, w.admin.RevokeToken(w.ctx, id)) }
		read := func() error {
			ctx, cancel := context.WithTimeout(w.ctx, 5*time.Second)
			defer cancel()
			_, err := c.Stat(ctx, []byte("absent"))
			return err
		}

		replace("s3://writable/elsewhere/")
		require.ErrorIs(t, read(), kvd.ErrNotFound, "the previous token must stay in use")
		revoke(first)
		require.ErrorIs(t, read(), context.DeadlineExceeded)
		wider := replace("s3://writable/")
		require.ErrorIs(t, read(), kvd.ErrNotFound)
		require.NoError(t, grants.Ending.Err())

		replace(team + "run/")
		require.Error(t, grants.Ending.Err())
		_, err := c.Put(w.ctx, []byte("model"), make([]byte, 2<<20))
		require.NoError(t, err)
		require.NoError(t, grants.Ended.Err())
		revoke(wider)
		require.ErrorIs(t, read(), context.DeadlineExceeded)
		require.Error(t, grants.Ended.Err())
	})
}

func TestOtherGrantsDoNotLiftAFence(t *testing.T) {
	withCacheHolders(t, func(t *testing.T, w placedFixture) {
		fenced := w.openDirectory(1, "a/", true)
		require.NoError(t, fenced.put("model", randomValue(smallPiece)))
		w.loseHolders()
		_, err := w.admin.UpdateNamespace(w.ctx, "runs", admin.NamespaceUpdate{RollbackAfter: new(time.Second)})
		require.NoError(t, err)
		w.awaitReason(health.PossibleLoss)
		restarted := w.openDirectory(0, "a/", true)
		require.NoError(t, restarted.Client.AcknowledgeLoss(w.ctx))
		for _, c := range []*core.Client{fenced.Client, restarted.Client, w.runs} {
			require.NoError(t, c.Close())
		}
		time.Sleep(time.Second)

		token, _ := w.grant(w.runs.Origin() + "a/")
		w.cfg.TokenFile = secretFile(t, token)
		w.cfg.Timeline = fenced.Client.Timeline()
		fenced = w.openDirectory(0, "a/", true)
		require.ErrorIs(t, fenced.put("done", nil), kvd.ErrFenced)
		require.ErrorIs(t, fenced.flush(), kvd.ErrFenced)
		w.cfg.Timeline = restarted.Client.Timeline()
		require.NoError(t, w.openDirectory(0, "a/", true).put("done", nil))
	})
}
