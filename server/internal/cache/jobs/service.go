package jobs

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	// maxParallelListings limits the listings of a namespace that a node runs at full speed, and thus
	// their memory. Any others run sequentially, because waiting would let one URL stop the jobs of another.
	maxParallelListings = 16
	// reportInterval is how often a job's state is read from the catalog for a waiting client.
	reportInterval = 250 * time.Millisecond
	// tagTimeout limits the wait for a changed tag to be saved in the bucket. The client receives
	// nothing during the wait, so the limit must be shorter than the time after which the client
	// considers the node unresponsive.
	tagTimeout = 4 * time.Second
)

// Cache gives access to origins and to the chunks that the nodes cache. readthrough.Service
// implements it.
type Cache interface {
	Origin(ns *kvdv1.NamespaceInfo) (readthrough.Origin, error)
	MaintainAtOwners(
		ctx context.Context, namespace uint32, revision string, mode kvdv1.FetchRequest_Mode, batch []*chunks.Chunk,
	) error
}

// State backs up the namespaces' catalogs of revisions and tags to a bucket, if one is configured,
// so that they survive the loss of the cluster. state.Service implements it.
type State interface {
	// CheckChange returns an error if a change of a catalog could not be saved to the bucket at
	// present.
	CheckChange() error
	// AwaitSaved waits until a namespace's current catalog has been saved to the bucket.
	AwaitSaved(ctx context.Context, namespace uint32) error
}

// Directory knows the cluster's namespaces. meta.Client implements it.
type Directory interface {
	auth.Namespaces
	catalog.Collections
	ListNamespaces(ctx context.Context) ([]*kvdv1.NamespaceInfo, error)
	LatestList(ctx context.Context) []*kvdv1.NamespaceInfo
}

// Config configures a Service. All fields except Requesters and Metrics are required.
type Config struct {
	NodeID uint64
	// ScratchDir holds the unnamed files in which listings are sorted.
	ScratchDir string
	// JobRequests limits the requests that a job has in flight on all nodes.
	JobRequests int
	// Capacity returns what a node has published about its size, or nil.
	Capacity func(node uint64) *kvdv1.NodeCapacity
	// Requesters is nil unless the node reads origins with the credentials of its clients.
	Requesters *origin.Requesters

	Namespaces *meta.Namespaces
	Directory  Directory
	Catalogs   *catalog.Store
	Cache      Cache
	State      State
	Chunks     *chunks.Reader
	Life       *lifecycle.State
	Clock      clock.Clock
	Logger     *slog.Logger
	Metrics    prometheus.Registerer
}

// Service implements kvdv1.RevisionsServer.
type Service struct {
	kvdv1.UnimplementedRevisionsServer
	cfg Config

	warmBytes *prometheus.GaugeVec

	mu struct {
		sync.Mutex
		runs     map[uint64]*run // the jobs running on this node, by attempt ID
		listings map[uint32]*semaphore.Weighted
	}
	running syncutil.Group

	shared      sharedListings
	mirrorReads mirrorReads
}

// New returns a Service. The caller must call Run.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	metrics := promauto.With(cfg.Metrics)
	s := &Service{
		cfg: cfg,
		warmBytes: metrics.NewGaugeVec(prometheus.GaugeOpts{
			Name: "kvd_cache_warm_bytes", Help: "Progress of the latest warm-up, by state: done or total. One node reports it.",
		}, []string{"namespace", "state"}),
	}
	s.mu.runs = map[uint64]*run{}
	s.mu.listings = map[uint32]*semaphore.Weighted{}
	s.shared = sharedListings{ctx: cfg.Life.Context(), spawn: s.running.Go, running: map[listingKey]*flight{}}
	return s
}

func (s *Service) authorize(ctx context.Context, want meta.Right, namespace uint32) (*kvdv1.NamespaceInfo, error) {
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Directory, want, namespace)
	if err != nil {
		return nil, err
	}
	if ns.GetOrigin() == "" {
		return nil, rpcerr.Invalid("namespace %s has no origin", ns.GetName())
	}
	return ns, nil
}

// update authorizes the caller and changes a catalog.
func (s *Service) update(
	ctx context.Context, want meta.Right, namespace uint32, change func(catalog.Catalog) error,
) error {
	if _, err := s.authorize(ctx, want, namespace); err != nil {
		return err
	}
	_, err := s.cfg.Catalogs.Update(ctx, namespace, change)
	return err
}

// RunJob implements kvdv1.RevisionsServer.
func (s *Service) RunJob(req *kvdv1.RunJobRequest, stream kvdv1.Revisions_RunJobServer) error {
	ctx := stream.Context()
	want := req.GetJob()
	ns, err := s.authorize(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	if err := checkJob(want); err != nil {
		return err
	}
	// The first response says that the request is accepted. A listing now begins even if its client leaves.
	if err := stream.Send(&kvdv1.RunJobResponse{}); err != nil {
		return err
	}
	var mu sync.Mutex
	var latest *kvdv1.Job
	heartbeat := func() *kvdv1.RunJobResponse {
		mu.Lock()
		defer mu.Unlock()
		return &kvdv1.RunJobResponse{Job: latest}
	}
	report := func(j *kvdv1.Job) {
		mu.Lock()
		defer mu.Unlock()
		latest = j
	}
	var finished *kvdv1.Job
	readthrough.WithHeartbeats(stream, heartbeat, func() {
		if want.GetKind() == kvdv1.Job_KIND_LIST {
			finished, err = s.awaitListing(ctx, ns, req, report)
		} else {
			finished, err = s.await(ctx, ns, want, report)
		}
	})
	if err != nil {
		return err
	}
	return stream.Send(&kvdv1.RunJobResponse{Done: true, Job: finished})
}

func checkJob(j *kvdv1.Job) error {
	_, known := kvdv1.Job_Kind_name[int32(j.GetKind())]
	if !known || j.GetKind() == kvdv1.Job_KIND_UNSPECIFIED || j.GetId() == 0 || j.GetBytesPerSecond() < 0 {
		return rpcerr.Invalid("the job has an unknown kind, no ID or a negative rate")
	}
	if revision := boundRevision(j); revision != "" && !index.IsRevisionID(revision) {
		return rpcerr.Invalid("%.80q is not the ID of a revision", revision)
	}
	return checkPrefix(j.GetPrefix())
}

func checkPrefix(prefix []byte) error {
	if err := origin.CheckPrefix(string(prefix)); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "prefix %.256q: %v", prefix, err)
	}
	return nil
}

// CancelJob implements kvdv1.RevisionsServer. It only ends the job in the catalog. The node that
// runs the job notices at its next heartbeat.
func (s *Service) CancelJob(ctx context.Context, req *kvdv1.CancelJobRequest) (*kvdv1.CancelJobResponse, error) {
	return &kvdv1.CancelJobResponse{}, s.update(ctx, meta.RightWrite, req.GetNamespaceId(), s.cancel(req.GetId()))
}

// cancel returns the change of a catalog that cancels a job.
func (s *Service) cancel(id uint64) func(catalog.Catalog) error {
	return func(c catalog.Catalog) error {
		j := c.Job(id)
		if j == nil {
			return rpcerr.Invalid("job %016x does not exist; see kvctl jobs URL", id)
		}
		if j.FinishedUnixMs == 0 {
			s.end(c, j, rpcerr.New(kvdv1.ErrorDetail_REASON_JOB_CANCELED, "job %016x was canceled", j.Id))
		}
		return nil
	}
}

// Lease implements kvdv1.RevisionsServer.
func (s *Service) Lease(ctx context.Context, req *kvdv1.LeaseRequest) (*kvdv1.LeaseResponse, error) {
	return &kvdv1.LeaseResponse{}, s.update(ctx, meta.RightRead, req.GetNamespaceId(), func(c catalog.Catalog) error {
		return c.Lease(req.GetRevision(), clock.Latest(s.cfg.Clock))
	})
}

// FillUsage sets the keys and bytes in a cache namespace's usage to those of its latest revisions.
// Only the leader of the catalog's shard reports them, because
// the usage of all nodes is summed.
func (s *Service) FillUsage(ns *kvdv1.NamespaceInfo, u *kvdv1.NamespaceUsage) {
	u.Keys = 0
	u.StoredBytes = 0
	if !s.cfg.Catalogs.Leads(ns.GetId()) {
		return
	}
	ctx, cancel := context.WithTimeout(s.cfg.Life.Context(), time.Second)
	defer cancel()
	c, err := s.cfg.Catalogs.Peek(ctx, ns.GetId())
	if err != nil {
		return
	}
	objects, size := c.Usage()
	u.Keys = uint64(objects)
	u.StoredBytes = uint64(size)
}
