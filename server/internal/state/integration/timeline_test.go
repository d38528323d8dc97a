package integration

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// wipe starts a successor of a stopped cluster at the same addresses.
func (c *stateCluster) wipe() {
	for i := range c.Configs {
		c.Configs[i].DataDir = c.T.TempDir()
	}
	c.run()
}

// redial returns a client that stands in for another, as that of a restarted mount does.
func (c *stateCluster) redial(timeline kvd.Timeline) *core.Client {
	c.cfg.Timeline = timeline
	defer func() { c.cfg.Timeline = "" }()
	return c.dial("runs")
}

// commit saves and flushes a key, once the cluster holds the lease and the client has found it.
func (c *stateCluster) commit(runs *core.Client, key string) {
	c.T.Helper()
	servertest.Within(c.T, 3*servertest.StateLease, "the save is decided", func() bool {
		return !core.Retryable(c.save(runs, key))
	})
	require.NoError(c.T, c.save(runs, key))
	require.NoError(c.T, c.flush(runs, time.Minute))
}

func (c *stateCluster) acknowledgeLoss() {
	c.T.Helper()
	runs := c.dial("runs")
	require.NoError(c.T, runs.AcknowledgeLoss(c.ctx))
	require.NoError(c.T, runs.Close())
}

func (c *stateCluster) fencedClients() string {
	report, err := c.admin.Report(c.ctx)
	require.NoError(c.T, err)
	for _, r := range health.Check(report, health.Limits{}).Reasons {
		if r.Code == health.FencedClients {
			return r.Text
		}
	}
	return ""
}

func TestTakeoverFencesEarlierClients(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		writer := c.dial("runs")
		c.cfg.ClientName = "idle rank"
		idle := c.dial("runs")
		c.cfg.ClientName = "restarted job"
		c.commit(writer, "step-1")
		setHook(c.files, failWith(origin.ErrUnavailable))
		require.NoError(t, c.save(writer, "step-2/shard"))
		c.kill()
		setHook(c.files, nil)
		c.wipe()

		restarted := c.dial("runs")
		require.False(t, c.holds())
		require.ErrorContains(t, c.redial(idle.Timeline()).Flush(c.ctx, nil, nil), "until the lease")
		c.awaitReasons(health.PossibleLoss)
		c.acknowledgeLoss()
		servertest.RequireFenced(t, writer, "step-1")
		servertest.RequireFenced(t, idle, "step-1")
		servertest.RequireFenced(t, c.redial(idle.Timeline()), "step-1")
		require.Contains(t, c.fencedClients(), "idle rank")
		c.commit(restarted, "step-3")

		// A later clean stop changes nothing for either job.
		c.terminate()
		c.wipe()
		servertest.RequireFenced(t, idle, "step-1")
		c.commit(restarted, "step-4")
	})
}

func TestGatewayThatStartsWithASuccessorIsNotFenced(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		require.NoError(t, old.admin.ForceDropNamespace(old.ctx, "runs"))
		old.create(admin.NamespaceSpec{Name: "runs", Origin: "s3://files/runs", Writable: true})
		old.terminate()

		// The gateway asks several times while the successor is loading the state.
		next := s.configure(1)
		setHook(next.states, func(context.Context, string) error {
			time.Sleep(400 * time.Millisecond)
			return nil
		})
		gateway, err := admin.Dial(next.cfg.Config)
		require.NoError(t, err)
		defer func() { require.NoError(t, gateway.Close()) }()
		learned := make(chan string, 1)
		go func() {
			for next.ctx.Err() == nil {
				ctx, cancel := context.WithTimeout(next.ctx, 50*time.Millisecond)
				timeline, err := gateway.GatewayTimeline(ctx)
				cancel()
				if err == nil {
					learned <- timeline
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
		}()
		next.run()
		setHook(next.states, nil)
		next.commit(next.redial(kvd.Timeline(<-learned)), "step-1")
	})
}

func TestGatewayTimelineNeedsNoTokenAndHasNoSecret(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		cfg := c.cfg.Config
		cfg.TokenFile = ""
		anonymous, err := admin.Dial(cfg)
		require.NoError(t, err)
		defer func() { require.NoError(t, anonymous.Close()) }()
		timeline, err := anonymous.GatewayTimeline(c.ctx)
		require.NoError(t, err)

		spec := c.Nodes[0].Cluster.Members.Spec()
		require.NotContains(t, timeline, spec.GetClusterId())
		require.NotContains(t, timeline, fmt.Sprintf("%x", spec.GetHashSeed()))
		c.commit(c.redial(kvd.Timeline(timeline)), "step-1")
	})
}

func TestCleanStopsFenceNobody(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(3)
		runs := c.dial("runs")
		for _, key := range []string{"step-1", "step-2"} {
			c.commit(runs, key)
			c.terminate()
			c.wipe()
		}
		c.commit(runs, "step-3")
		require.Empty(t, c.fencedClients())
	})
}

// Whenever the state begins to fail, a successor reports the loss of any write that was acknowledged.
func TestLossDuringAnOutageOfTheStateIsReported(t *testing.T) {
	cases := map[string]struct {
		before       func(*stateCluster, *core.Client)
		acknowledged bool
	}{
		"never written": {before: func(*stateCluster, *core.Client) {}},
		"flushed": {before: func(c *stateCluster, runs *core.Client) {
			time.Sleep(servertest.StateLease / 4) // earlier leaders could have granted permits
			c.commit(runs, "step-1")
		}},
		"idle": {before: func(c *stateCluster, runs *core.Client) {
			require.NoError(c.T, c.save(runs, "step-1"))
			time.Sleep(2 * servertest.StateLease)
		}},
		"being written": {acknowledged: true, before: func(c *stateCluster, runs *core.Client) {
			require.NoError(c.T, c.save(runs, "step-1"))
		}},
	}
	for name, test := range cases {
		t.Run(name, func(t *testing.T) {
			withSite(t, func(t *testing.T, s *site) {
				old := s.startFirst(1)
				runs := old.dial("runs")
				test.before(old, runs)
				setHook(old.states, failWith(origin.ErrUnavailable))
				setHook(old.files, failWith(origin.ErrUnavailable))
				saveErr := old.save(runs, "step-2")
				old.kill()

				next := s.start(1)
				servertest.Within(t, 3*servertest.StateLease, "the takeover", next.holds)
				flushErr := next.flush(next.dial("runs"), time.Minute)
				if saveErr == nil {
					require.ErrorIs(t, flushErr, kvd.ErrPossibleLoss)
				} else {
					require.NoError(t, flushErr)
				}
				require.Equal(t, test.acknowledged, saveErr == nil)
			})
		})
	}
}

// A client that waits for its bucket, as those of Python and mounts do, waits for the state too.
func TestWriterOutlastsAnOutageOfTheState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		runs := c.dial("runs")
		require.NoError(t, c.save(runs, "first"))
		patient := outage.WithTracker(c.ctx, &outage.Tracker{})
		large, err := runs.Create(patient, []byte("large"))
		require.NoError(t, err)
		_, err = large.Write(make([]byte, 3<<20))
		require.NoError(t, err)

		const duration = 5 * time.Minute // long enough for a blob to expire unless it is renewed
		end := time.Now().Add(duration)
		setHook(c.states, failWith(origin.ErrUnavailable))
		time.AfterFunc(duration, func() { setHook(c.states, nil) })

		closed := make(chan error, 1)
		time.AfterFunc(2*servertest.StateLease, func() { closed <- large.Close() })
		keys := []string{"large"}
		for time.Now().Before(end) {
			key := fmt.Sprint("step-", len(keys))
			_, err := runs.Put(patient, []byte(key), []byte("checkpoint"))
			require.NoError(t, err)
			keys = append(keys, key)
			time.Sleep(time.Second)
		}
		require.NoError(t, <-closed)
		require.NoError(t, c.flush(runs, time.Minute))
		for _, key := range keys {
			require.True(t, s.has("runs/"+key), key)
		}
	})
}

// A successor would take the loss of this cluster for a clean stop.
func TestClusterThatReleasedItsLeaseNeedsTheState(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		runs := c.dial("runs")
		c.terminate()
		setHook(c.states, failWith(origin.ErrDenied))
		c.run()
		require.Error(t, c.save(c.dial("runs"), "refused"))

		setHook(c.states, nil)
		c.commit(runs, "step-1")
	})
}

func TestRevivedClusterDoesNotVouchForItsSuccessor(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		timeline := old.dial("runs").Timeline()
		old.terminate()
		next := s.start(1)
		runs := next.redial(timeline)
		next.commit(runs, "step-1")
		setHook(next.files, failWith(origin.ErrUnavailable))
		require.NoError(t, next.save(runs, "lost"))
		next.kill()

		setHook(old.states, failWith(origin.ErrDenied))
		old.run()
		runs = old.redial(timeline)
		require.ErrorContains(t, old.flush(runs, time.Minute), "cannot read whether another has taken it")
		setHook(old.states, nil)
		require.ErrorIs(t, old.flush(runs, time.Minute), kvd.ErrReplaced)
	})
}

func TestUnrelatedClusterFencesEarlierClients(t *testing.T) {
	testutil.Slow(t)
	for _, state := range []string{"", "s3://states/other"} {
		withSite(t, func(t *testing.T, s *site) {
			old := s.startFirst(1)
			runs := old.dial("runs")
			old.commit(runs, "step-1")
			old.terminate()
			next := s.startFirst(1, func(cfg *server.Config) { cfg.State = state })
			servertest.RequireFenced(t, next.redial(runs.Timeline()), "step-1")
		})
	}
}

func TestRollbackOutlastsACleanStop(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		other := c.dial("s3://files/runs/other/")
		runs := c.dial("runs")
		c.commit(runs, "step-1")
		setHook(c.files, failWith(origin.ErrUnavailable))
		_, err := runs.Put(c.ctx, []byte("step-2"), make([]byte, 2<<20))
		require.NoError(t, err)
		c.kill()
		require.NoError(t, os.RemoveAll(filepath.Join(c.Configs[0].DataDir, "pieces")))
		setHook(c.files, nil)
		c.run()
		var plan core.Rollback
		servertest.Within(t, 2*time.Minute, "the loss is noticed", func() bool {
			time.Sleep(time.Second)
			plan, _ = runs.PlanRollback(c.ctx)
			return plan.Changes > 0
		})
		require.NoError(t, runs.RollBack(c.ctx, plan))
		later := c.dial("runs")
		c.terminate()
		c.wipe()
		time.Sleep(time.Second)
		require.True(t, c.holds(), "the lease was released")
		servertest.RequireFenced(t, runs, "step-1")
		c.commit(other, "step-1")
		err = c.flush(c.dial("runs"), time.Minute)
		require.ErrorIs(t, err, kvd.ErrPossibleLoss)
		require.ErrorContains(t, err, `"step-2"`)

		c.acknowledgeLoss()
		c.terminate()
		c.wipe()
		servertest.RequireFenced(t, runs, "step-1")
		c.commit(later, "step-3")
	})
}

func TestRevivedClusterKeepsItsSuccessorsObjects(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		put := func(runs *core.Client, value string) {
			_, err := runs.Put(t.Context(), []byte("latest"), []byte(value))
			require.NoError(t, err)
		}
		requireLatest := func(want string) {
			have, err := os.ReadFile(filepath.Join(s.files, "runs/latest"))
			require.NoError(t, err)
			require.Equal(t, want, string(have))
		}
		old := s.startFirst(1)
		runs := old.dial("runs")
		for range 5 { // so that its versions are above the successor's
			old.commit(runs, "earlier")
		}
		setHook(old.files, failWith(origin.ErrUnavailable))
		put(runs, "100")
		old.kill()

		behind := &servertest.SkewedClock{Clock: clock.System}
		behind.Offset.Store(int64(-2 * time.Minute))
		next := s.start(1, func(cfg *server.Config) { cfg.Clock = behind })
		next.awaitReasons(health.PossibleLoss)
		runs = next.dial("runs")
		put(runs, "900")
		next.acknowledgeLoss()
		require.NoError(t, next.flush(runs, time.Minute))
		next.terminate()

		revived := s.configure(1)
		_, err := server.Recover(revived.ctx, []string{old.Configs[0].DataDir}, revived.Configs[0].DataDir)
		require.NoError(t, err)
		revived.run()
		servertest.Within(t, 2*servertest.StateLease, "the takeover", func() bool { return revived.holds() })
		servertest.RequireFenced(t, revived.redial(runs.Timeline()), "earlier")
		runs = revived.dial("runs")
		servertest.Within(t, time.Minute, "a conflict", func() bool {
			return errors.Is(revived.flush(runs, time.Minute), kvd.ErrOriginConflict)
		})
		requireLatest("900")

		// Its own writes come after the successor's.
		require.NoError(t, runs.Resolve(revived.ctx, []byte("latest"), core.Discard))
		revived.acknowledgeLoss()
		put(runs, "1000")
		require.NoError(t, revived.flush(runs, time.Minute))
		requireLatest("1000")
	})
}

// The old cluster dies with a marker queued, and its successor deletes the incomplete checkpoint.
func TestLateRecoveryUploadsNothingByItself(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		recoverFrom := func(old *stateCluster) *stateCluster {
			c := s.configure(1)
			_, err := server.Recover(c.ctx, []string{old.Configs[0].DataDir}, c.Configs[0].DataDir)
			require.NoError(t, err)
			c.run()
			servertest.Within(t, 2*servertest.StateLease, "the takeover", func() bool { return c.holds() })
			return c
		}
		requireConflict := func(c *stateCluster, key string) {
			t.Helper()
			time.Sleep(5 * time.Second)
			require.False(t, s.has("runs/"+key))
			err := c.flush(c.dial("runs"), time.Minute)
			require.ErrorIs(t, err, kvd.ErrOriginConflict)
			require.ErrorContains(t, err, key)
			require.ErrorContains(t, err, "--rollback")
		}
		old := s.startFirst(1)
		runs := old.dial("runs")
		old.commit(runs, "step-1/shard")
		old.commit(runs, "latest")
		setHook(old.files, failWith(origin.ErrUnavailable))
		for _, key := range []string{"notes", "step-1/DONE", "latest"} {
			require.NoError(t, old.save(runs, key))
		}
		old.kill()

		next := s.start(1)
		next.awaitReasons(health.PossibleLoss)
		next.acknowledgeLoss()
		runs = next.dial("runs")
		_, err := runs.Delete(next.ctx, []byte("step-1/shard"))
		require.NoError(t, err)
		_, err = runs.Put(next.ctx, []byte("latest"), []byte("of the successor"))
		require.NoError(t, err)
		require.NoError(t, next.flush(runs, 5*time.Minute))
		next.terminate()

		first := recoverFrom(old)
		requireConflict(first, "notes")
		require.NoError(t, first.dial("runs").Resolve(first.ctx, []byte("notes"), core.Overwrite))
		requireConflict(first, "step-1/DONE")
		require.True(t, s.has("runs/notes"))
		first.kill()

		// No cluster comes between these two, but the marker is still outdated.
		c := recoverFrom(first)
		requireConflict(c, "step-1/DONE")
		runs = c.dial("runs")
		script := c.dial(servertest.RemedyURL(t, c.flush(runs, time.Minute), "--rollback"))
		plan, err := script.PlanRollback(c.ctx)
		require.NoError(t, err)
		require.EqualValues(t, 2, plan.Changes)
		require.NoError(t, script.RollBack(c.ctx, plan))
		script = c.dial(servertest.RemedyURL(t, c.flush(c.dial("runs"), time.Minute), "--acknowledge"))
		require.NoError(t, script.AcknowledgeLoss(c.ctx))
		servertest.RequireFenced(t, runs, "notes")

		runs = c.dial("runs")
		c.commit(runs, "step-2/shard")
		require.False(t, s.has("runs/step-1/DONE"))
		latest, err := runs.Stat(c.ctx, []byte("latest"))
		require.NoError(t, err)
		require.EqualValues(t, len("of the successor"), latest.Size)
	})
}

func TestRecoveredClusterLoadsTheStateBeforeItServes(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		runs := old.dial("runs")
		old.commit(runs, "step-1")
		_, err := runs.Listing(old.ctx, nil)
		require.NoError(t, err)
		old.terminate()
		next := s.start(1)
		next.commit(next.dial("runs"), "step-2")
		next.terminate()

		c := s.configure(1)
		_, err = server.Recover(c.ctx, []string{old.Configs[0].DataDir}, c.Configs[0].DataDir)
		require.NoError(t, err)
		setHook(c.states, func(context.Context, string) error {
			time.Sleep(400 * time.Millisecond)
			return nil
		})
		c.run()
		_, err = c.dial("runs").Get(c.ctx, []byte("step-2"))
		require.NoError(t, err, "the old cluster's listing must not hide it")
	})
}

func TestReplacedClusterMovesToAnotherState(t *testing.T) {
	testutil.Slow(t)
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		old.terminate()
		next := s.start(1)
		next.commit(next.dial("runs"), "latest")
		next.terminate()
		old.run()
		old.awaitReasons(health.Replaced)

		old.Stop()
		old.Configs[0].State = "s3://states/other"
		old.run()
		old.commit(old.dial("runs"), "latest")
	})
}
