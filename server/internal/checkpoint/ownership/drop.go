package ownership

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// DropNamespace is like [meta.Client.DropNamespace], but fails with REASON_DIRTY if the origin lacks some of the
// namespace's writes. A concurrent write either makes it fail, or is refused.
func (s *Service) DropNamespace(
	ctx context.Context, req *kvdv1.DropNamespaceRequest,
) (*kvdv1.DropNamespaceResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil && !isDropped(err) {
		return nil, err
	}
	if ns.GetOrigin() == "" {
		return s.cfg.Meta.DropNamespace(ctx, req)
	}
	if meta.OwnsAny(ns, "") {
		// The router would otherwise retry the leader's refusal.
		route := router.Route{Shard: s.shardOf(ns.GetId()), Unrepeatable: true}
		drop := &kvdv1.DropCleanRequest{NamespaceId: ns.GetId()}
		_, err = router.Call(ctx, s.cfg.Router, route, kvdv1.Ownership_DropClean_FullMethodName, drop, s.DropClean)
	} else {
		err = s.dropReleased(ctx, ns, 0)
	}
	if err != nil && !isDropped(err) {
		return nil, err
	}
	// The caller should no longer see the namespace on this node, but the drop is committed either way.
	_ = s.cfg.Meta.CatchUp(ctx)
	return &kvdv1.DropNamespaceResponse{}, nil
}

// DropClean implements kvdv1.OwnershipServer.
func (s *Service) DropClean(ctx context.Context, req *kvdv1.DropCleanRequest) (*kvdv1.DropCleanResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	// Looking first keeps a request that will be refused from disturbing the writers.
	if err := s.checkClean(ctx, ns); err != nil {
		return nil, err
	}
	g := s.gateOf(ns.GetId())
	if err := g.releasing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer g.releasing.Release(1)
	releaseID, err := s.beginRelease(ctx, ns, "")
	if err != nil {
		return nil, err
	}
	if err := s.checkClean(ctx, ns); err != nil {
		return nil, err
	}
	return &kvdv1.DropCleanResponse{}, s.dropReleased(ctx, ns, releaseID)
}

// checkClean fails unless this node leads the namespace's queue, and that is empty. Only the leader's gate knows of the
// writes in flight.
func (s *Service) checkClean(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if _, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns.GetId())); err != nil {
		return err
	}
	return s.cfg.Backlogs.CheckClean(ctx, ns.GetId())
}

// dropReleased drops a namespace if it owns nothing, or if the given release of all its keys has not been canceled.
func (s *Service) dropReleased(ctx context.Context, ns *kvdv1.NamespaceInfo, releaseID uint64) error {
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_DROP,
		NamespaceId: ns.GetId(),
		ReleaseId:   releaseID,
	})
	if err == nil && !resp.GetApplied() {
		return errChanging
	}
	return err
}
