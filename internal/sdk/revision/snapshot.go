package revision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/index"
)

// leaseInterval is how often a snapshot that is in use renews its lease, which lasts many hours.
const leaseInterval = time.Hour

// Snapshot reads one revision. It is safe for concurrent use.
type Snapshot struct {
	ID     string // empty if the prefix had no objects
	Prefix string

	store *Store
	view  atomic.Pointer[index.View] // replaced only by one with the same entries
	lease *lease                     // nil unless one of the catalog's revisions contains the entries
}

// A lease keeps one of the catalog's revisions from being collected. The snapshots inside that
// revision share it.
type lease struct {
	record string
	due    atomic.Int64 // the time of the next renewal, on the scale of Cluster.Nanos
}

// View returns the revision's entries. Use the result only to ask which keys the revision covers.
// To read entries, call Read, which recovers from a damaged index.
func (s *Snapshot) View() index.View { return *s.view.Load() }

// Read calls f with the revision's entries. If f fails because the index is damaged or gone, Read
// calls it once more with the index that the catalog now has for the revision.
func (s *Snapshot) Read(ctx context.Context, f func(index.View) error) error {
	err := f(s.View())
	if !errors.Is(err, index.ErrDamaged) || s.lease == nil {
		return err
	}
	if c, readErr := s.store.Catalog(ctx, read.Newest); readErr == nil {
		if err := s.reopen(ctx, c); err != nil {
			return err
		}
		err = f(s.View())
	}
	if errors.Is(err, index.ErrDamaged) {
		return fmt.Errorf("read the listing: %w: %v; to list your URL again, run kvctl warm --status on it",
			kvd.ErrDamagedIndex, err)
	}
	return err
}

// reopen switches to the index that a catalog has for the snapshot. If the revision has been
// collected, reopen has a node search for it and store it again.
func (s *Snapshot) reopen(ctx context.Context, c *kvdv1.Catalog) error {
	if r := cmp.Or(Find(c, s.ID), Find(c, s.lease.record)); r != nil {
		s.view.Store(new(s.store.viewOf(r).Prefix(s.Prefix)))
		return nil
	}
	s.store.forget(s.ID)
	found, err := s.store.find(ctx, s.ID, s.Prefix)
	if err != nil {
		return fmt.Errorf("replace a revision that has been collected: %w", err)
	}
	s.view.Store(new(found.View()))
	return nil
}

// Describe returns the revision of a prefix that s covers.
func (s *Snapshot) Describe(ctx context.Context, prefix string) (r index.Revision, err error) {
	err = s.Read(ctx, func(view index.View) error {
		r, err = view.Revision(ctx, s.store.origin(), prefix)
		return err
	})
	return r, err
}

// Narrow returns the revision of a prefix that lies inside s. If s does not cover the prefix,
// Narrow returns s.
func (s *Snapshot) Narrow(ctx context.Context, prefix string) (*Snapshot, error) {
	if !s.View().Covers(prefix) || (s.ID != "" && prefix == s.Prefix) {
		return s, nil
	}
	r, err := s.Describe(ctx, prefix)
	if err != nil {
		return nil, err
	}
	narrowed := &Snapshot{ID: r.ID, Prefix: prefix, store: s.store, lease: s.lease}
	narrowed.view.Store(new(s.View().Prefix(prefix)))
	if narrowed.lease != nil {
		s.store.remember(narrowed)
	}
	return narrowed, nil
}

// Find looks for the revision with an ID among s and those revisions inside s whose prefixes
// contain scope. It returns nil if none has the ID.
func (s *Snapshot) Find(ctx context.Context, id, scope string) (*Snapshot, error) {
	if s.ID == id {
		return s, nil
	}
	for _, prefix := range index.RevisionPrefixes(id, s.store.origin(), scope) {
		narrowed, err := s.Narrow(ctx, prefix)
		if err != nil || narrowed.ID == id {
			return narrowed, err
		}
	}
	return nil, nil
}

// Hold keeps the revision from being collected for some hours. It is cheap and does not wait, so
// call it on every use. A failure is ignored, because revisions are also retained without a lease.
func (s *Snapshot) Hold() {
	if s.lease == nil {
		return
	}
	cluster := s.store.cluster
	due := s.lease.due.Load()
	now := cluster.Nanos()
	if now < due || !s.lease.due.CompareAndSwap(due, now+int64(leaseInterval)) {
		return
	}
	cluster.Go(func() {
		req := &kvdv1.LeaseRequest{NamespaceId: cluster.Namespace().ID, Revision: s.lease.record}
		_ = s.store.call(cluster.Context(), "lease", func(ctx context.Context, c kvdv1.RevisionsClient) error {
			_, err := c.Lease(ctx, req)
			return err
		})
	})
}

// Call sends a request that changes the catalog, with retries.
func (s *Store) Call(ctx context.Context, op string, rpc func(context.Context, kvdv1.RevisionsClient) error) error {
	err := s.call(ctx, op, rpc)
	if err == nil {
		s.endOutage(s.outage.Load()) // the next read must see the change
	}
	return err
}

func (s *Store) call(ctx context.Context, op string, rpc func(context.Context, kvdv1.RevisionsClient) error) error {
	return owner.Call(ctx, s.cluster, op, nil, func(call *conn.CacheCall) error { return call.Revisions(rpc) })
}

// Versioning has a node ask the origin whether it keeps noncurrent versions.
func (s *Store) Versioning(ctx context.Context) (resp *kvdv1.GetVersioningResponse, err error) {
	req := &kvdv1.GetVersioningRequest{NamespaceId: s.cluster.Namespace().ID, Prefix: s.cluster.Namespace().Prefix}
	err = owner.Call(ctx, s.cluster, "get versioning", nil, func(call *conn.CacheCall) (err error) {
		resp, err = call.GetVersioning(req)
		return err
	})
	return resp, err
}

// RunJob starts a job and waits for it to finish. It passes the job's states to progress, which may
// be nil, and returns the last one that it has seen. The job's own failure is returned as an error.
func (s *Store) RunJob(ctx context.Context, op string, want *kvdv1.Job, progress func(*kvdv1.Job)) (*kvdv1.Job, error) {
	req := &kvdv1.RunJobRequest{NamespaceId: s.cluster.Namespace().ID, Job: want}
	return s.runJob(ctx, op, req, progress)
}

func (s *Store) runJob(
	ctx context.Context, op string, req *kvdv1.RunJobRequest, progress func(*kvdv1.Job),
) (*kvdv1.Job, error) {
	asked := time.Now()
	want := req.Job
	want.Id = rand.Uint64() | 1
	var latest *kvdv1.Job
	for {
		heartbeats := latest.GetHeartbeats()
		err := owner.Call(ctx, s.cluster, op, want.Prefix, func(call *conn.CacheCall) error {
			req.MaxAgeMs = time.Since(asked).Milliseconds()
			_, err := call.RunJob(req, func(j *kvdv1.Job) {
				if j.GetProgress().GetObjects() != latest.GetProgress().GetObjects() {
					traceProgress(ctx)
				}
				latest = j
				if progress != nil {
					progress(j)
				}
			})
			listed := latest.GetProgress().GetRevision() != "" && want.Kind != kvdv1.Job_KIND_FIND
			if err != nil || listed || !errors.Is(JobError(latest), kvd.ErrOrigin) {
				return err
			}
			// The node could not list the origin. A new job on another node may succeed.
			want.Id = rand.Uint64() | 1
			return JobError(latest)
		})
		if err == nil {
			break
		}
		// owner.Call stops retrying a fixed time after it began, and a long job can use up that
		// time before its node fails. If the job has sent heartbeats during this call, the loop
		// therefore makes a new call, which can move to another node.
		if ctx.Err() != nil || !conn.NodeFault(err) || latest.GetHeartbeats() == heartbeats {
			return latest, err
		}
	}
	if !req.DryRun {
		s.endOutage(s.outage.Load()) // the next read must see the job's result
	}
	if err := JobError(latest); err != nil {
		return latest, fmt.Errorf("%s: %w", op, err)
	}
	return latest, nil
}

type jobTraceKey struct{}

// WithJobTrace returns a context that reports the progress of jobs, in the manner of package httptrace.
func WithJobTrace(ctx context.Context, advanced func()) context.Context {
	return context.WithValue(ctx, jobTraceKey{}, advanced)
}

func traceProgress(ctx context.Context) {
	if advanced, ok := ctx.Value(jobTraceKey{}).(func()); ok {
		advanced()
	}
}

// JobError returns the error that a job ended with, or nil.
func JobError(j *kvdv1.Job) error {
	if j.GetError() == nil {
		return nil
	}
	return conn.FromJob(j.GetNode(), j.GetError())
}
