package writeback

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file has the requests that report and end conflicts and losses. Whoever may write to an
// origin may end them, since they could as well overwrite or delete its objects. Like a flush, each
// request covers all queues under its URL.

// namedDependents is the number of waiting changes that the refusal of a discard names.
const namedDependents = 8

// Resolve implements kvdv1.WriteBackServer. It ends a key's conflict with another program's change
// in the origin, by either overwriting the origin's object or discarding the key's queued changes.
func (s *Service) Resolve(ctx context.Context, req *kvdv1.ResolveRequest) (*kvdv1.ResolveResponse, error) {
	queues, err := s.queuesUnder(ctx, req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return nil, err
	}
	for _, q := range queues {
		part := &kvdv1.ResolveRequest{NamespaceId: q.ns.GetId(), Key: q.prefix, Resolution: req.GetResolution()}
		resp, err := callQueue(ctx, s, q, kvdv1.WriteBack_Resolve_FullMethodName, part, s.resolve)
		if err != nil || resp.GetFound() {
			return resp, err
		}
	}
	return &kvdv1.ResolveResponse{}, nil
}

func (s *Service) resolve(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ResolveRequest,
) (*kvdv1.ResolveResponse, error) {
	key := layout.WriteBackKey(ns.GetId(), req.GetKey())
	resp := &kvdv1.ResolveResponse{}
	return resp, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		changes, err := l.uploader.queue.ChangesOf(key)
		resp.Found = len(changes) > 0
		switch {
		case err != nil:
			return rpcerr.FromEngine(err)
		case !resp.Found:
			return nil
		case req.GetResolution() == kvdv1.ResolveRequest_RESOLUTION_OVERWRITE:
			return l.uploader.overwrite(ctx, changes[0].Index)
		case req.GetResolution() == kvdv1.ResolveRequest_RESOLUTION_DISCARD_UNLESS_AWAITED:
			if err := l.uploader.checkNotAwaited(changes[0]); err != nil {
				return err
			}
		case req.GetResolution() != kvdv1.ResolveRequest_RESOLUTION_DISCARD:
			return rpcerr.Invalid("unknown resolution %d; overwrite or discard", req.GetResolution())
		}
		defer l.uploader.dependents.forget()
		return l.uploader.discard(ctx, key)
	})
}

// checkNotAwaited returns a status error if changes of other keys wait for first, which is the oldest
// queued change of its key. Nothing tells a completion marker from other files, so any of those changes
// could vouch for the key, or delete the checkpoint that the key's own was meant to replace.
func (u *uploader) checkNotAwaited(first *kvdv1.Change) error {
	var awaited fsm.ChangeSet
	var named []string
	waiting := 0
	err := u.queue.Scan(first.Index, func(c *kvdv1.Change) bool {
		switch {
		case bytes.Equal(c.Key, first.Key):
			awaited.Add(c)
		case awaited.Blocks(c):
			awaited.Add(c)
			waiting++
			if len(named) < namedDependents {
				named = append(named, nameChange(c))
			}
		}
		return true
	})
	if err != nil {
		return rpcerr.FromEngine(err)
	}
	if waiting == 0 {
		return nil
	}
	list := strings.Join(named, ", ")
	if more := waiting - len(named); more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}
	key := string(layout.WriteBackName(first.Key))
	return rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT,
		"%q was not discarded, because later changes wait for it, and may mark a checkpoint as complete "+
			"or delete an older one: %s; run %s to review and discard them too, or %s to upload them without it",
		key, list,
		kv.ResolveKeyCommand(u.url, key, "--discard --rollback"), kv.ResolveKeyCommand(u.url, key, "--discard --proceed"))
}

func nameChange(c *kvdv1.Change) string {
	if c.Delete {
		return fmt.Sprintf("delete %.128q", layout.WriteBackName(c.Key))
	}
	return fmt.Sprintf("write %.128q", layout.WriteBackName(c.Key))
}

// Rollback implements kvdv1.WriteBackServer. It plans or carries out the discarding of the lost
// changes under a prefix, or the changes of one key, and of their dependents. A plan covers the
// first queue that has any.
func (s *Service) Rollback(ctx context.Context, req *kvdv1.RollbackRequest) (*kvdv1.RollbackPlan, error) {
	queues, err := s.queuesUnder(ctx, req.GetNamespaceId(), req.GetPrefix())
	if err != nil {
		return nil, err
	}
	for _, q := range queues {
		part := &kvdv1.RollbackRequest{
			NamespaceId: q.ns.GetId(),
			Prefix:      q.prefix,
			From:        req.GetFrom(),
			Through:     req.GetThrough(),
			IsKey:       req.GetIsKey(),
		}
		plan, err := callQueue(ctx, s, q, kvdv1.WriteBack_Rollback_FullMethodName, part, s.rollBack)
		if err != nil || plan.GetChanges() > 0 {
			return plan, err
		}
	}
	return &kvdv1.RollbackPlan{}, nil
}

func (s *Service) rollBack(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.RollbackRequest,
) (*kvdv1.RollbackPlan, error) {
	if _, err := s.cfg.Shards.Barrier(ctx, s.shardOf(ns)); err != nil {
		return nil, err
	}
	var plan *kvdv1.RollbackPlan
	err := s.asLeader(ctx, ns, func(ctx context.Context, l *leader) (err error) {
		plan, err = l.uploader.rollBack(ctx, req)
		return err
	})
	return plan, err
}

// AcknowledgeLoss implements kvdv1.WriteBackServer. It acknowledges the losses that lie entirely
// under the prefix. A loss that may also concern other keys remains, and AcknowledgeLoss returns it
// as an error, because a flush of the prefix would still fail.
func (s *Service) AcknowledgeLoss(
	ctx context.Context, req *kvdv1.AcknowledgeLossRequest,
) (*kvdv1.AcknowledgeLossResponse, error) {
	queues, err := s.queuesUnder(ctx, req.GetNamespaceId(), req.GetPrefix())
	if err != nil {
		return nil, err
	}
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	// After a restore, even a namespace without a queue has a possible loss.
	if !ns.HasQueue() && ns.GetPossibleLoss() != "" {
		queues = append(queues, queuePrefix{ns: ns, prefix: req.GetPrefix()})
	}
	var firstErr error
	for _, q := range queues {
		part := &kvdv1.AcknowledgeLossRequest{NamespaceId: q.ns.GetId(), Prefix: q.prefix}
		_, err := callQueue(ctx, s, q, kvdv1.WriteBack_AcknowledgeLoss_FullMethodName, part, s.acknowledgeLoss)
		firstErr = cmp.Or(firstErr, err)
	}
	if firstErr != nil {
		return nil, firstErr
	}
	return &kvdv1.AcknowledgeLossResponse{}, nil
}

func (s *Service) acknowledgeLoss(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.AcknowledgeLossRequest,
) (*kvdv1.AcknowledgeLossResponse, error) {
	if err := s.cfg.Permits.CheckChange(); err != nil {
		return nil, err
	}
	wider, err := s.acknowledgeDiscarded(ctx, ns, req.GetPrefix())
	if err != nil {
		return nil, err
	}
	if len(req.GetPrefix()) == 0 {
		update := &kvdv1.UpdateNamespaceRequest{NamespaceId: ns.GetId(), PossibleLoss: new("")}
		if _, err := s.cfg.Meta.UpdateNamespace(ctx, update); err != nil {
			return nil, err
		}
	}
	if err := s.cfg.Permits.AwaitSaved(ctx, 0); err != nil {
		return nil, err
	}
	return &kvdv1.AcknowledgeLossResponse{}, unacknowledgedError(s.cfg.Meta.Latest(ctx, ns), wider)
}

// acknowledgeDiscarded resolves the losses under a prefix, and returns those that also concern other keys.
func (s *Service) acknowledgeDiscarded(
	ctx context.Context, ns *kvdv1.NamespaceInfo, prefix []byte,
) ([]*kvdv1.Loss, error) {
	if !ns.HasQueue() {
		return nil, nil
	}
	var wider []*kvdv1.Loss
	err := s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_ACKNOWLEDGE_LOSS, Key: prefix}
		if err := l.Commit(ctx, step); err != nil {
			return err
		}
		losses, err := l.uploader.queue.Losses()
		wider = losses.UnresolvedUnder(prefix)
		return err
	})
	return wider, err
}

// unacknowledgedError returns a status error if the namespace has a possible loss (loss.go), or if
// unresolved, the keys that rollbacks have discarded, is not empty. If both apply, the error names
// both, because acknowledging the possible loss also acknowledges the discarded keys.
func unacknowledgedError(ns *kvdv1.NamespaceInfo, unresolved []*kvdv1.Loss) error {
	possible := kv.PossibleLossError(ns)
	switch {
	case possible == nil:
		return kv.DiscardedError(ns, unresolved)
	case len(unresolved) == 0:
		return possible
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS, "a rollback has discarded the changes of %s, and other %s",
		kv.NameLosses(ns.GetOrigin(), unresolved), rpcerr.Item(possible).GetMessage())
}

// addLosses adds to b what the sender of req must know about a namespace's losses. It returns a status
// error if req is the flush of a fenced client. req may be nil.
//
// The caller must have read b from the queue before the call. In the opposite order, a rollback
// between the two reads would yield no loss and an empty queue, which looks like a successful
// flush.
func (s *Service) addLosses(ns *kvdv1.NamespaceInfo, req *kvdv1.BacklogRequest, b *kvdv1.Backlog) error {
	r := s.cfg.Replicas.Get(s.shardOf(ns))
	if r == nil || r.ServedTerm() == 0 {
		return rpcerr.NoReplica(s.shardOf(ns))
	}
	losses, err := r.Queue(ns.GetId()).Losses()
	switch {
	case err != nil:
		return rpcerr.FromEngine(err)
	case r.Retired():
		return rpcerr.NoReplica(r.Number)
	}
	b.LastRollback = losses.GetLastRollback()
	var unresolved []*kvdv1.Loss
	if !req.GetWriter() {
		unresolved = losses.UnresolvedUnder(req.GetPrefix())
	}
	if err := unacknowledgedError(ns, unresolved); err != nil {
		b.Loss = rpcerr.Item(err)
	}
	known := req.GetTimeline().GetLastRollback()
	switch {
	case !req.GetFlush(), req.GetTimeline() == nil: // a read-only client has no timeline
		return nil
	case known > losses.GetLastRollback():
		return rpcerr.Fenced("its namespace was dropped or rolled back")
	}
	return kv.FencedError(ns, losses.Since(known, req.GetPrefix()))
}

// CheckLoss implements kv.WriteBack. It is cheap enough to call for every write.
func (s *Service) CheckLoss(namespace uint32, c *kvdv1.Change) error {
	l := s.leaderOf(namespace)
	if l == nil || !l.uploader.mayHaveLoss() {
		return nil
	}
	c.Index = math.MaxInt64
	c.After = c.Index - 1
	return l.uploader.lossError(l.uploader.lostPredecessors(c))
}

// GetLosses implements kvdv1.WriteBackServer.
func (s *Service) GetLosses(ctx context.Context, req *kvdv1.GetLossesRequest) (*kvdv1.Losses, error) {
	return s.cfg.Shards.GetLosses(ctx, req)
}

// RestoreLosses implements kvdv1.WriteBackServer.
func (s *Service) RestoreLosses(
	ctx context.Context, req *kvdv1.RestoreLossesRequest,
) (*kvdv1.RestoreLossesResponse, error) {
	return s.cfg.Shards.RestoreLosses(ctx, req, s.cfg.Clock.Now())
}
