package cleanup

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/storage/layout"
)

// Members describes the nodes. membership.Manager implements it.
type Members interface {
	NodeID() uint64
	LivePeers() []uint64
	Nodes() ([]*kvdv1.NodeRecord, uint64)
}

// Sessions knows this node's clients. clientsession.Manager implements it.
type Sessions interface {
	Opened() []*kvdv1.OpenedDirectory
	ForgetClosed(age time.Duration)
}

// Cache has this node's chunks. readthrough.Service implements it.
type Cache interface {
	CachedBytes() map[uint32]int64
	Erase(ctx context.Context, id uint64, namespaces []uint32, dropped func(uint32) bool, timeout time.Duration) error
	Resume(id uint64) error
}

// Queues gives access to the upload queues that this node leads. writeback.Service implements it.
type Queues interface {
	ForgetIdle(ctx context.Context, ns *kvdv1.NamespaceInfo, active []string, idle time.Duration) error
	HasOpenBlobs(context.Context, *kvdv1.NamespaceInfo) (bool, error)
	Evict(context.Context, *kvdv1.EvictRequest) (*kvdv1.EvictResponse, error)
}

// Ownership knows where namespaces write. ownership.Service implements it.
type Ownership interface {
	TrimWritten(ctx context.Context, ns *kvdv1.NamespaceInfo, active []string) error
	RememberWritten(context.Context, *kvdv1.NamespaceInfo) error
	TrimExternal(context.Context, *kvdv1.NamespaceInfo) error
	Release(context.Context, *kvdv1.ReleaseRequest) (*kvdv1.PrefixUse, error)
}

// State saves namespaces for the cluster's successor. state.Service implements it.
type State interface {
	// CheckChange returns an error unless the cluster may change namespaces.
	CheckChange() error
}

// Config configures a Service. All fields are required.
type Config struct {
	// IdleTime is how long a namespace or a written directory stays after its last use.
	IdleTime time.Duration
	Stores   []origin.Store

	Meta      *meta.Client
	Members   Members
	Router    *router.Router
	Dialer    peer.Dialer
	ShardOf   func(key []byte) uint32
	Catalogs  *catalog.Store
	Sessions  Sessions
	Cache     Cache
	Queues    Queues
	Ownership Ownership
	State     State
	Clock     clock.Clock
	Logger    *slog.Logger
}

// A Service implements kvdv1.CleanupServer. It is safe for concurrent use.
type Service struct {
	kvdv1.UnimplementedCleanupServer
	cfg Config
}

// New returns a Service. The caller must call Run.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// ChangeCollection implements kvdv1.CleanupServer.
func (s *Service) ChangeCollection(
	ctx context.Context, op *kvdv1.CollectionOp,
) (*kvdv1.ChangeCollectionResponse, error) {
	return s.cfg.Meta.ChangeCollection(ctx, op)
}

// GetActivity implements kvdv1.CleanupServer.
func (s *Service) GetActivity(ctx context.Context, req *kvdv1.GetActivityRequest) (*kvdv1.GetActivityResponse, error) {
	op := req.GetBegun()
	if op == nil {
		s.cfg.Sessions.ForgetClosed(time.Duration(req.GetWindowMs()) * time.Millisecond)
		return &kvdv1.GetActivityResponse{Opened: s.cfg.Sessions.Opened(), CachedBytes: s.cfg.Cache.CachedBytes()}, nil
	}
	id := op.GetNamespaceId()
	hasBegun := func() bool { return s.cfg.Meta.Namespaces.ByID(id).GetCollectionId() == op.GetCollectionId() }
	if err := s.cfg.Meta.Await(ctx, hasBegun); err != nil {
		return nil, err
	}
	isOther := func(o *kvdv1.OpenedDirectory) bool { return o.GetNamespaceId() != id }
	return &kvdv1.GetActivityResponse{Opened: slices.DeleteFunc(s.cfg.Sessions.Opened(), isOther)}, nil
}

// Trim implements kvdv1.CleanupServer.
func (s *Service) Trim(ctx context.Context, req *kvdv1.TrimRequest) (*kvdv1.TrimResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	idle := time.Duration(req.GetIdleMs()) * time.Millisecond
	if err := s.cfg.Queues.ForgetIdle(ctx, ns, req.GetActive(), idle); err != nil {
		return nil, err
	}
	if !req.GetRelease() {
		return &kvdv1.TrimResponse{}, s.cfg.Ownership.TrimWritten(ctx, ns, req.GetActive())
	}
	if open, err := s.cfg.Queues.HasOpenBlobs(ctx, ns); open || err != nil {
		return &kvdv1.TrimResponse{}, err
	}
	use, err := s.cfg.Ownership.Release(ctx, &kvdv1.ReleaseRequest{NamespaceId: ns.GetId()})
	if err != nil {
		return nil, err
	}
	return &kvdv1.TrimResponse{Released: use.GetKind() == kvdv1.PrefixUse_KIND_NONE}, nil
}

// queueRoute leads to the leader of a namespace's upload queue. One attempt may take all the time.
func (s *Service) queueRoute(namespace uint32, timeout time.Duration) router.Route {
	return router.Route{Shard: s.cfg.ShardOf(layout.WatermarkKey(namespace)), Timeout: timeout, Unrepeatable: true}
}

// callNodes sends a request to several nodes at once, and returns their responses and errors in the same order.
func callNodes[Req, Resp any](
	ctx context.Context, s *Service, nodes []uint64, timeout time.Duration, method string, req *Req,
	local func(context.Context, *Req) (*Resp, error),
) ([]*Resp, []error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	call := func(node uint64) (*Resp, error) {
		if node == s.cfg.Members.NodeID() {
			return local(ctx, req)
		}
		conn := s.cfg.Dialer.ConnTo(node)
		resp := new(Resp)
		return resp, conn.Invoke(ctx, method, req, resp)
	}
	responses := make([]*Resp, len(nodes))
	errs := make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, node := range nodes {
		calls.Go(func() { responses[i], errs[i] = call(node) })
	}
	calls.Wait()
	return responses, errs
}
