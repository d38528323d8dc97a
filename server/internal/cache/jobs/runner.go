package jobs

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	heartbeatInterval = time.Second
	// maxRunningJobs limits the jobs that clients can have running in one namespace, and
	// maxPrefixJobs those of one prefix, so that one dataset cannot block the others. Each kind is
	// counted separately, so that warm-ups cannot block listings or evictions.
	maxRunningJobs = 256
	maxPrefixJobs  = 64
	// maxFinishedJobs is the number of finished jobs whose outcome a catalog keeps.
	maxFinishedJobs = 64
	maxErrorBytes   = 1024
)

// errReplaced means that a job was canceled, or that another node has taken it over.
var errReplaced = errors.New("the job no longer runs on this node")

func newID() uint64 { return rand.Uint64() | 1 }

// await starts a job, or joins an equivalent one, and returns it once it has finished. It passes
// the job's intermediate states to report.
func (s *Service) await(
	ctx context.Context, ns *kvdv1.NamespaceInfo, want *kvdv1.Job, report func(*kvdv1.Job),
) (*kvdv1.Job, error) {
	j, err := s.start(ctx, ns, want)
	for err == nil && j.FinishedUnixMs == 0 {
		report(j)
		select {
		case <-s.finished(j.Attempt):
		case <-time.After(reportInterval):
		case <-ctx.Done():
			return nil, rpcerr.ErrShuttingDown
		}
		c, err := s.cfg.Catalogs.Read(ctx, ns.GetId())
		if err != nil {
			return nil, err
		}
		j = c.Job(j.Id)
		if j == nil {
			return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
				"the job has ended, but its outcome is no longer recorded; retry")
		}
	}
	return j, err
}

// finished returns a channel that is closed when an attempt at a job on this node ends, or nil if
// this node is not running it.
func (s *Service) finished(attempt uint64) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.mu.runs[attempt]; r != nil {
		return r.done
	}
	return nil
}

// start records a job and runs it on this node, unless an existing job serves the request.
func (s *Service) start(ctx context.Context, ns *kvdv1.NamespaceInfo, want *kvdv1.Job) (*kvdv1.Job, error) {
	if _, err := s.cfg.Cache.Origin(ns); err != nil {
		return nil, err
	}
	requester := origin.RequesterOf(ctx)
	attempt := newID()
	var j *kvdv1.Job
	// The update ignores the client's cancellation. A canceled update might still record the job in
	// the catalog, and then no node would run the job until its missing heartbeats were noticed.
	_, err := s.cfg.Catalogs.Update(context.WithoutCancel(ctx), ns.GetId(), func(c catalog.Catalog) error {
		j = s.existing(c, want, requester)
		if j != nil {
			// A job that has lost its requester in a restart of the node resumes here.
			if requester != nil && j.FinishedUnixMs == 0 && s.requesterOf(j) == nil {
				j.Attempt = attempt
			}
			return nil
		}
		if !hasRoomFor(c, want) {
			return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second,
				"too many jobs are running to start one for %s%s; see kvctl jobs URL", ns.GetOrigin(), want.Prefix)
		}
		j = s.add(c, want, attempt)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if j.Attempt == attempt {
		s.launch(ns, j, requester)
	}
	return j, nil
}

func hasRoomFor(c catalog.Catalog, want *kvdv1.Job) bool {
	sameKind := slices.DeleteFunc(c.Running(), func(j *kvdv1.Job) bool { return j.Kind != want.Kind })
	if len(sameKind) >= maxRunningJobs {
		return false
	}
	samePrefix := slices.DeleteFunc(sameKind, func(j *kvdv1.Job) bool { return !bytes.Equal(j.Prefix, want.Prefix) })
	return len(samePrefix) < maxPrefixJobs
}

// existing returns a job whose result can answer the request for want, or nil if a new job is
// needed. For a retried request, it returns the job with the same ID. Otherwise it looks for an
// equivalent running job, except for a listing: a job that began before such a request
// could miss recent changes.
func (s *Service) existing(c catalog.Catalog, want *kvdv1.Job, requester *origin.Requester) *kvdv1.Job {
	if j := c.Job(want.Id); j != nil {
		return j
	}
	if want.Kind == kvdv1.Job_KIND_LIST {
		return nil
	}
	for _, j := range c.Running() {
		same := j.Kind == want.Kind && j.BytesPerSecond == want.BytesPerSecond && boundRevision(j) == boundRevision(want)
		if same && bytes.Equal(j.Prefix, want.Prefix) && s.requesterOf(j) == requester {
			return j
		}
	}
	return nil
}

// requesterOf returns the requester for which this node runs a job, or nil.
func (s *Service) requesterOf(j *kvdv1.Job) *origin.Requester {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.mu.runs[j.Attempt]; r != nil {
		return r.requester
	}
	return nil
}

// add appends a new job to c, assigned to this node under the given attempt ID, and returns it.
func (s *Service) add(c catalog.Catalog, want *kvdv1.Job, attempt uint64) *kvdv1.Job {
	j := &kvdv1.Job{
		Id:             want.Id,
		Kind:           want.Kind,
		Prefix:         want.Prefix,
		BytesPerSecond: want.BytesPerSecond,
		Order:          c.Next(),
		Node:           s.cfg.NodeID,
		Attempt:        attempt,
		StartedUnixMs:  s.cfg.Clock.Now().UnixMilli(),
	}
	if revision := boundRevision(want); revision != "" {
		j.Progress = &kvdv1.JobProgress{Revision: revision}
	}
	c.Jobs = append(c.Jobs, j)
	return j
}

// end records the outcome of a job, and forgets the jobs that finished longest ago.
func (s *Service) end(c catalog.Catalog, j *kvdv1.Job, err error) {
	j.FinishedUnixMs = s.cfg.Clock.Now().UnixMilli()
	if err != nil {
		j.Error = jobError(err)
	}
	c.Jobs = slices.DeleteFunc(c.Jobs, func(other *kvdv1.Job) bool { return other == j })
	excess := len(c.Jobs) - len(c.Running()) + 1 - maxFinishedJobs
	c.Jobs = slices.DeleteFunc(c.Jobs, func(other *kvdv1.Job) bool {
		if other.FinishedUnixMs == 0 {
			return false
		}
		excess--
		return excess >= 0
	})
	c.Jobs = append(c.Jobs, j)
}

// indexError converts the error of a damaged index to a status error, and returns any other as it is.
func indexError(err error) error {
	if errors.Is(err, index.ErrDamaged) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX,
			"%v; to list its URL again, run kvctl warm --status on it", err)
	}
	return err
}

func jobError(err error) *kvdv1.ItemError {
	item := readthrough.ItemError(indexError(err))
	item.Message = shorten(item.Message)
	return item
}

// shorten limits the size of a message that is stored in a catalog.
func shorten(message string) string {
	return string(bytes.ToValidUTF8([]byte(message[:min(len(message), maxErrorBytes)]), nil))
}

// A run is one attempt at a job on this node.
type run struct {
	ns   *kvdv1.NamespaceInfo
	job  *kvdv1.Job // as it was when the attempt began
	stop context.CancelFunc
	done chan struct{}
	// requester is nil unless the job uses a client's credentials.
	requester *origin.Requester

	mu       sync.Mutex
	progress *kvdv1.JobProgress
}

// url returns the URL of the job's prefix.
func (r *run) url() string { return r.ns.GetOrigin() + string(r.job.Prefix) }

// updateProgress calls change with the progress of this attempt at a job, under r.mu. The next
// heartbeat writes the result to the catalog.
func (r *run) updateProgress(change func(*kvdv1.JobProgress)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change(r.progress)
}

func (r *run) snapshot() *kvdv1.JobProgress {
	r.mu.Lock()
	defer r.mu.Unlock()
	return proto.CloneOf(r.progress)
}

// currentJob returns the job that r is an attempt at, as c records it. It returns errReplaced if
// the job has ended or now belongs to another attempt.
func (r *run) currentJob(c catalog.Catalog) (*kvdv1.Job, error) {
	j := c.Job(r.job.Id)
	if j.GetAttempt() != r.job.Attempt || j.FinishedUnixMs != 0 {
		return nil, errReplaced
	}
	return j, nil
}

// launch runs a job that the catalog assigns to this node. If the node stops first, the job stays
// in the catalog for another node to take over.
func (s *Service) launch(ns *kvdv1.NamespaceInfo, j *kvdv1.Job, requester *origin.Requester) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ctx, stop := context.WithCancel(origin.WithRequester(s.cfg.Life.Context(), requester))
	r := &run{ns: ns, job: proto.CloneOf(j), stop: stop, done: make(chan struct{}), progress: &kvdv1.JobProgress{}}
	r.progress.Revision = boundRevision(j)
	r.requester = requester
	started := s.running.Go(func() {
		defer stop()
		if requester != nil {
			defer context.AfterFunc(requester.Context(), stop)()
		}
		s.execute(ctx, r)
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.mu.runs, r.job.Attempt)
		close(r.done)
	})
	if !started {
		stop()
		return
	}
	s.mu.runs[j.Attempt] = r
}

// execute performs one attempt at a job. If the attempt fails, execute records the error in the
// catalog, unless the error may be temporary. In that case the catalog still shows the job as
// running. The leader of the catalog's shard then notices that the job's heartbeats have stopped,
// and restarts it.
func (s *Service) execute(ctx context.Context, r *run) {
	err := syncutil.Catch(func() error { return s.perform(ctx, r) })
	if err == nil || errors.Is(err, errReplaced) || ctx.Err() != nil {
		return
	}
	log := s.cfg.Logger.With("namespace", r.ns.GetName(), "kind", r.job.Kind, "prefix", string(r.job.Prefix))
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY {
		log.Warn("job lost contact with a shard; it will be restarted", "err", err)
		return
	}
	if stack := syncutil.PanicStack(err); stack != "" {
		log = log.With("stack", stack)
	}
	log.Warn("job failed", "err", err)
	// If the failure cannot be recorded, the job's heartbeats stop, and the catalog's leader takes
	// the job over and restarts it.
	_ = s.finish(ctx, r, err, nil)
}

func (s *Service) perform(ctx context.Context, r *run) error {
	switch r.job.Kind {
	case kvdv1.Job_KIND_LIST:
		return s.list(ctx, r)
	case kvdv1.Job_KIND_WARM, kvdv1.Job_KIND_MEASURE:
		return s.warm(ctx, r)
	case kvdv1.Job_KIND_FIND:
		return s.find(ctx, r)
	default:
		return rpcerr.Invalid("node %d does not know jobs of kind %d; upgrade it", s.cfg.NodeID, r.job.Kind)
	}
}

// sendHeartbeats periodically records in the catalogs that this node is still running its jobs,
// until ctx is done. It writes the heartbeats of all of a namespace's jobs in one catalog update.
// Concurrent updates of a catalog conflict and are retried, so with one update per job, a namespace
// with many jobs could finish none.
func (s *Service) sendHeartbeats(ctx context.Context) {
	for syncutil.Sleep(ctx, heartbeatInterval) {
		var wg sync.WaitGroup
		for namespace, runs := range s.runsByNamespace() {
			wg.Go(func() {
				for _, r := range s.recordHeartbeats(ctx, namespace, runs) {
					r.stop()
				}
			})
		}
		wg.Wait()
	}
}

func (s *Service) runsByNamespace() map[uint32][]*run {
	s.mu.Lock()
	defer s.mu.Unlock()
	runs := map[uint32][]*run{}
	for _, r := range s.mu.runs {
		runs[r.ns.GetId()] = append(runs[r.ns.GetId()], r)
	}
	return runs
}

// recordHeartbeats writes a heartbeat and the progress of each run (attempt at a job) to a
// namespace's catalog. It returns the runs that must stop, because their jobs have ended or been
// taken over.
func (s *Service) recordHeartbeats(ctx context.Context, namespace uint32, runs []*run) (obsolete []*run) {
	if s.cfg.Namespaces.Dropped(namespace) {
		return runs
	}
	// An error is ignored, because another heartbeat follows in a second.
	_, _ = s.cfg.Catalogs.Update(ctx, namespace, func(c catalog.Catalog) error {
		obsolete = nil
		for _, r := range runs {
			j, err := r.currentJob(c)
			if err != nil {
				obsolete = append(obsolete, r)
				continue
			}
			j.Heartbeats++
			j.Progress = r.snapshot()
		}
		return nil
	})
	return obsolete
}

// finish ends the job that r is an attempt at with the given outcome, and applies effect, if it is
// not nil, in the same update of the catalog. It returns errReplaced, and changes nothing, if the
// job no longer belongs to the run.
func (s *Service) finish(ctx context.Context, r *run, outcome error, effect func(catalog.Catalog) error) error {
	_, err := s.cfg.Catalogs.Update(ctx, r.ns.GetId(), func(c catalog.Catalog) error {
		j, err := r.currentJob(c)
		if err != nil {
			return err
		}
		if effect != nil {
			if err := effect(c); err != nil {
				return err
			}
		}
		j.Progress = r.snapshot()
		s.end(c, j, outcome)
		return nil
	})
	return err
}
