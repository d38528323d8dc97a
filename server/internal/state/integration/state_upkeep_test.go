package integration

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestFlushLeavesNoPossibleLoss(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(3)
		id := old.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		runs := old.dial("runs")
		time.Sleep(servertest.StateLease / 4) // earlier leaders could have granted permits
		require.NoError(t, old.save(runs, "step-1"))
		for _, n := range old.Nodes {
			require.NoError(t, n.State.AwaitWritable(old.ctx, id))
		}
		began := time.Now()
		require.NoError(t, old.flush(runs, time.Minute))
		require.Less(t, time.Since(began), time.Second, "permits are recalled, in virtual time")
		setHook(old.states, failWith(origin.ErrUnavailable))
		for _, n := range old.Nodes {
			require.Error(t, n.State.AwaitUploadable(old.ctx, id), "a node has kept its permit")
		}
		old.kill()

		next := s.start(1)
		next.awaitReasons()
		runs = next.dial("runs")
		require.NoError(t, next.flush(runs, time.Minute))

		// A write that follows a flush lists the namespace again, and a flush of other keys leaves it listed.
		setHook(next.files, failWith(origin.ErrUnavailable))
		require.NoError(t, next.save(runs, "step-2"))
		require.NoError(t, runs.Flush(next.ctx, []byte("other"), nil))
		next.kill()
		s.start(1).awaitReasons(health.PossibleLoss)
	})
}

func TestFlushSucceedsWithoutTheState(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		runs := c.dial("runs")
		time.Sleep(servertest.StateLease / 4)
		require.NoError(t, c.save(runs, "step-1"))
		setHook(c.states, neverAnswer)
		require.NoError(t, c.flush(runs, time.Second))
		require.True(t, s.has("runs/step-1"))
		c.awaitReasons(health.StateFailing)
		began := time.Now()
		require.NoError(t, c.flush(runs, time.Minute))
		require.Less(t, time.Since(began), time.Second, "a known outage delays no flush, in virtual time")
	})
}

// A markerCounter counts the delete markers that the listings of a versioned bucket would skip.
type markerCounter struct {
	mu      sync.Mutex
	deleted []string
	skipped int
}

type markerCountingDriver struct {
	origin.Driver
	*markerCounter
}

func (d markerCountingDriver) Delete(ctx context.Context, w origin.Write) error {
	d.mu.Lock()
	d.deleted = append(d.deleted, w.Key)
	d.mu.Unlock()
	return d.Driver.Delete(ctx, w)
}

func (d markerCountingDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	d.mu.Lock()
	for _, key := range d.deleted {
		if strings.HasPrefix(key, q.Prefix) && key > q.After {
			d.skipped++
		}
	}
	d.mu.Unlock()
	return d.Driver.List(ctx, q)
}

func (c *markerCounter) install(cfg *server.Config) {
	open := cfg.Stores[1].Open
	cfg.Stores[1].Open = func(path string) (origin.Driver, error) {
		d, err := open(path)
		return markerCountingDriver{d, c}, err
	}
}

func (c *markerCounter) during(f func()) int {
	read := func() int {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.skipped
	}
	before := read()
	f()
	return read() - before
}

// Package state measures the same for its store alone, at a much higher age.
func TestSavingDoesNotSlowDownWithAge(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		var markers markerCounter
		c := s.startFirst(1, markers.install)
		data := c.dial("data")
		tags := 0
		work := func() {
			for range 15 {
				tags++
				_, err := data.Tag(c.ctx, fmt.Sprint("tag-", tags), "")
				require.NoError(t, err)
				time.Sleep(4 * time.Second)
			}
		}
		work()
		young := markers.during(work)
		for range 5 {
			work()
		}
		require.Less(t, markers.during(work), 2*young)

		time.Sleep(6 * servertest.StateLease)
		require.Len(t, s.objects("blobs"), 2, "a snapshot and an index")
		require.Less(t, len(s.objects("log")), 30)
		require.Len(t, s.objects("hints"), 1)
	})
}

func TestStateIsAddedByARollingRestart(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(3, func(cfg *server.Config) { cfg.State = "" })
		runs := c.dial("runs")
		id := c.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		c.LeadMeta(2)
		for i := range 3 {
			c.StopNode(i)
			c.Configs[i].State = "s3://states/main"
			c.MustStart(i)
			if i == 0 {
				require.Contains(t, c.awaitReasons(health.AwaitingLease), "does not use state s3://states/main/ yet")
				require.NoError(t, c.Nodes[i].State.AwaitWritable(c.ctx, id))
			}
			require.NoError(t, c.save(runs, fmt.Sprint("step-", i)))
			require.NoError(t, c.flush(runs, time.Minute))
		}
		c.awaitReasons()

		c.StopNode(1)
		c.Configs[1].State = "s3://states/typo"
		require.ErrorIs(t, c.StartNode(1), server.ErrRefused)
		c.Stop()
		s.start(1).requireSamples("v1", 20)
	})
}

func TestServerWithAnotherStateIsRefused(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		c.Stop()
		c.Configs[0].State = "s3://states/typo"
		err := c.StartNode(0)
		require.ErrorIs(t, err, server.ErrRefused)
		require.ErrorContains(t, err, "start it with --state s3://states/main")
		require.NoDirExists(t, filepath.Join(s.states, "typo"))
		c.Configs[0].State = "s3://states/main"
		c.run()
		c.awaitReasons()
	})
}

func (s *site) deleteFromState(dirs ...string) {
	synctest.Wait() // no request is in progress
	for _, dir := range dirs {
		require.NoError(s.t, os.RemoveAll(filepath.Join(s.states, "main", dir)))
	}
}

func TestDeletedStateIsWrittenAgain(t *testing.T) {
	testutil.Slow(t)
	tests := map[string]struct {
		deleted []string
		servers int
		stopped bool
	}{
		"blobs while stopped":      {deleted: []string{"blobs"}, servers: 1, stopped: true},
		"log while stopped":        {deleted: []string{"log"}, servers: 1, stopped: true},
		"everything while running": {deleted: []string{"log", "blobs"}, servers: 3, stopped: false},
		"directory":                {deleted: []string{""}, servers: 1, stopped: false},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			withSite(t, func(t *testing.T, s *site) {
				// The generation to keep is not the first.
				s.startFirst(1).terminate()
				c := s.start(test.servers)
				c.awaitReasons()
				if test.stopped {
					c.terminate()
				}
				s.deleteFromState(test.deleted...)
				if test.stopped {
					c.run()
				}
				if name == "directory" {
					time.Sleep(2 * servertest.StateLease)
					reasons := c.awaitReasons(health.StateFailing)
					require.Contains(t, reasons, "create its bucket or the directory s3://states/main/log/")
					require.NoError(t, os.MkdirAll(filepath.Join(s.states, "main", "log"), 0o700))
				}
				time.Sleep(servertest.StateLease / 2)
				runs := c.dial("runs")
				if test.deleted[0] != "blobs" {
					// Another cluster could have had the lease.
					require.Contains(t, c.awaitReasons(health.StateFailing), "uploads resume")
					c.requireSaveTimesOut(runs, "refused")
				}
				c.commit(runs, "step-1")
				c.awaitReasons()
				c.kill()

				next := s.start(1)
				next.requireSamples("v1", 20)
				next.awaitReasons()
				require.EqualValues(t, 3, next.Nodes[0].Cluster.Members.Spec().GetGeneration())
			})
		})
	}
}

func TestLateCreateBringsNothingBack(t *testing.T) {
	testutil.Slow(t)
	require.False(t, lateCreateReturns(t, time.Minute))
	require.True(t, lateCreateReturns(t, time.Millisecond), "the request outlives its assumed lifetime")
}

// lateCreateReturns reports whether a request that arrives a few seconds after a takeover brings
// back an object that the successor has deleted.
func lateCreateReturns(t *testing.T, lifetime time.Duration) (returned bool) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		arrive := make(chan struct{})
		setHook(old.files, func(_ context.Context, op string) error {
			if op == "put DONE" {
				<-arrive
			}
			return nil
		})
		require.NoError(t, old.save(old.dial("runs"), "DONE"))
		time.Sleep(time.Second)
		setHook(old.states, neverAnswer)

		next := s.start(1, func(cfg *server.Config) { cfg.OriginRequestLifetime = lifetime })
		next.awaitReasons(health.PossibleLoss)
		next.acknowledgeLoss()
		runs := next.dial("runs")
		require.NoError(t, next.save(runs, "DONE"))
		require.NoError(t, next.flush(runs, servertest.StateLease), "saves do not wait")
		_, err := runs.Delete(next.ctx, []byte("DONE"))
		require.NoError(t, err)
		// Even a short wait for deletes ends only with a renewal of the lease, the next permit and the next
		// retry, which can take 8 s. The old cluster's request times out 14 s from now.
		time.Sleep(10 * time.Second)
		close(arrive)
		require.NoError(t, next.flush(runs, 2*time.Minute))
		time.Sleep(time.Second)
		returned = s.has("runs/DONE")
	})
	return returned
}

// The upload of a flushed file may have been a retry, whose first request is still in flight.
func TestDeletesWaitAfterTheLossOfACleanCluster(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		old.commit(old.dial("runs"), "DONE")
		time.Sleep(2 * servertest.StateLease)
		old.kill()

		next := s.start(1)
		next.awaitReasons()
		runs := next.dial("runs")
		_, err := runs.Delete(next.ctx, []byte("DONE"))
		require.NoError(t, err)
		require.NoError(t, next.save(runs, "step-2"))
		time.Sleep(5 * time.Second)
		require.True(t, s.has("runs/DONE"))
		next.terminate() // outlasts the wait, although that is longer than the flush timeout
		require.False(t, s.has("runs/DONE"))
		require.True(t, s.has("runs/step-2"))
	})
}

func TestReplacedClusterIsRecoveredWithAnotherState(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		setHook(old.files, failWith(origin.ErrUnavailable))
		require.NoError(t, old.save(old.dial("runs"), "stranded"))
		old.kill()
		next := s.start(1)
		next.awaitReasons(health.PossibleLoss)
		next.kill()
		old.run()
		old.awaitReasons(health.Replaced)
		old.kill()

		c := s.configure(1, func(cfg *server.Config) { cfg.State = "s3://states/other" })
		_, err := server.Recover(c.ctx, []string{old.Configs[0].DataDir}, c.Configs[0].DataDir)
		require.NoError(t, err)
		c.run()
		c.awaitReasons()
		require.NoError(t, c.flush(c.dial("runs"), time.Minute))
		require.True(t, s.has("runs/stranded"))
	})
}
