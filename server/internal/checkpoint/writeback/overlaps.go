package writeback

import (
	"context"
	"math"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// A client's URL can contain directories that other namespaces write, each with its own upload
// queue. This file extends flushes and similar requests to all of those queues. It also removes a
// directory's records before the directory moves to another namespace. Package ownership explains
// both.

// GetBacklog implements kvdv1.WriteBackServer. The first response to a flush, or for a revision, names the other
// namespaces that own objects under its prefix, and the client then waits for each of those.
func (s *Service) GetBacklog(ctx context.Context, req *kvdv1.BacklogRequest) (*kvdv1.Backlog, error) {
	want := meta.RightRead | meta.RightWrite
	if req.GetForRevision() {
		want = meta.RightRead
	}
	ns, err := s.authorizeCache(ctx, want, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if req.GetOverlap() != 0 {
		return s.overlapBacklog(ctx, want, ns, req)
	}
	b, err := s.ownBacklog(ctx, ns, req)
	isFirst := (req.GetFlush() || req.GetForRevision()) && !req.GetWait()
	if err != nil || !isFirst {
		return b, err
	}
	b.Overlaps, err = s.otherOwners(ctx, ns, string(req.GetPrefix()))
	return b, err
}

func (s *Service) otherOwners(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) ([]uint32, error) {
	all, confirmed := s.cfg.Meta.ConfirmedList(ctx)
	// Without a quorum of the meta group, the list may lack a namespace. That does not matter if ns
	// owns the whole prefix, so a job can still flush its own directory.
	if !confirmed && !meta.MayWriteAll(ns, prefix, nil) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"find all writers of %s: the servers have no quorum; see kvctl cluster health", prefixURL(ns.GetOrigin(), prefix))
	}
	var ids []uint32
	for _, owner := range meta.OtherOwners(all, ns, prefix) {
		ids = append(ids, owner.GetId())
	}
	return ids, nil
}

// overlapBacklog describes another namespace's changes of the objects that req selects in ns.
func (s *Service) overlapBacklog(
	ctx context.Context, want meta.Right, ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest,
) (*kvdv1.Backlog, error) {
	other, err := s.authorizeCache(ctx, want, req.GetOverlap())
	if err != nil {
		return nil, err
	}
	url := prefixURL(ns.GetOrigin(), string(req.GetPrefix()))
	prefix, overlaps := objecturl.Intersect(ns.GetOrigin()+string(req.GetPrefix()), other.GetOrigin())
	if !overlaps {
		return nil, rpcerr.Invalid("the namespace with ID %d does not overlap %s", other.GetId(), url)
	}
	return s.ownBacklog(ctx, other, &kvdv1.BacklogRequest{
		NamespaceId: other.GetId(),
		Prefix:      []byte(prefix),
		Through:     req.GetThrough(),
		Wait:        req.GetWait(),
		Flush:       req.GetFlush(),
		ForRevision: req.GetForRevision(),
	})
}

// A queuePrefix selects the changes of one namespace that lie under a request's URL.
type queuePrefix struct {
	ns        *kvdv1.NamespaceInfo
	prefix    []byte
	isOverlap bool // whether the request names another namespace than ns
}

// queuesUnder authorizes a writer of a namespace, and returns the queues that can have changes under a
// prefix of it, beginning with its own.
func (s *Service) queuesUnder(ctx context.Context, namespace uint32, prefix []byte) (queues []queuePrefix, err error) {
	ns, err := s.authorizeCache(ctx, meta.RightWrite, namespace)
	if err != nil {
		return nil, err
	}
	if !ns.HasQueue() {
		ns = s.cfg.Meta.Latest(ctx, ns)
	}
	var owners []uint32
	// A request from another node was forwarded by callQueue, and is meant for this queue alone.
	// The forwarding node visits the other queues itself.
	if !auth.ClaimsPeer(ctx) {
		owners, err = s.otherOwners(ctx, ns, string(prefix))
		if err != nil {
			return nil, err
		}
	}
	if ns.HasQueue() {
		queues = append(queues, queuePrefix{ns: ns, prefix: prefix})
	} else if len(owners) == 0 && ns.GetPossibleLoss() == "" {
		return nil, rpcerr.Invalid("nothing has been written to %s through this cluster", ns.GetOrigin())
	}
	caller := auth.FromContext(ctx)
	if err := caller.RequireWriteBack(ns); err != nil {
		return nil, err
	}
	for _, id := range owners {
		other, err := s.authorizeCache(ctx, meta.RightWrite, id)
		if err != nil {
			return nil, err
		}
		theirs, _ := objecturl.Intersect(ns.GetOrigin()+string(prefix), other.GetOrigin())
		queues = append(queues, queuePrefix{ns: other, prefix: []byte(theirs), isOverlap: true})
	}
	return queues, nil
}

// callQueue runs serve on the leader of a queue. A client sends its request to the leader of its
// own namespace's queue, so only the requests for other namespaces are forwarded.
func callQueue[Req, Resp any](
	ctx context.Context, s *Service, q queuePrefix, method string, req *Req,
	serve func(context.Context, *kvdv1.NamespaceInfo, *Req) (*Resp, error),
) (*Resp, error) {
	if !q.isOverlap {
		return serve(ctx, q.ns, req)
	}
	local := func(ctx context.Context, req *Req) (*Resp, error) { return serve(ctx, q.ns, req) }
	route := router.Route{Shard: s.shardOf(q.ns), Unrepeatable: true}
	return router.Call(ctx, s.cfg.Router, route, method, req, local)
}

// FindChanges implements ownership.Queues. If a writer has declared a directory that contains the
// prefix, all changes of that directory count, even those outside the prefix. One of them may be a
// server-side copy whose source is inside the prefix, and a new owner must not change that source
// before the copy is made.
func (s *Service) FindChanges(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (*kvdv1.PrefixUse, error) {
	r, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns))
	if err != nil {
		return nil, err
	}
	widest := prefix
	for _, declared := range r.Queue(ns.GetId()).Directories(prefix, math.MaxUint64) {
		// One of the two names is a prefix of the other, so the lesser one is the wider directory.
		widest = min(widest, declared.Name)
	}
	b, err := s.ownBacklog(ctx, ns, &kvdv1.BacklogRequest{NamespaceId: ns.GetId(), Prefix: []byte(widest)})
	switch {
	case err != nil:
		return nil, err
	case b.GetLoss() != nil:
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_LOSS, WriterDirectory: widest}, nil
	case b.GetChanges() == 0:
		return &kvdv1.PrefixUse{}, nil
	}
	if l := s.leaderOf(ns.GetId()); l != nil {
		l.uploader.expedite(widest, b.GetThrough())
	}
	if needsOperator(b.GetError()) {
		return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_BLOCKED_UPLOAD, WriterDirectory: widest}, nil
	}
	return &kvdv1.PrefixUse{Kind: kvdv1.PrefixUse_KIND_UPLOAD, WriterDirectory: widest}, nil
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
	// A write whose client has given up may still be on its way through Raft. Once an empty entry
	// has been applied, all earlier proposals have been too.
	if err := l.Commit(ctx); err != nil {
		return false, err
	}
	// The scan gets the highest possible watermark, because another job's backlog can keep the real
	// one below the versions of clean records here. scanClean still skips each dirty record.
	err := l.scanClean(prefix, layout.EncodeWatermarks(nil, math.MaxUint64), func(page []record) error {
		return l.forget(ctx, page)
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
