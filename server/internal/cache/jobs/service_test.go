package jobs

import (
	"cmp"
	"context"
	"iter"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A fixture has two nodes, and a namespace whose origin has been listed once. It implements the
// nodes' origin and the state in the bucket.
type fixture struct {
	Cache   // listings need only the origin
	t       *testing.T
	ctx     context.Context
	cluster *clustertest.Cluster
	ns      *kvdv1.NamespaceInfo
	// Only the leader sends heartbeats and supervises, so the jobs of the other look abandoned.
	leader, silent *Service
	initial        string // the ID of the first revision

	objects atomic.Pointer[sortedKeys]
	// afterScan is called once, at the end of a listing, and can make that fail.
	afterScan         atomic.Pointer[func(context.Context) error]
	leaseErr, saveErr error
}

func newFixture(t *testing.T) *fixture {
	const leader, silent, nodes = 1, 2, 2
	f := &fixture{t: t, ctx: auth.NewContext(t.Context(), auth.Principal{Unrestricted: true})}
	f.cluster = clustertest.New(t, nodes)
	f.ns = f.cluster.CreateNamespace(&kvdv1.NamespaceInfo{Name: "dataset", Origin: "s3://dataset/"})
	f.leader = f.startNode(leader)
	f.silent = f.startNode(silent)
	f.leader.cfg.Life.Go(f.leader.Run)
	f.setObjects("a", "b", "c", "d")
	require.NoError(t, f.run(newJob(kvdv1.Job_KIND_LIST)))
	f.initial = f.latest()
	require.NotEmpty(t, f.initial)
	return f
}

func (f *fixture) startNode(id uint64) *Service {
	n := f.cluster.StartNode(id)
	s := New(Config{
		NodeID:     id,
		ScratchDir: f.t.TempDir(),
		Namespaces: n.Meta.Namespaces,
		Directory:  n.Meta,
		Catalogs:   n.Catalogs,
		Cache:      f,
		State:      f,
		Life:       n.Life,
		Clock:      clock.System,
		Logger:     n.Logger,
	})
	kvdv1.RegisterRevisionsServer(n, s)
	return s
}

func (f *fixture) Origin(*kvdv1.NamespaceInfo) (readthrough.Origin, error) { return f, nil }
func (f *fixture) HasSnapshots(context.Context) bool                       { return false }
func (f *fixture) CheckChange() error                                      { return f.leaseErr }
func (f *fixture) AwaitSaved(context.Context, uint32) error                { return f.saveErr }

func (f *fixture) Scan(ctx context.Context, prefix string, shallow bool) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		for o, err := range f.objects.Load().Scan(ctx, prefix, shallow) {
			o.Version = "1"
			if !yield(o, err) {
				return
			}
		}
		if after := f.afterScan.Swap(nil); after != nil {
			if err := (*after)(ctx); err != nil {
				yield(origin.Object{}, err)
			}
		}
	}
}

func (f *fixture) setObjects(keys ...string) { f.objects.Store(&sortedKeys{keys: keys}) }

func newJob(kind kvdv1.Job_Kind) *kvdv1.Job { return &kvdv1.Job{Id: newID(), Kind: kind} }

// run starts or joins a job, and returns its outcome.
func (f *fixture) run(want *kvdv1.Job) error {
	j, err := f.leader.await(f.ctx, f.ns, want, func(*kvdv1.Job) {})
	require.NoError(f.t, err)
	if j.GetError() != nil {
		return rpcerr.FromItem(j.GetError())
	}
	return nil
}

func (f *fixture) list() error { return f.run(newJob(kvdv1.Job_KIND_LIST)) }

// startPausedListing starts a listing that finds a change, and stands still before it publishes that.
func (f *fixture) startPausedListing(s *Service) (j *kvdv1.Job, resume func()) {
	paused, cancel := context.WithCancel(f.ctx)
	f.afterScan.Store(new(func(context.Context) error {
		<-paused.Done()
		return nil
	}))
	f.setObjects("a", "b", "c", "d", "seen-before-the-pause")
	j, err := s.start(f.ctx, f.ns, newJob(kvdv1.Job_KIND_LIST))
	require.NoError(f.t, err)
	synctest.Wait()
	f.setObjects("a", "b", "c", "d")
	return j, func() {
		cancel()
		time.Sleep(heartbeatInterval) // The job backs off if its update conflicts with a heartbeat.
		synctest.Wait()
	}
}

func (f *fixture) catalog() catalog.Catalog {
	c, err := f.leader.cfg.Catalogs.Read(f.ctx, f.ns.GetId())
	require.NoError(f.t, err)
	return c
}

func (f *fixture) latest() string { return f.catalog().Latest(nil).GetId() }

func TestFailedListingAddsNoRevision(t *testing.T) {
	clustertest.RunCases(t, map[string]func(context.Context) error{
		"unavailable": func(context.Context) error { return origin.ErrUnavailable },
		"denied":      func(context.Context) error { return origin.ErrDenied },
	}, func(t *testing.T, fail func(context.Context) error) {
		f := newFixture(t)
		f.setObjects("a", "b", "c")
		f.afterScan.Store(&fail)
		require.Error(t, f.list())
		require.Equal(t, f.initial, f.latest())
		require.NoError(t, f.list())
		require.NotEqual(t, f.initial, f.latest())
	})
}

func TestLateListingPublishesNothing(t *testing.T) {
	clustertest.RunCases(t, map[string]func(*fixture, *kvdv1.Job){
		"finished by the leader": func(f *fixture, j *kvdv1.Job) { require.NoError(f.t, f.run(j)) },
		"running on the leader": func(f *fixture, j *kvdv1.Job) {
			f.afterScan.Store(new(func(ctx context.Context) error {
				<-ctx.Done()
				return ctx.Err()
			}))
			testutil.Eventually(f.t, "the takeover", func() bool { return f.catalog().Job(j.Id).Attempt != j.Attempt })
		},
		"canceled": func(f *fixture, j *kvdv1.Job) {
			_, err := f.leader.CancelJob(f.ctx, &kvdv1.CancelJobRequest{NamespaceId: f.ns.GetId(), Id: j.Id})
			require.NoError(f.t, err)
		},
	}, func(t *testing.T, meanwhile func(*fixture, *kvdv1.Job)) {
		f := newFixture(t)
		j, resume := f.startPausedListing(f.silent)
		meanwhile(f, j)
		resume()
		require.Equal(t, f.initial, f.latest())
	})
}

func TestSlowJobWithHeartbeatsIsLeftToFinish(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		_, resume := f.startPausedListing(f.leader)
		time.Sleep(2 * takeoverAfter)
		resume()
		require.NotEqual(t, f.initial, f.latest())
	})
}

func TestJobsAndReadersOutliveALossOfQuorum(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const outage = time.Minute // outlasts the router's retries
		f := newFixture(t)
		j, resume := f.startPausedListing(f.leader)
		f.cluster.Shard.SetError(clustertest.ErrNoQuorum)
		resume()
		time.Sleep(outage)

		resp, err := f.silent.GetCatalog(f.ctx, &kvdv1.GetCatalogRequest{NamespaceId: f.ns.GetId()})
		require.NoError(t, err)
		require.Equal(t, f.initial, catalog.Catalog{Catalog: resp.GetCatalog()}.Latest(nil).GetId())
		require.Equal(t, []string{f.ns.GetName()}, f.silent.ReadWithoutQuorum())

		f.cluster.Shard.SetError(nil)
		require.NoError(t, f.run(j))
	})
}

func TestTagSucceedsOnlyIfItIsSaved(t *testing.T) {
	type test struct {
		leaseErr, saveErr error
		wantTag           bool
	}
	clustertest.RunCases(t, map[string]test{
		"saved":       {wantTag: true},
		"no lease":    {leaseErr: rpcerr.New(kvdv1.ErrorDetail_REASON_AWAITING_LEASE, "injected")},
		"save failed": {saveErr: rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_SAVED, "injected"), wantTag: true},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		f.leaseErr = test.leaseErr
		f.saveErr = test.saveErr
		req := &kvdv1.TagRequest{NamespaceId: f.ns.GetId(), Name: "v1", Revision: f.initial}
		wantErr := cmp.Or(test.leaseErr, test.saveErr)
		for _, attempt := range []string{"first", "retry"} {
			_, err := f.leader.Tag(f.ctx, req)
			require.ErrorIs(t, err, wantErr, attempt)
		}
		resp, err := f.leader.ListTags(f.ctx, &kvdv1.ListTagsRequest{NamespaceId: f.ns.GetId()})
		require.NoError(t, err)
		require.Equal(t, test.wantTag, len(resp.GetTags()) == 1)
		_, err = f.leader.DeleteTag(f.ctx, req)
		require.ErrorIs(t, err, wantErr)
	})
}

func TestRevisionIsFoundOrRefused(t *testing.T) {
	type test struct {
		dropped, originChanged bool
		wantReason             kvdv1.ErrorDetail_Reason
	}
	clustertest.RunCases(t, map[string]test{
		"in another namespace": {originChanged: true},
		"in the origin":        {dropped: true},
		"nowhere":              {dropped: true, originChanged: true, wantReason: kvdv1.ErrorDetail_REASON_UNKNOWN_REVISION},
	}, func(t *testing.T, test test) {
		f := newFixture(t)
		if test.dropped {
			f.cluster.ChangeNamespace(&kvdv1.NamespaceOp{Drop: f.ns.GetId()})
		}
		if test.originChanged {
			f.setObjects("other")
		}
		f.ns = f.cluster.CreateNamespace(&kvdv1.NamespaceInfo{Name: "second", Origin: f.ns.GetOrigin()})
		j := newJob(kvdv1.Job_KIND_FIND)
		j.Progress = &kvdv1.JobProgress{Revision: f.initial}
		err := f.run(j)
		clustertest.RequireReason(t, test.wantReason, err)
		require.Equal(t, err == nil, f.catalog().Revision(f.initial) != nil)
	})
}

func TestLongListingsDoNotDelayAnother(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		f := newFixture(t)
		for range maxParallelListings + 1 {
			_, resume := f.startPausedListing(f.leader)
			defer resume()
			require.Nil(t, f.afterScan.Load(), "the listing has reached the origin")
		}
		f.setObjects("other")
		require.NoError(t, f.list())
		require.EqualValues(t, 1, f.catalog().Latest(nil).GetObjects())
	})
}
