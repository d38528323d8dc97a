package server

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/storage/layout"
)

// clientLog collects what a client logs.
type clientLog struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *clientLog) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *clientLog) count(message string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), message)
}

// captureLog returns the log of the clients that are opened from now on.
func (c *cacheFixture) captureLog() *clientLog {
	log := &clientLog{}
	c.cfg.Logger = slog.New(slog.NewTextHandler(log, nil))
	return log
}

func (c *cacheFixture) tag(name string) string {
	id, err := c.sdk.Tag(c.ctx, name, c.current(c.sdk, "t/"))
	require.NoError(c.t, err)
	return id
}

func TestCacheIsReadableWithoutQuorum(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		first := c.write("t/first", 1)
		c.listing("t/")
		tagged := c.tag("v1")
		second := c.write("t/second", 2)
		current := c.listing("t/").Revision()
		unlisted := c.write("u/unlisted", 3)
		replicated := c.dial("default")
		_, err := replicated.Put(c.ctx, first, []byte("value"))
		require.NoError(t, err)
		c.stopNode(1)
		c.stopNode(2)
		time.Sleep(5 * time.Second)

		log := c.captureLog()
		began := time.Now()
		job := c.dial("data")
		c.epoch(job, first, second, unlisted)
		requireNames(t, job, "t/", "t/first t/second")
		requireNames(t, job, "u/", "u/unlisted")
		for name, want := range map[string]string{"": current, "v1": tagged, tagged: tagged} {
			view, err := job.At(c.ctx, name, core.ForPrefix([]byte("t/")))
			require.NoError(t, err)
			require.Equal(t, want, view.Revision())
			c.epoch(view, first)
		}
		require.Less(t, time.Since(began), 2*time.Second, "a job waits for the quorum only once, in virtual time")
		c.epoch(c.sdk, first, second, unlisted)
		time.Sleep(time.Minute)
		require.Equal(t, 1, log.count("cannot reach a quorum"))
		require.Equal(t, []string{"data"}, c.nodes[0].cache.Revisions.ReadWithoutQuorum())

		linearizable := core.WithConsistency(kvd.Linearizable)
		_, err = job.Get(c.ctx, first, linearizable)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = job.At(c.ctx, "v1", linearizable)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = job.At(c.ctx, "v2")
		require.ErrorIs(t, err, kvd.ErrUnavailable, "the tag may exist")
		_, err = job.Listing(c.ctx, []byte("u/"))
		require.ErrorContains(t, err, "which needs a quorum")
		third := c.write("t/third", 4)
		_, err = job.Listing(c.ctx, []byte("t/"))
		require.ErrorIs(t, err, kvd.ErrUnavailable, "no stored revision equals the listing")
		require.ErrorContains(t, err, current)
		_, err = job.Tag(c.ctx, "v2", "")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = replicated.Get(c.ctx, first)
		require.ErrorIs(t, err, kvd.ErrUnavailable)

		c.mustStart(1, 2)
		eventually(t, "the outage ends", func() bool { return log.count("reached a quorum again") == 1 })
		c.epoch(mustAt(t, job, ""), third)
	})
}

func TestWritableNamespaceNeedsQuorumOrRevision(t *testing.T) {
	withWritable(t, 3, 0, func(t *testing.T, w *writableFixture) {
		key := w.write("t/latest", 1)
		_, err := w.runs.Tag(w.ctx, "v1", "")
		require.NoError(t, err)
		w.stopNode(1)
		w.stopNode(2)
		time.Sleep(5 * time.Second)

		job := w.dial("runs")
		view, err := job.At(w.ctx, "v1")
		require.NoError(t, err)
		w.epoch(view, key)
		_, err = job.Get(w.ctx, key, core.WithConsistency(kvd.Stale))
		require.NoError(t, err)

		_, err = job.Get(w.ctx, key)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		_, err = namesIn(t, job, "t/")
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.Equal(t, view.Revision(), mustAt(t, job, "").Revision())
	})
}

func TestReadsWithoutQuorumNeverGoBackward(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.write("t/first", 1)
		old := c.listing("t/").Revision()
		time.Sleep(2 * time.Second)
		c.stopNode(0)
		c.write("t/second", 2)
		current := c.listing("t/").Revision()
		c.requireLatest(c.sdk, current)
		c.stop()
		c.mustStart(0)
		time.Sleep(5 * time.Second)

		c.requireLatest(c.dial("data"), old)
		for range 10 {
			c.requireLatest(c.sdk, current)
			time.Sleep(time.Second)
		}
	})
}

// requireLatest checks the latest revision that a client knows.
func (c *cacheFixture) requireLatest(cl *core.Client, want string) {
	c.t.Helper()
	revisions, err := cl.Revisions(c.ctx)
	require.NoError(c.t, err)
	require.Equal(c.t, want, revisions[0].ID)
}

func TestCacheNodeGetsCatalogsFromItsPeers(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		added := c.addCacheNodes(2)
		c.write("t/first", 1)
		c.listing("t/")
		time.Sleep(2 * time.Second)
		c.stopNode(added[0])
		tagged := c.tag("v1")
		c.stopNode(0)
		c.mustStart(added[0])
		time.Sleep(5 * time.Second)
		c.stopNode(added[1])

		view, err := c.dialThrough(added[0], "data").At(c.ctx, "v1")
		require.NoError(t, err)
		require.Equal(t, tagged, view.Revision())
	})
}

func TestTokensAreTrustedForADayWithoutQuorum(t *testing.T) {
	for name, survivor := range map[string]int{"server": 0, "cache node": 3} {
		t.Run(name, func(t *testing.T) {
			virtual(t, func(t *testing.T) {
				ahead := &aheadClock{Clock: clock.System}
				useClock := func(cfg *Config) { cfg.Clock = ahead }
				c := startAuthCluster(t, 3, 1, useClock, func(cfg *Config) { cfg.Auth.AllowPlaintext = true })
				c.addCacheNodes(1, useClock)
				token := c.token(0, "default:read")
				revoked := c.token(0, "default:read")
				c.revoke(revoked)
				time.Sleep(3 * time.Second)
				status := func(token string) (*kvdv1.StatusResponse, error) {
					return c.cluster(survivor).Status(as(t.Context(), token), &kvdv1.StatusRequest{})
				}

				for range 2 {
					c.stop()
					ahead.offset.Add(int64(11 * time.Hour))
					c.mustStart(survivor)
					_, err := status(token)
					require.NoError(t, err)
					_, err = status(revoked)
					require.Error(t, err)
				}
				report, err := status(c.root)
				require.NoError(t, err)
				deadline := time.UnixMilli(report.GetTokensTrustedUntilUnixMs())
				require.WithinDuration(t, ahead.Now().Add(2*time.Hour), deadline, 5*time.Minute)

				session, err := kvdv1.NewAccessClient(c.conns[survivor]).OpenSession(as(t.Context(), token),
					&kvdv1.OpenSessionRequest{LayoutVersion: layout.Version})
				require.NoError(t, err)
				_, err = session.Recv()
				require.NoError(t, err)
				ahead.offset.Add(int64(3 * time.Hour))
				for err == nil {
					_, err = session.Recv()
				}
				_, err = status(token)
				requireReason(t, err, kvdv1.ErrorDetail_REASON_NOT_READY)

				c.mustStart(1, 2)
				eventually(t, "the token works again", func() bool {
					_, err := status(token)
					return err == nil
				})
			})
		})
	}
}

// recover replaces a cluster of one node with a successor at the same address.
func (c *cacheFixture) recover() {
	c.stopNode(0)
	old := c.cfgs[0].DataDir
	c.cfgs[0].DataDir = c.t.TempDir()
	time.Sleep(time.Second)
	_, err := Recover(c.ctx, []string{old}, c.cfgs[0].DataDir)
	require.NoError(c.t, err)
	c.mustStart(0)
}

func TestClientsFollowASuccessor(t *testing.T) {
	virtual(t, func(t *testing.T) {
		w := newWritableFixture(t, 1, 0)
		keys, _ := w.writeSamples(3)
		view := w.at("")
		replicated := w.dial("default")
		require.NoError(t, w.runs.SetLock(w.ctx, []byte("lock"), core.Exclusive))
		writer := w.dial("runs")
		w.cfg.ClusterID = w.sdk.ClusterID()
		pinned := w.dial("data")
		_, err := writer.Put(w.ctx, []byte("before"), []byte("value"))
		require.NoError(t, err)

		w.stopNode(0)
		ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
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
		w.recover()

		require.NoError(t, <-read)
		require.ErrorContains(t, <-written, "replaced by a successor")
		w.epoch(view, keys...)
		w.epoch(w.sdk, keys...)
		require.Equal(t, w.nodes[0].ClusterID(), w.sdk.ClusterID())
		_, err = writer.Put(w.ctx, []byte("after"), []byte("value"))
		require.ErrorIs(t, err, kvd.ErrFenced, "the recovered cluster may lack earlier writes")
		time.Sleep(2 * time.Second)
		_, err = w.runs.Put(w.ctx, []byte("locked"), []byte("value"))
		require.ErrorIs(t, err, kvd.ErrLockLost)
		for _, refusing := range []*core.Client{replicated, pinned} {
			_, err = refusing.Get(w.ctx, keys[0])
			require.ErrorIs(t, err, kvd.ErrWrongCluster)
		}
	})
}

func TestCacheNodeFollowsANewClusterButClientsDoNot(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		added := c.addCacheNodes(2)
		running, stopped := added[0], added[1]
		key := c.write("key", 1)
		c.epoch(c.sdk, key)
		c.stopNode(stopped)
		c.stopNode(0)
		c.cfgs[0].DataDir = t.TempDir()
		c.mustStart(0)

		require.ErrorIs(t, <-c.nodes[running].Fatal(), membership.ErrReplaced)
		require.ErrorIs(t, c.nodes[running].Stop(c.ctx), ErrRestart)
		c.stopNode(running)
		c.mustStart(running, stopped)
		if c.nodes[stopped].ClusterID() != c.nodes[0].ClusterID() { // it serves until it has asked a seed
			require.ErrorIs(t, <-c.nodes[stopped].Fatal(), membership.ErrReplaced)
			require.ErrorIs(t, c.nodes[stopped].Stop(c.ctx), ErrRestart)
			c.stopNode(stopped)
			c.mustStart(stopped)
		}
		c.awaitListed(running, stopped)

		operator, err := admin.Dial(c.cfg.Config)
		require.NoError(t, err)
		defer operator.Close()
		_, err = operator.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "data", Origin: "s3://files"})
		require.NoError(t, err)
		time.Sleep(5 * time.Second)
		_, err = c.sdk.Get(c.ctx, key)
		require.ErrorIs(t, err, kvd.ErrWrongCluster, "a cluster without the old one's state is no successor")
	})
}
