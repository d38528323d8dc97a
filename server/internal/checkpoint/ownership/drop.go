package ownership

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// DropNamespace is like [meta.Client.DropNamespace], but fails with REASON_DIRTY if the origin
// lacks some of the namespace's writes. If a write races with the drop, either the drop fails or
// the write is refused.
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
	// An operator's drop must not wait for an upgrade. Without the record, a flush of the URL merely fails.
	_ = s.RememberWritten(ctx, ns)
	if meta.OwnsAny(ns, "") {
		// The route is unrepeatable so that the caller gets the leader's REASON_DIRTY at once. The
		// router would otherwise treat that error as temporary, and retry.
		route := router.Route{Shard: s.shardOf(ns.GetId()), Unrepeatable: true}
		drop := &kvdv1.DropCleanRequest{NamespaceId: ns.GetId()}
		_, err = router.Call(ctx, s.cfg.Router, route, kvdv1.Ownership_DropClean_FullMethodName, drop, s.DropClean)
	} else {
		err = s.dropReleased(ctx, ns, 0)
	}
	if err != nil && !isDropped(err) {
		return nil, err
	}
	// Catching up hides the namespace from the caller's next request to this node. An error is
	// ignored, because the drop is already committed.
	_ = s.cfg.Meta.CatchUp(ctx)
	return &kvdv1.DropNamespaceResponse{}, nil
}

// DropClean implements kvdv1.OwnershipServer.
func (s *Service) DropClean(ctx context.Context, req *kvdv1.DropCleanRequest) (*kvdv1.DropCleanResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	// Beginning a release forces all writers to acquire their directories again. This early check
	// spares them that if the drop would fail anyway. The check after beginRelease is the decisive
	// one.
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

// checkClean fails unless this node leads the namespace's queue and the queue is empty. Leadership
// matters because beginRelease waits only for the writes that this node has admitted.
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
