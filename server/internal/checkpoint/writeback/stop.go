package writeback

import (
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// # Stopping a node
//
// A scheduler may stop all nodes of a cluster at once and erase their disks, and a node cannot tell
// that from its own restart. It therefore waits for the uploads before it stops, and reports those
// that it could not wait for.
//
//  1. While the node still serves, Flush asks each queue's leader for its backlog, and waits until
//     the changes that were queued at that moment have been uploaded. Later writes do not extend
//     the wait. Flush gives up early on an error that needs an operator, unless repair may still
//     want this node's copies.
//  2. A cache node need not wait for the origin. It announces that it is departing, repair moves
//     its copies to other nodes, and Flush returns once it has none that the origin lacks.
//  3. The node lingers briefly, so that other stopping nodes still have a quorum.
//  4. The node stops serving, and Service.Drain fails the parts that it is sending for others.
//  5. RemainingBacklogs returns the queued changes in the node's own replicas for which no leader
//     answers.
//
// For example, three nodes stop together while a job is still writing. A write that is acknowledged
// after their flushes began is not covered by any of them. The first node to reach step 5 may still
// find a leader, and reports nothing. The last one finds none, and reports the write. Waiting for
// an empty queue instead would never end while a job keeps writing.

// linger is how long a stopping node keeps running after it has waited for the uploads to the
// origins (its flush). Other nodes that were told to stop at about the same time need a quorum to
// learn that their flushes are complete too.
const linger = time.Second

// Flush waits until the origins have all writes that were acknowledged before the call. If
// Config.MovesCopies is set, it is enough that other nodes have taken over the data that this node
// stores for those writes. While it waits, Flush reports each namespace's backlog (its writes that
// await upload) by calling progress, never concurrently.
//
// Flush returns the backlogs that remain because ctx is done or because they need an operator. If a
// backlog's size is unknown, only its error is set. For any other namespace that may have lost
// acknowledged writes, as in a recovery from quorum loss, Flush returns a backlog with only Loss
// set.
func (s *Service) Flush(ctx context.Context, progress func(*kvdv1.Backlog)) (left []*kvdv1.Backlog) {
	var reporting sync.Mutex
	report := func(b *kvdv1.Backlog) {
		reporting.Lock()
		defer reporting.Unlock()
		progress(b)
	}
	return s.collectBacklogs(func(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
		b := s.flush(ctx, ns, report)
		if loss := lossOf(ns); loss != nil && b == nil {
			b = &kvdv1.Backlog{Namespace: ns.GetName(), Loss: loss}
		}
		if len(s.connectedNodes()) > 1 {
			syncutil.Sleep(ctx, linger)
		}
		return b
	})
}

// flush waits for one namespace as described for Flush. It returns the backlog that remains, or nil
// if none does.
func (s *Service) flush(ctx context.Context, ns *kvdv1.NamespaceInfo, progress func(*kvdv1.Backlog)) *kvdv1.Backlog {
	req := &kvdv1.BacklogRequest{NamespaceId: ns.GetId()}
	left := &kvdv1.Backlog{Namespace: ns.GetName()}
	for !s.cfg.Namespaces.Dropped(ns.GetId()) {
		b, err := s.askLeader(ctx, ns, req)
		if err == nil {
			if b.GetChanges() == 0 || s.hasMovedCopies(b) {
				return nil
			}
			left = b
			req.Through = b.GetThrough()
			req.Wait = true
		} else {
			// The queue's leader does not answer, perhaps because the other nodes have already
			// stopped, so this node's replica is consulted for writes that await upload. If the
			// replica lags and misses some, they do not go unreported: the node that acknowledged
			// them has them in its own replica, and reports them when it stops.
			local := s.localBacklog(ns)
			if local != nil && local.GetThrough() >= req.GetThrough() {
				if local.GetChanges() == 0 {
					return nil
				}
				left.Changes = local.GetChanges()
				left.Bytes = local.GetBytes()
			}
			// If ctx has ended, err only says that time ran out. It then does not replace the
			// explanation of the delay that the queue's leader gave earlier, which is more useful.
			// req.Wait is set if the leader has given such an answer.
			if ctx.Err() == nil || !req.GetWait() {
				left.Error = rpcerr.Item(err)
			}
			syncutil.Sleep(ctx, maxWait)
		}
		if ctx.Err() != nil || (needsOperator(left.GetError()) && !s.awaitsRepair(left)) {
			return left
		}
		progress(left)
	}
	return nil
}

// hasMovedCopies reports whether this node can stop before the writes in b are uploaded, because
// the data that it stored for them has been moved to other nodes.
func (s *Service) hasMovedCopies(b *kvdv1.Backlog) bool {
	return s.cfg.MovesCopies && b.GetPieces().GetThrough() >= b.GetThrough() && !s.holdsDirty(b)
}

// awaitsRepair reports whether other nodes may be about to copy data from this node that has not
// been uploaded yet, in which case it should keep running. That is so if its data is being moved
// off it, or if it stores such data while some has too few copies, since it may have the last one.
func (s *Service) awaitsRepair(b *kvdv1.Backlog) bool {
	return s.cfg.MovesCopies || (b.GetPieces().GetLackingCopies() > 0 && !s.cfg.Members.Alone() && s.holdsDirty(b))
}

// holdsDirty reports whether this node stores data of a large value that the origin lacks.
func (s *Service) holdsDirty(b *kvdv1.Backlog) bool {
	return slices.ContainsFunc(b.GetPieces().GetGroups(), func(g *kvdv1.DirtyPieces_Group) bool {
		return slices.Contains(g.GetHolders(), s.cfg.NodeID)
	})
}

// RemainingBacklogs returns the writes that await upload according to this node's replicas, for the
// namespaces whose leader does not answer, which means that nobody is uploading them. Call it once
// this node has stopped answering requests. If several nodes stop together, at least the last one
// then finds no leader, and reports the writes that arrived too late for Flush.
func (s *Service) RemainingBacklogs(ctx context.Context) []*kvdv1.Backlog {
	stopped := func(context.Context, *kvdv1.BacklogRequest) (*kvdv1.Backlog, error) {
		return nil, rpcerr.ErrShuttingDown
	}
	return s.collectBacklogs(func(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
		local := s.localBacklog(ns)
		if local.GetChanges() == 0 {
			return nil
		}
		route := router.Route{Shard: s.shardOf(ns), Timeout: leaderTimeout}
		req := &kvdv1.BacklogRequest{NamespaceId: ns.GetId()}
		_, err := router.Call(ctx, s.cfg.Router, route, kvdv1.WriteBack_GetBacklog_FullMethodName, req, stopped)
		if err == nil {
			return nil
		}
		local.Error = rpcerr.Item(rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "no quorum is left to upload them"))
		return local
	})
}

// localBacklog returns a namespace's changes that await upload, according to this node's replica,
// which may lag. It returns nil if there is no such replica, or if it is still empty or cannot be
// read.
func (s *Service) localBacklog(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
	r := s.localReplica(ns)
	if r == nil || r.AppliedIndex() == 0 {
		return nil
	}
	b, _ := s.wholeBacklog(ns, r)
	return b
}

// collectBacklogs calls f for all writable namespaces, and returns the results that are not nil.
// The calls are concurrent, so that one slow namespace does not use up the time of the others.
func (s *Service) collectBacklogs(f func(*kvdv1.NamespaceInfo) *kvdv1.Backlog) []*kvdv1.Backlog {
	namespaces := s.cfg.Namespaces.List()
	backlogs := make([]*kvdv1.Backlog, len(namespaces))
	var wg sync.WaitGroup
	for i, ns := range namespaces {
		if ns.GetWritable() {
			wg.Go(func() { backlogs[i] = f(ns) })
		}
	}
	wg.Wait()
	return slices.DeleteFunc(backlogs, func(b *kvdv1.Backlog) bool { return b == nil })
}
