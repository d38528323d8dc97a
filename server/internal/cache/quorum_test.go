package cache_test

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// captureLog returns the log of the clients that are opened from now on.
func captureLog(c *servertest.CacheFixture) *servertest.LogBuffer {
	log := &servertest.LogBuffer{}
	c.ClientConfig.Logger = slog.New(slog.NewTextHandler(log, nil))
	return log
}

func tagRevision(c *servertest.CacheFixture, name string) string {
	id, err := c.Client.Tag(c.Ctx, name, currentView(c, c.Client, "t/"))
	require.NoError(c.T, err)
	return id
}

func TestCacheIsReadableWithoutQuorum(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		first := c.WriteFile("t/first", 1)
		c.Listing("t/")
		tagged := tagRevision(c, "v1")
		second := c.WriteFile("t/second", 2)
		current := c.Listing("t/").Revision()
		unlisted := c.WriteFile("u/unlisted", 3)
		replicated := c.Dial("default")
		_, err := replicated.Put(c.Ctx, first, []byte("value"))
		require.NoError(t, err)
		c.StopNode(1)
		c.StopNode(2)
		time.Sleep(5 * time.Second)

		log := captureLog(c)
		began := time.Now()
		job := c.Dial("data")
		c.Epoch(job, first, second, unlisted)
		servertest.RequireNames(t, job, "t/", "t/first t/second")
		servertest.RequireNames(t, job, "u/", "u/unlisted")
		for name, want := range map[string]string{"": current, "v1": tagged, tagged: tagged} {
			view, err := job.At(c.Ctx, name, core.ForPrefix([]byte("t/")))
			require.NoError(t, err)
			require.Equal(t, want, view.Revision())
			c.Epoch(view, first)
		}
		require.Less(t, time.Since(began), 2*time.Second, "a job waits for the quorum only once, in virtual time")
		c.Epoch(c.Client, first, second, unlisted)
		time.Sleep(time.Minute)
		require.Equal(t, 1, log.Count("cannot reach a quorum"))
		require.Equal(t, []string{"data"}, c.Nodes[0].Cache.Revisions.ReadWithoutQuorum())

		linearizable := core.WithConsistency(kvd.Linearizable)
		_, err = job.Get(c.Ctx, first, linearizable)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = job.At(c.Ctx, "v1", linearizable)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = job.At(c.Ctx, "v2")
		require.ErrorIs(t, err, kvd.ErrUnavailable, "the tag may exist")
		_, err = job.Listing(c.Ctx, []byte("u/"))
		require.ErrorContains(t, err, "which needs a quorum")
		third := c.WriteFile("t/third", 4)
		_, err = job.Listing(c.Ctx, []byte("t/"))
		require.ErrorIs(t, err, kvd.ErrUnavailable, "no stored revision equals the listing")
		require.ErrorContains(t, err, current)
		_, err = job.Tag(c.Ctx, "v2", "")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = replicated.Get(c.Ctx, first)
		require.ErrorIs(t, err, kvd.ErrUnavailable)

		c.MustStart(1, 2)
		testutil.Eventually(t, "the outage ends", func() bool { return log.Count("reached a quorum again") == 1 })
		c.Epoch(servertest.MustAt(t, job, ""), third)
	})
}

func TestWritableNamespaceNeedsQuorumOrRevision(t *testing.T) {
	servertest.WithWritable(t, 3, 0, func(t *testing.T, w *servertest.WritableFixture) {
		key := w.WriteFile("t/latest", 1)
		_, err := w.Runs.Tag(w.Ctx, "v1", "")
		require.NoError(t, err)
		w.StopNode(1)
		w.StopNode(2)
		time.Sleep(5 * time.Second)

		job := w.Dial("runs")
		view, err := job.At(w.Ctx, "v1")
		require.NoError(t, err)
		w.Epoch(view, key)
		_, err = job.Get(w.Ctx, key, core.WithConsistency(kvd.Stale))
		require.NoError(t, err)

		_, err = job.Get(w.Ctx, key)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = servertest.NamesIn(t, job, "t/")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.Equal(t, view.Revision(), servertest.MustAt(t, job, "").Revision())
	})
}

func TestReadsWithoutQuorumNeverGoBackward(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("t/first", 1)
		old := c.Listing("t/").Revision()
		time.Sleep(2 * time.Second)
		c.StopNode(0)
		c.WriteFile("t/second", 2)
		current := c.Listing("t/").Revision()
		requireLatest(c, c.Client, current)
		c.Stop()
		c.MustStart(0)
		time.Sleep(5 * time.Second)

		requireLatest(c, c.Dial("data"), old)
		for range 10 {
			requireLatest(c, c.Client, current)
			time.Sleep(time.Second)
		}
	})
}

// requireLatest checks the latest revision that a client knows.
func requireLatest(c *servertest.CacheFixture, cl *core.Client, want string) {
	c.T.Helper()
	revisions, err := cl.Revisions(c.Ctx)
	require.NoError(c.T, err)
	require.Equal(c.T, want, revisions[0].ID)
}

func TestCacheNodeGetsCatalogsFromItsPeers(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		added := c.AddCacheNodes(2)
		c.WriteFile("t/first", 1)
		c.Listing("t/")
		time.Sleep(2 * time.Second)
		c.StopNode(added[0])
		tagged := tagRevision(c, "v1")
		c.StopNode(0)
		c.MustStart(added[0])
		time.Sleep(5 * time.Second)
		c.StopNode(added[1])

		view, err := c.DialThrough(added[0], "data").At(c.Ctx, "v1")
		require.NoError(t, err)
		require.Equal(t, tagged, view.Revision())
	})
}

func TestTokensAreTrustedForADayWithoutQuorum(t *testing.T) {
	for name, survivor := range map[string]int{"server": 0, "cache node": 3} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				ahead := &servertest.SkewedClock{Clock: clock.System}
				useClock := func(cfg *server.Config) { cfg.Clock = ahead }
				c := servertest.StartAuth(t, 3, 1, useClock, func(cfg *server.Config) { cfg.Auth.AllowPlaintext = true })
				c.AddCacheNodes(1, useClock)
				token := c.CreateToken(0, "default:read")
				revoked := c.CreateToken(0, "default:read")
				c.RevokeToken(revoked)
				time.Sleep(3 * time.Second)
				status := func(token string) (*kvdv1.StatusResponse, error) {
					return c.ClusterClient(survivor).Status(servertest.WithToken(t.Context(), token), &kvdv1.StatusRequest{})
				}

				for range 2 {
					c.Stop()
					ahead.Offset.Add(int64(11 * time.Hour))
					c.MustStart(survivor)
					_, err := status(token)
					require.NoError(t, err)
					_, err = status(revoked)
					require.Error(t, err)
				}
				report, err := status(c.Root)
				require.NoError(t, err)
				deadline := time.UnixMilli(report.GetTokensTrustedUntilUnixMs())
				require.WithinDuration(t, ahead.Now().Add(2*time.Hour), deadline, 5*time.Minute)

				session, err := kvdv1.NewAccessClient(c.Conns[survivor]).OpenSession(servertest.WithToken(t.Context(), token),
					&kvdv1.OpenSessionRequest{LayoutVersion: layout.Version})
				require.NoError(t, err)
				_, err = session.Recv()
				require.NoError(t, err)
				ahead.Offset.Add(int64(3 * time.Hour))
				for err == nil {
					_, err = session.Recv()
				}
				_, err = status(token)
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)

				c.MustStart(1, 2)
				testutil.Eventually(t, "the token works again", func() bool {
					_, err := status(token)
					return err == nil
				})
			})
		})
	}
}

// recoverCluster replaces a cluster of one node with a successor at the same address.
func recoverCluster(c *servertest.CacheFixture) {
	c.StopNode(0)
	old := c.Configs[0].DataDir
	c.Configs[0].DataDir = c.T.TempDir()
	time.Sleep(time.Second)
	_, err := server.Recover(c.Ctx, []string{old}, c.Configs[0].DataDir)
	require.NoError(c.T, err)
	c.MustStart(0)
}

func TestClientsFollowASuccessor(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		w := servertest.StartWritable(t, 1, 0)
		keys, _ := w.WriteSamples(3)
		view := w.At("")
		replicated := w.Dial("default")
		require.NoError(t, w.Runs.SetLock(w.Ctx, []byte("lock"), core.Exclusive))
		writer := w.Dial("runs")
		w.ClientConfig.ClusterID = w.Client.ClusterID()
		pinned := w.Dial("data")
		_, err := writer.Put(w.Ctx, []byte("before"), []byte("value"))
		require.NoError(t, err)

		w.StopNode(0)
		ctx, cancel := context.WithTimeout(w.Ctx, time.Minute)
		defer cancel()
		read := make(chan error, 1)
		go func() {
			_, err := view.Get(ctx, keys[0])
			read <- err
		}()
		written := make(chan error, 1)
		go func() {
			_, err := writer.Put(ctx, []byte("during"), []byte("value"))
			written <- err
		}()
		time.Sleep(10 * time.Second)
		recoverCluster(w.CacheFixture)

		require.NoError(t, <-read)
		require.ErrorContains(t, <-written, "replaced by a successor")
		w.Epoch(view, keys...)
		w.Epoch(w.Client, keys...)
		require.Equal(t, w.Nodes[0].ClusterID(), w.Client.ClusterID())
		_, err = writer.Put(w.Ctx, []byte("after"), []byte("value"))
		require.ErrorIs(t, err, kvd.ErrFenced, "the recovered cluster may lack earlier writes")
		time.Sleep(2 * time.Second)
		_, err = w.Runs.Put(w.Ctx, []byte("locked"), []byte("value"))
		require.ErrorIs(t, err, kvd.ErrLockLost)
		for _, refusing := range []*core.Client{replicated, pinned} {
			_, err = refusing.Get(w.Ctx, keys[0])
			require.ErrorIs(t, err, kvd.ErrWrongCluster)
		}
	})
}

func TestCacheNodeFollowsANewClusterButClientsDoNot(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		added := c.AddCacheNodes(2)
		running, stopped := added[0], added[1]
		key := c.WriteFile("key", 1)
		c.Epoch(c.Client, key)
		c.StopNode(stopped)
		c.StopNode(0)
		c.Configs[0].DataDir = t.TempDir()
		c.MustStart(0)

		require.ErrorIs(t, <-c.Nodes[running].Fatal(), membership.ErrReplaced)
		require.ErrorIs(t, c.Nodes[running].Stop(c.Ctx), server.ErrRestart)
		c.StopNode(running)
		c.MustStart(running, stopped)
		if c.Nodes[stopped].ClusterID() != c.Nodes[0].ClusterID() { // it serves until it has asked a seed
			require.ErrorIs(t, <-c.Nodes[stopped].Fatal(), membership.ErrReplaced)
			require.ErrorIs(t, c.Nodes[stopped].Stop(c.Ctx), server.ErrRestart)
			c.StopNode(stopped)
			c.MustStart(stopped)
		}
		c.AwaitListed(running, stopped)

		operator, err := admin.Dial(c.ClientConfig.Config)
		require.NoError(t, err)
		defer operator.Close()
		_, err = operator.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "data", Origin: "s3://files"})
		require.NoError(t, err)
		time.Sleep(5 * time.Second)
		_, err = c.Client.Get(c.Ctx, key)
		require.ErrorIs(t, err, kvd.ErrWrongCluster, "a cluster without the old one's state is no successor")
	})
}
