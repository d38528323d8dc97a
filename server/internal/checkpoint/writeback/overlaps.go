package writeback

import (
	"context"
	"math"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file has what a queue does for the namespaces that overlap its own. See package ownership.

// GetBacklog implements kvdv1.WriteBackServer. The first response to a flush names the other namespaces that own
// objects under its prefix, and the client then flushes each of those.
func (s *Service) GetBacklog(ctx context.Context, req *kvdv1.BacklogRequest) (*kvdv1.Backlog, error) {
	ns, err := s.authorizeCache(ctx, meta.RightRead|meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if req.GetOverlap() != 0 {
		return s.overlapBacklog(ctx, ns, req)
	}
	b, err := s.ownBacklog(ctx, ns, req)
	if err != nil || !req.GetFlush() || req.GetWait() {
		return b, err
	}
	b.Overlaps, err = s.otherOwners(ctx, ns, string(req.GetPrefix()))
	return b, err
}

func (s *Service) otherOwners(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) ([]uint32, error) {
	all, confirmed := s.cfg.Meta.ConfirmedList(ctx)
	// A job's flush of its own directory does not depend on the meta group's quorum.
	if !confirmed && (!meta.OwnsAll(ns, prefix) || meta.IsReleasing(ns, prefix)) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"find all writers of %s%s: the servers have no quorum; see kvctl cluster health", ns.GetOrigin(), prefix)
	}
	var ids []uint32
	for _, owner := range meta.OtherOwners(all, ns, prefix) {
		ids = append(ids, owner.GetNamespaceId())
	}
	return ids, nil
}

// overlapBacklog describes another namespace's changes of the objects that req selects in ns.
func (s *Service) overlapBacklog(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest,
) (*kvdv1.Backlog, error) {
	other, err := s.cfg.Meta.NamespaceByID(ctx, req.GetOverlap())
	if err != nil {
		return nil, err
	}
	url := ns.GetOrigin() + string(req.GetPrefix())
	prefix, overlaps := objecturl.Intersect(url, other.GetOrigin())
	if !overlaps || other.GetOrigin() == "" {
		return nil, rpcerr.Invalid("the namespace with ID %d does not overlap %s", other.GetId(), url)
	}
	b, err := s.ownBacklog(ctx, other, &kvdv1.BacklogRequest{
		NamespaceId: other.GetId(),
		Prefix:      []byte(prefix),
		Through:     req.GetThrough(),
		Wait:        req.GetWait(),
		Flush:       req.GetFlush(),
	})
	caller := auth.FromContext(ctx)
	if err != nil || (caller.IsOperator() && caller.CheckTLS(other) == nil) {
		return b, err
	}
	// The other fields, and the messages, can describe keys that the caller may not read, and remedies
	// that it cannot apply.
	return &kvdv1.Backlog{
		Through:    b.GetThrough(),
		Changes:    b.GetChanges(),
		Bytes:      b.GetBytes(),
		ErrorAgeMs: b.GetErrorAgeMs(),
		Error:      redact(b.GetError(), url, "cannot be uploaded at present"),
		Loss:       redact(b.GetLoss(), url, "may have been lost"),
	}, nil
}

func redact(e *kvdv1.ItemError, url, problem string) *kvdv1.ItemError {
	if e == nil {
		return nil
	}
	return rpcerr.Item(rpcerr.New(e.GetDetail().GetReason(),
		"changes that were made to %s under another grant %s; ask an operator to run kvctl flush on that URL",
		url, problem))
}

// IsClean implements ownership.Queues.
func (s *Service) IsClean(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (bool, error) {
	b, err := s.ownBacklog(ctx, ns, &kvdv1.BacklogRequest{NamespaceId: ns.GetId(), Prefix: []byte(prefix)})
	return err == nil && b.GetChanges() == 0 && b.GetLoss() == nil, err
}

// Forget implements ownership.Queues.
func (s *Service) Forget(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (forgotten bool, err error) {
	err = s.asLeader(ctx, ns, func(ctx context.Context, l *leader) (err error) {
		forgotten, err = l.forgetAll(ctx, []byte(prefix))
		return err
	})
	return forgotten, err
}

func (l *leader) forgetAll(ctx context.Context, prefix []byte) (bool, error) {
	id := l.ns.GetId()
	c, err := l.cfg.Catalogs.Read(ctx, id)
	if err != nil {
		return false, err
	}
	// The state machine keeps a key that has a dirty change. Even without steps, the commit waits for the
	// proposals whose clients have given up.
	err = l.scanClean(prefix, layout.EncodeWatermarks(nil, math.MaxUint64), func(page []record) error {
		var steps []*kvdv1.WriteBackOp_Step
		for _, r := range page {
			if !c.IsExternal(r.name) {
				continue // a writer has returned, and readers would fall back to an older listing
			}
			steps = append(steps, &kvdv1.WriteBackOp_Step{
				Action: kvdv1.WriteBackOp_ACTION_FORGET,
				Key:    layout.WriteBackKey(id, r.name),
				Index:  r.version,
			})
		}
		return l.Commit(ctx, steps...)
	})
	if err != nil {
		return false, err
	}
	left, _, err := l.replica.Store.List(id, engine.ListOptions{
		Prefix:     layout.WriteBackKey(id, prefix),
		StartAfter: layout.WatermarkKey(id),
		KeysOnly:   true,
		Limit:      1,
	})
	if err != nil {
		return false, rpcerr.FromEngine(err)
	}
	return len(left) == 0, nil
}
