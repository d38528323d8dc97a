package ownership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// pollTimeout is how long a node may take to say whether it has writers.
	pollTimeout = time.Second
	// closeDelay is the time that nodes get to notice that a client has closed its sessions.
	closeDelay = 250 * time.Millisecond
	// retryInterval is how often an operator's client retries the creation of a boundary while the
	// obstacle may end by itself, as an upload does.
	retryInterval = 250 * time.Millisecond
)

// ReleaseDir implements meta.Releaser. The client is told to try again while uploads remain,
// and if another client has canceled the release.
func (s *Service) ReleaseDir(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	req := &kvdv1.ReleaseRequest{NamespaceId: ns.GetId(), Prefix: dir}
	route := router.Route{Shard: s.shardOf(ns.GetId())}
	use, err := router.Call(ctx, s.cfg.Router, route, kvdv1.Ownership_Release_FullMethodName, req, s.Release)
	if err != nil {
		return notProposed(err)
	}
	url := ns.GetOrigin() + dir
	flush := "kvctl flush " + shellword.Quote(ns.GetOrigin()+use.GetWriterDirectory())
	var problem string
	switch use.GetKind() {
	case kvdv1.PrefixUse_KIND_NONE:
		return nil
	case kvdv1.PrefixUse_KIND_UPLOAD:
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY, retryInterval,
			"give %s its own namespace: earlier writes there await upload; %s shows their progress", url, flush)
	case kvdv1.PrefixUse_KIND_CANCELED:
		// The next attempt finds out whether the client still uses the directory.
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY, retryInterval,
			"give %s its own namespace: a client has just used that directory for writing; try again", url)
	case kvdv1.PrefixUse_KIND_WRITER:
		problem = fmt.Sprintf("a client has %s%s open for writing; end that job or unmount it",
			ns.GetOrigin(), use.GetWriterDirectory())
	case kvdv1.PrefixUse_KIND_LOCK:
		problem = "a client that has disconnected still holds a file lock there; wait for the lock to expire"
	case kvdv1.PrefixUse_KIND_BLOCKED_UPLOAD:
		problem = "an earlier write there cannot be uploaded; do what " + flush + " advises"
	case kvdv1.PrefixUse_KIND_LOSS:
		problem = "earlier writes there may have been lost; do what " + flush + " advises"
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DIRTY, "give %s its own namespace: %s, and try again", url, problem)
}

func inUse(use *kvdv1.PrefixUse) bool { return use.GetKind() != kvdv1.PrefixUse_KIND_NONE }

// Release implements kvdv1.OwnershipServer.
func (s *Service) Release(ctx context.Context, req *kvdv1.ReleaseRequest) (*kvdv1.PrefixUse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if isDropped(err) {
		return &kvdv1.PrefixUse{}, nil
	}
	if err != nil {
		return nil, err
	}
	// Beginning a release forces the prefix's writers to acquire their directories again. This
	// early check spares them that if the release would fail anyway. release checks again.
	if use, err := s.findUse(ctx, ns, req); err != nil || inUse(use) {
		return use, err
	}
	return s.release(ctx, ns, req)
}

func (s *Service) release(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ReleaseRequest,
) (*kvdv1.PrefixUse, error) {
	g := s.gateOf(ns.GetId())
	if err := g.releasing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer g.releasing.Release(1)
	if !meta.OwnsAny(s.cfg.Meta.Latest(ctx, ns), req.GetPrefix()) {
		return &kvdv1.PrefixUse{}, nil
	}
	releaseID, err := s.beginRelease(ctx, ns, req.GetPrefix())
	if err != nil {
		return nil, err
	}
	if use, err := s.findUse(ctx, ns, req); err != nil || inUse(use) {
		return use, err
	}
	unlocked, err := s.cfg.Shards.RevokeLocks(ctx, ns.GetId(), req.GetPrefix())
	if err != nil {
		return nil, err
	}
	if !unlocked {
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_LOCK}, nil
	}
	forgotten, err := s.cfg.Queues.Forget(ctx, ns, req.GetPrefix())
	if err != nil {
		return nil, err
	}
	if !forgotten {
		// The records that remain belong to writes that were committed after findUse had looked.
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_UPLOAD, WriterDirectory: req.GetPrefix()}, nil
	}
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_FINISH_RELEASE,
		NamespaceId: ns.GetId(),
		ReleaseId:   releaseID,
	})
	if err != nil {
		return nil, err
	}
	if !resp.GetApplied() {
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_CANCELED}, nil
	}
	return &kvdv1.PrefixUse{}, nil
}

// beginRelease takes the first two steps of a release, and returns its ID. No write under the prefix is then in flight,
// and the next one cancels the release. The caller holds gate.releasing.
func (s *Service) beginRelease(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (uint64, error) {
	op := &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_BEGIN_RELEASE,
		NamespaceId: ns.GetId(),
		Prefix:      prefix,
		ReleaseId:   rand.Uint64() | 1,
	}
	if _, err := s.Change(ctx, op); err != nil {
		return 0, err
	}
	if err := s.cfg.Meta.CatchUp(ctx); err != nil {
		return 0, err
	}
	g := s.gateOf(ns.GetId())
	if err := g.writes.Acquire(ctx, allWrites); err != nil {
		return 0, err
	}
	g.writes.Release(allWrites)
	return op.GetReleaseId(), nil
}

// findUse looks for the writers, dirty changes and unacknowledged losses that keep a prefix from being released.
func (s *Service) findUse(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ReleaseRequest,
) (*kvdv1.PrefixUse, error) {
	if inUse(s.findWriter(ctx, req)) {
		if !syncutil.Sleep(ctx, closeDelay) {
			return nil, ctx.Err()
		}
		if use := s.findWriter(ctx, req); inUse(use) {
			return use, nil
		}
	}
	return s.cfg.Queues.FindChanges(ctx, ns, req.GetPrefix())
}

// findWriter asks all live nodes whether one of their clients can write under the prefix. A node
// that does not respond counts as having no writers. That is safe, because a later write by one of
// its clients either cancels the release or is refused.
func (s *Service) findWriter(ctx context.Context, req *kvdv1.ReleaseRequest) *kvdv1.PrefixUse {
	if use := s.cfg.Sessions.FindWriter(req); inUse(use) {
		return use
	}
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var found atomic.Pointer[kvdv1.PrefixUse]
	var polls sync.WaitGroup
	for _, node := range s.cfg.Members.LivePeers() {
		polls.Go(func() {
			conn := s.cfg.Dialer.ConnTo(node)
			if use, _ := kvdv1.NewOwnershipClient(conn).FindWriters(ctx, req); inUse(use) {
				found.Store(use)
				cancel()
			}
		})
	}
	polls.Wait()
	return found.Load()
}

// FindWriters implements kvdv1.OwnershipServer.
func (s *Service) FindWriters(_ context.Context, req *kvdv1.ReleaseRequest) (*kvdv1.PrefixUse, error) {
	return s.cfg.Sessions.FindWriter(req), nil
}
