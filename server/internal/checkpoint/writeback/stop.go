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

// linger is how long a node stays after its flush. Nodes that were told to stop at about the same
// time need a quorum to learn that they are done, too.
const linger = time.Second

// Flush waits until the origins have all writes that were acknowledged before the call, and passes
// what it still waits for to progress, one call at a time. It returns the backlogs that are left
// because ctx is done or because they need an operator. A backlog of unknown size has only an error.
// On a cache node, it is enough that other nodes have taken the copies that an origin lacks.
// It also returns an empty backlog for each other namespace with a possible loss.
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

// flush returns what is left of a namespace's backlog, or nil.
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
			// The others may have stopped because they were done. If this replica merely lags, the node
			// that acknowledged the missing changes has them, and reports them when it stops.
			local := s.localBacklog(ns)
			if local != nil && local.GetThrough() >= req.GetThrough() {
				if local.GetChanges() == 0 {
					return nil
				}
				left.Changes = local.GetChanges()
				left.Bytes = local.GetBytes()
			}
			if ctx.Err() == nil || !req.GetWait() { // otherwise the leader's last answer says more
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

// hasMovedCopies reports whether a backlog no longer needs this node.
func (s *Service) hasMovedCopies(b *kvdv1.Backlog) bool {
	return s.cfg.MovesCopies && b.GetPieces().GetThrough() >= b.GetThrough() && !s.holdsDirty(b)
}

// awaitsRepair reports whether repair may be about to copy a dirty piece from this node, because the node
// is handing its copies over or may have the last one.
func (s *Service) awaitsRepair(b *kvdv1.Backlog) bool {
	return s.cfg.MovesCopies || (b.GetPieces().GetLackingCopies() > 0 && !s.cfg.Members.Alone() && s.holdsDirty(b))
}

// holdsDirty reports whether this node has a copy of a piece that the origin lacks.
func (s *Service) holdsDirty(b *kvdv1.Backlog) bool {
	return slices.ContainsFunc(b.GetPieces().GetGroups(), func(g *kvdv1.DirtyPieces_Group) bool {
		return slices.Contains(g.GetHolders(), s.cfg.NodeID)
	})
}

// Stranded returns the backlogs that this node's replicas have and that no other node works on. Call
// it once this node answers no more requests. Of several nodes that stop, the last then gets no
// answer, so that writes that were acknowledged during their flushes do not go unreported.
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

// localBacklog returns the backlog in this node's replica of a queue, which may lag. It returns nil
// if there is no such replica, or if it is still empty or cannot be read.
func (s *Service) localBacklog(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
	r := s.localReplica(ns)
	if r == nil || r.AppliedIndex() == 0 {
		return nil
	}
	b, _ := s.wholeBacklog(ns, r)
	return b
}

// collectBacklogs calls f for all writable namespaces concurrently, so that none uses up the time of
// the others. It returns the results that are not nil.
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
