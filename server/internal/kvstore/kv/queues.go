package kv

import (
	"cmp"
	"context"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// queueLeaderTimeout is how long a node looks for the leader of the shard that queues a namespace's
// uploads to its origin.
const queueLeaderTimeout = 3 * time.Second

// Queues reads the queues of writes that have yet to reach the origins of writable namespaces,
// whichever nodes lead them. All fields are required.
type Queues struct {
	Shards     *Shards
	Router     *router.Router
	Namespaces auth.Namespaces
	Clock      clock.Clock
}

// CheckClean returns a status error unless the origin has all writes to a namespace that were
// committed before the call. It does not stop further writes.
func (q Queues) CheckClean(ctx context.Context, namespace uint32) error {
	ns, err := q.Namespaces.NamespaceByID(ctx, namespace)
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE {
		return nil
	}
	if err != nil || !ns.HasQueue() {
		return err
	}
	b, err := q.backlog(ctx, namespace)
	if err != nil || b.GetChanges() == 0 {
		return err
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DIRTY,
		"%s lacks %d changes (%s); run kvctl -n %s flush first, or add --force to lose them",
		ns.GetOrigin(), b.GetChanges(), humanize.IBytes(uint64(b.GetBytes())), shellword.Quote(ns.GetName()))
}

// LastRollback returns the number of a writable namespace's latest rollback, or zero. The read is
// linearizable.
func (q Queues) LastRollback(ctx context.Context, namespace uint32) (uint64, error) {
	b, err := q.backlog(ctx, namespace)
	return b.GetLastRollback(), err
}

// backlog asks the leader of a namespace's queue for its size and its latest rollback.
func (q Queues) backlog(ctx context.Context, namespace uint32) (*kvdv1.Backlog, error) {
	shard := q.Shards.ShardOf(layout.WatermarkKey(namespace))
	local := func(ctx context.Context, _ *kvdv1.BacklogRequest) (*kvdv1.Backlog, error) {
		// Refuse to answer until this node has started, as the GetBacklog handler does. A node that
		// was rebuilt after losing data has an empty upload queue, and may not have recorded the
		// loss yet. Its answer would wrongly say that the origin has every write.
		if !q.Shards.life.Serving() {
			return nil, rpcerr.ErrStarting
		}
		r, err := q.Shards.Barrier(ctx, shard)
		if err != nil {
			return nil, err
		}
		size, err := r.QueueSize(namespace)
		if err != nil {
			return nil, err
		}
		losses, err := r.Queue(namespace).Losses()
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		return &kvdv1.Backlog{Changes: size.Changes, Bytes: size.Bytes, LastRollback: losses.GetLastRollback()}, nil
	}
	req := &kvdv1.BacklogRequest{NamespaceId: namespace}
	return router.Call(ctx, q.Router, q.route(namespace), kvdv1.WriteBack_GetBacklog_FullMethodName, req, local)
}

func (q Queues) route(namespace uint32) router.Route {
	return router.Route{Shard: q.Shards.ShardOf(layout.WatermarkKey(namespace)), Timeout: queueLeaderTimeout}
}

// Losses returns a namespace's record of discarded keys. The read is linearizable.
func (q Queues) Losses(ctx context.Context, namespace uint32) (fsm.Losses, error) {
	const method = kvdv1.WriteBack_GetLosses_FullMethodName
	req := &kvdv1.GetLossesRequest{NamespaceId: namespace}
	losses, err := router.Call(ctx, q.Router, q.route(namespace), method, req, q.Shards.GetLosses)
	return fsm.Losses{Losses: losses}, err
}

// RestoreLosses adds the record that an earlier cluster has saved to that of a namespace, which need
// not exist yet.
func (q Queues) RestoreLosses(ctx context.Context, req *kvdv1.RestoreLossesRequest) error {
	const method = kvdv1.WriteBack_RestoreLosses_FullMethodName
	local := func(ctx context.Context, req *kvdv1.RestoreLossesRequest) (*kvdv1.RestoreLossesResponse, error) {
		return q.Shards.RestoreLosses(ctx, req, q.Clock.Now())
	}
	_, err := router.Call(ctx, q.Router, q.route(req.GetNamespaceId()), method, req, local)
	return err
}

// GetLosses serves Queues.Losses on the leader of the namespace's queue.
func (s *Shards) GetLosses(ctx context.Context, req *kvdv1.GetLossesRequest) (*kvdv1.Losses, error) {
	r, err := s.Barrier(ctx, s.ShardOf(layout.WatermarkKey(req.GetNamespaceId())))
	if err != nil {
		return nil, err
	}
	losses, err := r.Queue(req.GetNamespaceId()).Losses()
	switch {
	case err != nil:
		return nil, rpcerr.FromEngine(err)
	case r.Retired():
		return nil, rpcerr.NoReplica(r.Number)
	}
	return cmp.Or(losses.Losses, &kvdv1.Losses{}), nil
}

// RestoreLosses serves Queues.RestoreLosses on the leader of the namespace's queue.
func (s *Shards) RestoreLosses(
	ctx context.Context, req *kvdv1.RestoreLossesRequest, now time.Time,
) (*kvdv1.RestoreLossesResponse, error) {
	r, err := s.Barrier(ctx, s.ShardOf(layout.WatermarkKey(req.GetNamespaceId())))
	if err != nil {
		return nil, err
	}
	step := &kvdv1.WriteBackOp_Step{
		Action: kvdv1.WriteBackOp_ACTION_RESTORE_LOSSES,
		Index:  req.GetSnapshot(),
		Losses: req.GetLosses(),
	}
	op := &kvdv1.WriteBackOp{
		NamespaceId: req.GetNamespaceId(),
		Term:        r.ServedTerm(),
		Steps:       []*kvdv1.WriteBackOp_Step{step},
	}
	return &kvdv1.RestoreLossesResponse{}, r.CommitWriteBack(ctx, s.life, now, op)
}
