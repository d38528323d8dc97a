package integration

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A requestHook runs before a request to a store, and can delay it or make it fail.
type requestHook func(ctx context.Context, op string) error

func TestSuccessorHasTheState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(3)
		old.create(admin.NamespaceSpec{Name: "replicated"})
		s.write("other/0", "sample")
		old.create(admin.NamespaceSpec{Name: "dropped", Origin: "s3://files/other"})
		require.NoError(t, old.admin.DropNamespace(old.ctx, "dropped"))
		grants := []admin.Grant{{Namespace: "data", Read: true}}
		reader, _, err := old.admin.CreateToken(old.ctx, admin.TokenSpec{Name: "reader", Grants: grants})
		require.NoError(t, err)
		revoked, info, err := old.admin.CreateToken(old.ctx, admin.TokenSpec{Name: "revoked", Grants: grants})
		require.NoError(t, err)
		require.NoError(t, old.admin.RevokeToken(old.ctx, info.ID))
		first := old.requireSamples("v1", 20)
		s.write("data/train/new", "sample")
		second := old.listAndTag("v2")
		spec := old.Nodes[0].Cluster.Members.Spec()
		id := old.Nodes[0].Cluster.Namespaces.ByName("data").GetId()
		lastID := old.Nodes[0].Cluster.Namespaces.LastID()
		old.kill()

		s.write("data/train/unlisted", "sample")
		next := s.configure(3, func(cfg *server.Config) { cfg.Shards = 0 })
		setHook(next.files, func(_ context.Context, op string) error {
			assert.NotEqual(t, "list data", op)
			return nil
		})
		next.run()
		require.Equal(t, first, next.requireSamples("v1", 20))
		require.Equal(t, second, next.requireSamples(second, 21))
		_, err = next.dialAs("data", reader)
		require.NoError(t, err)
		require.False(t, next.holds(), "reads do not wait for the lease")
		next.awaitReasons(health.AwaitingLease)
		_, err = next.dialAs("data", revoked)
		require.ErrorIs(t, err, kvd.ErrDenied)

		n := next.Nodes[0]
		require.Equal(t, spec.GetHashSeed(), n.Cluster.Members.Spec().GetHashSeed())
		require.Equal(t, spec.GetGeneration()+1, n.Cluster.Members.Spec().GetGeneration())
		require.Equal(t, id, n.Cluster.Namespaces.ByName("data").GetId())
		require.Nil(t, n.Cluster.Namespaces.ByName("replicated"))
		require.Nil(t, n.Cluster.Namespaces.ByName("dropped"))

		next.awaitReasons()
		next.create(admin.NamespaceSpec{Name: "replicated"})
		require.Greater(t, next.MetaLeader().Cluster.Namespaces.ByName("replicated").GetId(), lastID+1)
	})
}

func TestSuccessorReportsPossibleLoss(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		runs := old.dial("runs")
		setHook(old.files, failWith(origin.ErrUnavailable))
		require.NoError(t, old.save(runs, "lost"))
		time.Sleep(3 * servertest.StateLease)
		old.kill()

		// The report survives a successor that fails too.
		for range 2 {
			next := s.start(1)
			next.awaitReasons(health.PossibleLoss)
			time.Sleep(2 * servertest.StateLease)
			next.kill()
		}
		next := s.start(1)
		next.awaitReasons(health.PossibleLoss)
		runs = next.dial("runs")
		require.ErrorIs(t, next.flush(runs, time.Minute), kvd.ErrPossibleLoss)
		next.acknowledgeLoss()

		// Writes that have long been uploaded are no loss.
		require.NoError(t, next.save(runs, "uploaded"))
		time.Sleep(2 * servertest.StateLease)
		next.kill()
		s.start(1).awaitReasons()
	})
}

func TestCleanStopReleasesTheLease(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(3)
		runs := old.dial("runs")
		s.write("runs/step-1", "checkpoint")
		_, err := runs.Listing(old.ctx, nil)
		require.NoError(t, err)
		require.NoError(t, old.save(runs, "step-2"))
		old.terminate()

		next := s.start(3)
		time.Sleep(time.Second)
		require.True(t, next.holds())
		next.awaitReasons()
		_, err = next.dial("runs").Get(next.ctx, []byte("step-2"))
		require.NoError(t, err, "the listing from before the upload must not hide it")

		// Nodes that stop one after the other release it too, but a rolling restart does not.
		rival := s.start(1)
		for i := range 3 {
			next.StopNode(i)
			next.MustStart(i)
		}
		require.False(t, rival.holds())
		next.StopNode(0)
		next.StopNode(1)
		time.Sleep(servertest.StateLease / 3)
		require.True(t, rival.holds())
	})
}

func TestSecondClusterOnlyReads(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		// Wall clocks decide nothing.
		skewed := func(offset time.Duration) func(*server.Config) {
			c := &servertest.SkewedClock{Clock: clock.System}
			c.Offset.Store(int64(offset))
			return func(cfg *server.Config) { cfg.Clock = c }
		}
		first := s.startFirst(1, skewed(-time.Hour))
		second := s.start(1, skewed(time.Hour))
		time.Sleep(3 * servertest.StateLease)
		require.Contains(t, second.awaitReasons(health.AwaitingLease), "is running")
		require.ErrorContains(t, second.save(second.dial("runs"), "refused"), "only serves reads")
		_, err := second.admin.CreateNamespace(second.ctx, admin.NamespaceSpec{Name: "refused"})
		require.ErrorIs(t, err, kvd.ErrAwaitingLease)

		s.write("data/train/new", "sample")
		ctx, cancel := context.WithTimeout(second.ctx, servertest.StateLease)
		defer cancel()
		second.requireSamples("", 21)
		_, err = second.dial("data").Tag(ctx, "refused", "")
		require.ErrorContains(t, err, "only serves reads")

		first.listAndTag("v2")
		require.NoError(t, first.dial("data").DeleteTag(first.ctx, "v1"))
		require.NoError(t, first.admin.DropNamespace(first.ctx, "runs"))
		first.terminate()
		second.awaitReasons()
		second.requireSamples("v2", 21)
		_, err = second.dial("data").At(second.ctx, "v1")
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		require.Nil(t, second.Nodes[0].Cluster.Namespaces.ByName("runs"))
	})
}

// Loading the state would bring the token back.
func TestRevocationWaitsForTheLease(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		first := s.startFirst(1)
		grants := []admin.Grant{{Namespace: "data", Read: true}}
		reader, info, err := first.admin.CreateToken(first.ctx, admin.TokenSpec{Name: "reader", Grants: grants})
		require.NoError(t, err)
		second := s.start(1)
		require.ErrorContains(t, second.admin.RevokeToken(second.ctx, info.ID), "only serves reads")
		require.NotNil(t, second.Nodes[0].Cluster.Tokens.Find(info.ID))

		first.terminate()
		second.awaitReasons()
		require.NoError(t, second.admin.RevokeToken(second.ctx, info.ID))
		_, err = second.dialAs("data", reader)
		require.ErrorIs(t, err, kvd.ErrDenied)
	})
}

// A paused cluster is one whose requests all stand still, and then go on as if no time had passed.
func TestReplacedClusterUploadsNothing(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(3)
		runs := old.dial("runs")
		setHook(old.files, failWith(origin.ErrUnavailable))
		require.NoError(t, old.save(runs, "stranded"))
		resume := make(chan struct{})
		setHook(old.states, func(_ context.Context, op string) error {
			if strings.HasPrefix(op, "put log/") {
				<-resume
			}
			return nil
		})

		next := s.start(1)
		next.awaitReasons(health.PossibleLoss)
		time.Sleep(6 * servertest.StateLease) // the number that the old cluster is about to create has been deleted
		setHook(old.files, func(_ context.Context, op string) error {
			assert.NotContains(t, op, "put ")
			return nil
		})
		time.Sleep(servertest.StateLease)
		close(resume)
		require.Contains(t, old.awaitReasons(health.Replaced), next.Nodes[0].ClusterID())
		require.ErrorIs(t, old.save(runs, "refused"), kvd.ErrReplaced)
		require.ErrorContains(t, old.flush(runs, time.Minute), "was replaced")
		_, err := old.dial("data").Tag(old.ctx, "refused", "")
		require.ErrorIs(t, err, kvd.ErrReplaced)
		_, err = old.admin.CreateNamespace(old.ctx, admin.NamespaceSpec{Name: "refused"})
		require.ErrorIs(t, err, kvd.ErrReplaced)
		old.requireSamples("v1", 20)
		require.NoError(t, next.save(next.dial("runs"), "accepted"))

		// That lasts, even without the setting and once the successor is gone.
		next.Stop()
		old.kill()
		for i := range old.Configs {
			old.Configs[i].State = ""
		}
		old.run()
		time.Sleep(2 * servertest.StateLease)
		old.awaitReasons(health.Replaced)
		require.False(t, s.has("runs/stranded"))
	})
}

// After a pause, the leader's requests have timed out, and it takes a moment to trust the bucket again.
func TestReplacedClusterRefusesWritesBeforeItsLeaderKnows(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		runs := old.dial("runs")
		setHook(old.states, failWith(origin.ErrUnavailable))
		s.start(1).awaitReasons()

		setHook(old.states, nil)
		require.ErrorIs(t, old.save(runs, "refused"), kvd.ErrReplaced)
	})
}

// stateFaults are the ways in which a whole state can be unreachable.
var stateFaults = map[string]requestHook{
	"hung":   neverAnswer,
	"down":   failWith(origin.ErrUnavailable),
	"denied": failWith(origin.ErrDenied),
}

func TestReplacedClusterRefusesWritesWithoutTheState(t *testing.T) {
	for name, hook := range stateFaults {
		t.Run(name, func(t *testing.T) {
			withSite(t, func(t *testing.T, s *site) {
				old := s.startFirst(1)
				runs := old.dial("runs")
				setHook(old.states, hook)
				s.start(1).awaitReasons()
				old.requireSaveTimesOut(runs, "refused")
			})
		})
	}
}

func TestClusterThatWasDownLearnsOfItsSuccessor(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		time.Sleep(2 * time.Minute) // it saves when its tokens were current
		old.kill()
		s.start(1).awaitReasons()
		old.run()
		require.ErrorIs(t, old.save(old.dial("runs"), "refused"), kvd.ErrReplaced)
		old.awaitReasons(health.Replaced)
		require.NotZero(t, old.Nodes[0].Access.Trust.Deadline(), "revocations go to the successor")
	})
}

func TestFirstWriterOfADirectoryOutlastsAnOutageOfTheState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		setHook(c.states, failWith(origin.ErrUnavailable))
		c.cfg.Writable = true
		writer := c.dial("s3://files/other/")
		setHook(c.states, nil)
		require.NoError(t, c.save(writer, "model"))
		require.NoError(t, c.flush(writer, time.Minute))
		require.True(t, s.has("other/model"))
	})
}

func TestUnreachableState(t *testing.T) {
	for name, hook := range stateFaults {
		t.Run(name, func(t *testing.T) {
			withSite(t, func(t *testing.T, s *site) {
				c := s.startFirst(1)
				_, info, err := c.admin.CreateToken(c.ctx,
					admin.TokenSpec{Name: "reader", Grants: []admin.Grant{{Namespace: "*", Read: true}}})
				require.NoError(t, err)
				setHook(c.states, hook)
				runs := c.dial("runs")
				c.requireSaveTimesOut(runs, "waits")
				_, err = c.dial("data").Tag(c.ctx, "late", "")
				require.ErrorIs(t, err, kvd.ErrNotSaved)
				require.ErrorIs(t, c.admin.RevokeToken(c.ctx, info.ID), kvd.ErrNotSaved)
				require.ErrorIs(t, c.admin.RevokeToken(c.ctx, info.ID), kvd.ErrNotSaved, "a repeated revocation")
				s.write("other/0", "sample")
				_, err = c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "late", Origin: "s3://files/other"})
				require.ErrorIs(t, err, kvd.ErrNotSaved)
				_, err = c.admin.UpdateNamespace(c.ctx, "default", admin.NamespaceUpdate{})
				require.ErrorIs(t, err, kvd.ErrNotSaved, "an empty update waits for the earlier changes")
				c.awaitReasons(health.StateFailing)

				c.kill()
				c.run()
				c.requireSamples("late", 20)
				require.False(t, s.has("runs/waits"))

				setHook(c.states, nil)
				require.NoError(t, c.flush(c.dial("runs"), time.Minute))
				time.Sleep(servertest.StateLease)
				c.awaitReasons()
				c.kill()
				next := s.start(1)
				next.requireSamples("late", 20)
				require.NotNil(t, next.Nodes[0].Cluster.Namespaces.ByName("late"))
				require.Nil(t, next.Nodes[0].Cluster.Tokens.Find(info.ID))
			})
		})
	}
}

func TestListingDoesNotNeedTheState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		setHook(c.states, failWith(origin.ErrUnavailable))
		s.write("data/train/new", "sample")
		c.requireSamples("", 21)
	})
}

func TestSlowState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		setHook(c.states, func(context.Context, string) error {
			time.Sleep(time.Second)
			return nil
		})
		rival := s.start(1)
		runs := c.dial("runs")
		require.NoError(t, c.save(runs, "slow"))
		require.NoError(t, c.flush(runs, time.Minute))
		time.Sleep(3 * servertest.StateLease)
		require.False(t, rival.holds())
		c.awaitReasons()
	})
}

// The first write after an idle period needs a new lease record. It must get one within a client's
// default timeout, whichever request of a renewal is in flight.
func TestWriteDuringASlowRenewal(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		setHook(c.states, func(context.Context, string) error {
			time.Sleep(time.Second)
			return nil
		})
		runs := c.dial("runs")
		for offset := 100 * time.Millisecond; offset < 4*time.Second; offset += time.Second / 2 {
			time.Sleep(2*servertest.StateLease + offset)
			require.NoError(t, c.save(runs, offset.String()), "at offset %v", offset)
		}
	})
}

func TestLeaderThatCannotUseTheStateTransfersLeadership(t *testing.T) {
	faults := map[string]func(*testing.T, *hookedStore){
		"hung":      func(_ *testing.T, s *hookedStore) { s.hook.Store(new(requestHook(neverAnswer))) },
		"denied":    func(_ *testing.T, s *hookedStore) { s.hook.Store(new(failWith(origin.ErrDenied))) },
		"unmounted": func(t *testing.T, s *hookedStore) { s.dir.Store(new(t.TempDir())) },
	}
	for name, inject := range faults {
		t.Run(name, func(t *testing.T) {
			testutil.Slow(t)
			withSite(t, func(t *testing.T, s *site) {
				c := s.startFirst(3)
				c.LeadMeta(0)
				inject(t, &c.states[0])
				runs := c.dial("runs")
				// The write waits for the transfer, before which a renewal and a probe may time out.
				ctx, cancel := context.WithTimeout(c.ctx, 25*time.Second)
				defer cancel()
				_, err := runs.Put(ctx, []byte("step-1"), []byte("checkpoint"))
				require.NoError(t, err)
				require.NoError(t, c.flush(runs, time.Minute))
				require.NotSame(t, c.Nodes[0], c.MetaLeader())
				c.awaitReasons()
				c.listAndTag("v2")
				if dir := *c.states[0].dir.Load(); dir != s.states {
					require.NoDirExists(t, filepath.Join(dir, "main"))
				}
			})
		})
	}
}

// A damaged snapshot is found before the cluster is created, and a damaged index after. Package state
// tests the other kinds of damage.
func TestInvalidStateIsRefused(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		first := s.startFirst(1)
		time.Sleep(3 * servertest.StateLease) // only the blobs in use remain
		first.terminate()
		intact := s.states
		requireRefused := func(want string, damage func()) {
			t.Helper()
			s.states = t.TempDir()
			require.NoError(t, os.CopyFS(s.states, os.DirFS(intact)))
			damage()
			before := s.contents()
			c := s.configure(1)
			err := c.StartNode(0)
			require.ErrorIs(t, err, server.ErrRefused)
			require.ErrorContains(t, err, want)
			require.Equal(t, before, s.contents())
		}
		flip := func(path string) {
			data, err := os.ReadFile(path)
			require.NoError(t, err)
			data[len(data)-1] ^= 1
			require.NoError(t, os.WriteFile(path, data, 0o600))
		}

		require.Len(t, s.objects("blobs"), 2, "a snapshot and an index")
		for i := range 2 {
			requireRefused("is damaged", func() { flip(s.objects("blobs")[i]) })
			requireRefused("is missing", func() { require.NoError(t, os.Remove(s.objects("blobs")[i])) })
		}
	})
}

func TestRunningClusterGetsAState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		s.startFirst(1).terminate()
		before := s.contents()
		c := s.startFirst(1, func(cfg *server.Config) { cfg.State = "" })
		s.write("data/train/new", "sample")
		c.listAndTag("own")
		restartWith := func(state string) {
			c.Stop()
			c.Configs[0].State = state
			c.run()
		}
		restartWith("s3://states/main")
		require.Contains(t, c.awaitReasons(health.AwaitingLease, health.StateFailing), "not related to this cluster")
		require.NoError(t, c.save(c.dial("runs"), "step-1"), "a state that is not in use stops nothing")
		c.requireSamples("own", 21)
		require.Equal(t, before, s.contents())

		restartWith("s3://files/data/state")
		require.Contains(t, c.awaitReasons(health.AwaitingLease, health.StateFailing), "overlaps")

		restartWith("s3://states/other")
		c.awaitReasons()
		for _, covering := range []string{"s3://states", "s3://states/other", "s3://states/other/blobs"} {
			_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "leak", Origin: covering})
			require.ErrorContains(t, err, "overlaps")
		}
		c.terminate()
		s.start(1, func(cfg *server.Config) { cfg.State = "s3://states/other" }).requireSamples("own", 21)
	})
}

func TestIndexesAreReadFromTheState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		cache := c.Nodes[c.AddCacheNodes(1)[0]]
		id := c.Nodes[0].Cluster.Namespaces.ByName("data").GetId()
		catalog, err := cache.Cache.Catalogs.Read(c.ctx, id)
		require.NoError(t, err)
		indexID := catalog.Revisions[0].Index
		requireIndex := func(n *servertest.Node) {
			reader := index.NewReader(n.Cache.Catalogs.OpenIndex(id, indexID), index.NewCache(1<<20))
			entries, err := index.NewView(reader).Find(c.ctx, []string{"train/7"})
			require.NoError(t, err)
			require.EqualValues(t, len("sample"), entries[0].Size)
		}
		op := &kvdv1.DeleteOp{NamespaceId: id, Key: layout.IndexKey(id, indexID)}
		_, err = c.Nodes[0].Store.KV.WriteRecord(c.ctx, &kvdv1.WriteRecordRequest{
			Shard:   c.ShardOf(op.Key),
			Command: &kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}},
		})
		require.NoError(t, err)
		requireIndex(c.Nodes[0])
		_, err = c.Nodes[0].Cache.Catalogs.OpenIndex(id, indexID+1).Size(c.ctx)
		require.ErrorIs(t, err, index.ErrDamaged)
		_, err = c.Nodes[0].Cache.Catalogs.OpenIndex(id+1, indexID).Size(c.ctx)
		require.ErrorIs(t, err, index.ErrDamaged, "the index belongs to another namespace")
		c.StopNode(0)
		requireIndex(cache)
		began := time.Now()
		requireIndex(cache)
		require.Less(t, time.Since(began), time.Second, "a node waits for the replicas only once, in virtual time")
	})
}

func TestJobsOutliveTheirCluster(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		caches := c.AddCacheNodes(2)
		running, err := c.dial("data").At(c.ctx, "v1")
		require.NoError(t, err)
		s.write("data/train/new", "sample")
		c.listAndTag("v2")
		setHook(c.files, func(_ context.Context, op string) error {
			assert.NotEqual(t, "list data", op)
			return nil
		})

		// Nobody has read an index yet.
		c.StopNode(0)
		c.requireEpoch(running, 20)
		c.StopNode(caches[0])
		c.MustStart(caches[0])
		c.cfg.Endpoints = append(c.cfg.Endpoints, c.Nodes[caches[0]].Address())
		c.requireSamples("v1", 20)
		setHook(c.files, nil)
		c.requireSamples("", 21) // the listing equals a stored revision

		// The successor is the later cluster, whatever its clock says.
		behind := &servertest.SkewedClock{Clock: clock.System}
		behind.Offset.Store(int64(-2 * time.Minute))
		c.Configs[0].Clock = behind
		c.Configs[0].DataDir = t.TempDir()
		c.MustStart(0)
		for _, i := range caches {
			require.ErrorIs(t, <-c.Nodes[i].Fatal(), membership.ErrReplaced)
			require.ErrorIs(t, c.Nodes[i].Stop(c.ctx), server.ErrRestart)
			c.StopNode(i)
			c.MustStart(i)
		}
		c.requireEpoch(running, 20)
		require.Equal(t, c.Nodes[0].ClusterID(), running.ClusterID())
		c.requireSamples("", 21)
	})
}

func TestMistypedState(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		c := s.startFirst(1)
		grants := []admin.Grant{{Namespace: "data", Read: true}}
		token, _, err := c.admin.CreateToken(c.ctx, admin.TokenSpec{Name: "job", Grants: grants})
		require.NoError(t, err)
		running, err := c.dialAs("data", token)
		require.NoError(t, err)
		c.requireEpoch(running, 20)
		startEmpty := func(state string) string {
			var log servertest.LogBuffer
			c.kill()
			c.Configs[0].DataDir = t.TempDir()
			c.Configs[0].State = state
			c.Configs[0].Logger = slog.New(slog.NewTextHandler(&log, nil))
			c.MustStart(0)
			time.Sleep(5 * time.Second)
			return log.String()
		}

		require.Regexp(t, "WARN.*no cluster has used this state.*states/typo", startEmpty("s3://states/typo"))
		_, err = running.Get(c.ctx, []byte("train/unread"))
		require.ErrorIs(t, err, kvd.ErrWrongCluster)
		require.Regexp(t, "check the client's endpoints.*began with an empty --state.*nothing to keep", err.Error())

		require.NotContains(t, startEmpty("s3://states/main"), "no cluster has used this state")
		c.requireEpoch(running, 20)
	})
}

func TestHoldersUploadOnlyUnderTheLease(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		holders := make([]hookedStore, 1)
		old.AddCacheNodes(2, func(cfg *server.Config) {
			cfg.Stores = []origin.Store{holders[0].define("files", s.files), cfg.Stores[1]}
		})
		failParts := func(count *atomic.Int64) requestHook {
			return func(ctx context.Context, op string) error {
				if !strings.HasPrefix(op, "part ") {
					return nil
				}
				count.Add(1)
				return failWith(origin.ErrUnavailable)(ctx, op)
			}
		}
		var fromServer, fromHolders atomic.Int64
		setHook(old.files, failParts(&fromServer))
		setHook(holders, failParts(&fromHolders))
		runs := old.dial("runs")
		large := make([]byte, origin.PartSize(0)+1)
		_, err := runs.Put(old.ctx, []byte("stranded"), large)
		require.NoError(t, err)
		time.Sleep(2 * servertest.StateLease)
		require.NotZero(t, fromHolders.Load())

		// The old cluster has not learned that it is replaced.
		setHook(old.states, neverAnswer)
		next := s.start(1)
		next.awaitReasons(health.PossibleLoss)
		sent := fromServer.Load() + fromHolders.Load()
		time.Sleep(2 * servertest.StateLease)
		setHook(old.states, nil)
		old.awaitReasons(health.Replaced)
		_, err = runs.Put(old.ctx, []byte("refused"), large)
		require.ErrorIs(t, err, kvd.ErrReplaced)
		time.Sleep(servertest.StateLease)
		require.Equal(t, sent, fromServer.Load()+fromHolders.Load())
	})
}

func TestRecoveredClusterTakesTheStateOver(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		old := s.startFirst(1)
		setHook(old.files, failWith(origin.ErrUnavailable))
		require.NoError(t, old.save(old.dial("runs"), "salvaged"))
		grants := []admin.Grant{{Namespace: "*", Read: true}}
		_, kept, err := old.admin.CreateToken(old.ctx, admin.TokenSpec{Name: "kept", Grants: grants})
		require.NoError(t, err)
		_, revoked, err := old.admin.CreateToken(old.ctx, admin.TokenSpec{Name: "revoked", Grants: grants})
		require.NoError(t, err)
		setHook(old.states, failWith(origin.ErrDenied))
		require.ErrorIs(t, old.admin.RevokeToken(old.ctx, revoked.ID), kvd.ErrNotSaved)
		old.kill()

		c := s.configure(1)
		_, err = server.Recover(c.ctx, []string{old.Configs[0].DataDir}, c.Configs[0].DataDir)
		require.NoError(t, err)
		c.run()
		c.requireSamples("v1", 20)
		c.awaitReasons(health.AwaitingLease)
		require.False(t, s.has("runs/salvaged"))
		c.awaitReasons()
		require.NoError(t, c.flush(c.dial("runs"), time.Minute))
		require.True(t, s.has("runs/salvaged"))
		require.NotNil(t, c.Nodes[0].Cluster.Tokens.Find(kept.ID))
		require.Nil(t, c.Nodes[0].Cluster.Tokens.Find(revoked.ID))
	})
}

// Clusters come, go and lose the state at random, while each tries to write.
func TestOneClusterUploadsAtATime(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		var mu sync.Mutex
		var uploaders []*stateCluster // in the order of their first uploads
		var writers sync.WaitGroup
		done := make(chan struct{})
		join := func(c *stateCluster) *stateCluster {
			setHook(c.files, func(_ context.Context, op string) error {
				mu.Lock()
				defer mu.Unlock()
				if strings.HasPrefix(op, "put step") && !slices.Contains(uploaders, c) {
					uploaders = append(uploaders, c)
				} else if strings.HasPrefix(op, "put step") {
					assert.Same(t, uploaders[len(uploaders)-1], c, "a cluster uploads after its successor")
				}
				return nil
			})
			runs := c.dial("runs")
			name := c.Nodes[0].ClusterID()
			writers.Go(func() {
				for i := 0; ; i++ {
					select {
					case <-done:
						return
					case <-time.After(700 * time.Millisecond):
					}
					if errors.Is(c.save(runs, fmt.Sprint("step-", name, i)), kvd.ErrReplaced) {
						return
					}
				}
			})
			return c
		}
		delayed := func(seed uint64) requestHook {
			var requests atomic.Uint64
			return func(context.Context, string) error {
				delay := rand.New(rand.NewPCG(seed, requests.Add(1))).ExpFloat64()
				time.Sleep(time.Duration(delay * delay * float64(time.Second)))
				return nil
			}
		}
		clusters := []*stateCluster{join(s.startFirst(1))}
		successors := 4
		if testutil.Brief() {
			successors = 2
		}
		// The faults can keep a cluster from the state for as long as it holds the lease, and then it
		// rightly uploads nothing. The order of uploads is only tested if several clusters upload, so
		// further successors start until they have.
		const maxSuccessors = 16
		enoughUploaders := func() bool {
			mu.Lock()
			defer mu.Unlock()
			return len(uploaders) > successors/2
		}
		for started := range maxSuccessors {
			if started >= successors && enoughUploaders() {
				break
			}
			clusters = append(clusters, join(s.start(1)))
			for range 4 {
				for _, c := range clusters {
					setHook(c.states,
						servertest.OneOf(rng, nil, nil, neverAnswer, failWith(origin.ErrUnavailable), delayed(rng.Uint64())))
				}
				time.Sleep(time.Duration(rng.Int64N(int64(2 * servertest.StateLease))))
			}
			// Whoever holds the lease loses it.
			for _, c := range clusters {
				setHook(c.states, nil)
				if c.holds() {
					setHook(c.states, neverAnswer)
				}
			}
			time.Sleep(2 * servertest.StateLease)
		}
		close(done)
		writers.Wait()
		for _, c := range clusters {
			c.kill()
		}
		require.Greater(t, len(uploaders), successors/2)
	})
}

func TestOnlyOneClusterOfAStateGrantsLocks(t *testing.T) {
	withSite(t, func(t *testing.T, s *site) {
		key := []byte("leader")
		first := s.startFirst(1)
		require.NoError(t, first.dial("runs").SetLock(first.ctx, key, core.Exclusive))
		old, err := first.dial("default").Lock(first.ctx, key)
		require.NoError(t, err)

		second := s.start(1)
		time.Sleep(3 * servertest.StateLease)
		sdk := second.dial("runs")
		ctx, cancel := context.WithTimeout(second.ctx, servertest.StateLease)
		defer cancel()
		err = sdk.SetLock(ctx, key, core.Exclusive)
		require.ErrorContains(t, err, "only serves reads")
		require.NoError(t, old.Unlock(first.ctx))

		first.terminate()
		require.NoError(t, sdk.SetLock(second.ctx, key, core.Exclusive))
		next, err := second.dial("default").Lock(second.ctx, key)
		require.NoError(t, err)
		require.Greater(t, next.Token(), old.Token())
	})
}
