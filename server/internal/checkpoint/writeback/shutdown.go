package writeback

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// # Stopping a node
//
// A scheduler may stop any group of nodes at once, together with the jobs on their hosts, and erase
// their disks. The jobs then save a last checkpoint. A node cannot tell that from its own restart,
// so it always stops as if it would not return. It goes through two stages, and in both asks the
// leader of each writable namespace, several times a second, what still depends on it (see
// pieces.Directory.Dependence).
//
//  1. The node is shutting down. New copies go to the nodes that stay, and repair moves the dirty and
//     open pieces there. If too few stay, the nodes that are shutting down still take copies. They then wait for
//     Config.FlushTimeout while a writer is connected to any node, since it may be about to save.
//     The stage ends once no save needs the node (shutdown.servesWriters).
//  2. The node is stopping. It refuses copies, and if the quorum depends on stopping servers, the
//     leader refuses writes. What depends on the node can therefore only shrink. The node waits
//     until its dirty pieces have been moved or uploaded. If the quorum shuts down, it waits until the
//     origin has everything, and servers also wait for the nodes that still need an answer.
//  3. The node stops serving, and Service.Drain fails the parts that it is sending for others.
//
// Waiting lasts for as long as there is progress. Flush reports the backlog if there has been none
// for Config.FlushTimeout.
//
// For example, three servers and their job get SIGTERM together. Nothing is dirty yet, but the
// quorum shuts down and the job is connected, so the servers go on serving. The job saves and exits.
// The servers then refuse writes, upload the checkpoint, and stop. Had only one server been
// signaled, it would have stopped as soon as its dirty pieces were on the other two.
//
// # Invariants
//
//  1. A node's last question is asked after it has begun to refuse copies, and is answered from a
//     linearizable read. A copy is recorded before it is created, so the answer covers all of them.
//  2. Copies and votes of nodes that are shutting down never count, and an answer is final only if the leader
//     has polled all members since the stage began. Two nodes thus cannot rely on each other, even
//     if the leader has changed, and none relies on a node that has failed unnoticed.
//  3. A write is acknowledged only if, after its commit, the quorum does not depend on stopping
//     servers. Those announce their stage to all voters. In case a new leader has missed that,
//     RemainingBacklogs reports what is left in a server's own replicas when no leader answers.

const (
	// signalSkew is how far apart the nodes of a group may get their signals. A node does not trust
	// that the others stay until that long after its own. A server that the quorum needs also waits
	// that long at the end, so that the other servers get their last answers.
	signalSkew = time.Second
	// savePause is how long a job may pause between the files of a checkpoint, or take to connect
	// after its signal, without losing the nodes that it needs.
	savePause = 2 * time.Second
	// maxServeTimeouts limits the first stage, in units of Config.FlushTimeout. A job that has not
	// been told to stop may never pause.
	maxServeTimeouts = 4
)

// AnnounceShutdown implements kvdv1.WriteBackServer. It records that a node is about to stop, and tells it
// what a namespace still needs it for.
func (s *Service) AnnounceShutdown(
	ctx context.Context, req *kvdv1.AnnounceShutdownRequest,
) (*kvdv1.AnnounceShutdownResponse, error) {
	s.cfg.Pieces.AnnounceShutdown(req.GetNodeId(), req.GetStopping())
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	b, err := s.backlog(ctx, ns, &kvdv1.BacklogRequest{})
	if err != nil {
		return nil, err
	}
	dep, err := s.cfg.Pieces.Dependence(s.shardOf(ns), req)
	if err != nil {
		return nil, err
	}
	if l := s.leaderOf(ns.GetId()); l != nil && (dep.GetQuorumShutsDown() || dep.GetDirtyPieces() > 0) {
		l.uploader.expedite("", b.GetThrough())
	}
	return &kvdv1.AnnounceShutdownResponse{Backlog: b, Dependence: dep}, nil
}

// Flush prepares this node to stop for good, as described above. It returns once no acknowledged
// write depends on the node, when there has been no progress for Config.FlushTimeout, or soon after
// ctx is done. While it waits for a namespace's backlog, it calls progress, never concurrently. The
// node must be stopped afterwards.
//
// Flush returns the backlogs that still depend on the node. If a backlog's size is unknown, only
// its error is set. For any other namespace that may have lost acknowledged writes, as in a
// recovery from quorum loss, Flush returns a backlog with only Loss set.
func (s *Service) Flush(ctx context.Context, progress func(*kvdv1.Backlog)) (left []*kvdv1.Backlog) {
	began := time.Now()
	var mu sync.Mutex
	shutdowns := map[uint32]*shutdown{}
	shutdownOf := func(ns *kvdv1.NamespaceInfo) *shutdown {
		mu.Lock()
		defer mu.Unlock()
		if shutdowns[ns.GetId()] == nil {
			shutdowns[ns.GetId()] = newShutdown(ns.GetName(), s.cfg.FlushTimeout, began)
		}
		return shutdowns[ns.GetId()]
	}
	report := func(b *kvdv1.Backlog) {
		mu.Lock()
		defer mu.Unlock()
		progress(b)
	}

	s.cfg.Holder.BeginShutdown()
	s.collectBacklogs(func(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
		d := shutdownOf(ns)
		s.awaitStage(ctx, ns, d, d.servesWriters, report)
		return nil
	})
	s.cfg.Holder.StopAccepting()
	return s.collectBacklogs(func(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
		d := shutdownOf(ns)
		d.stop()
		s.awaitStage(ctx, ns, d, func() bool { return d.isNeeded(s.cfg.IsServer) }, report)
		if s.cfg.IsServer && d.dependence.GetQuorumShutsDown() && len(s.liveNodes()) > 1 {
			syncutil.Sleep(ctx, signalSkew)
		}
		var loss *kvdv1.ItemError
		if err := kv.PossibleLossError(ns); err != nil {
			loss = rpcerr.Item(err)
		}
		switch {
		case s.cfg.Namespaces.Dropped(ns.GetId()):
		case d.leavesWrites():
			d.backlog.Loss = loss
			return d.backlog
		case loss != nil:
			return &kvdv1.Backlog{Namespace: ns.GetName(), Loss: loss}
		}
		return nil
	})
}

// awaitStage announces the stage of d to the voters of a namespace's shard, and updates d with the
// leader's answers for as long as waits returns true. It gets one answer even if ctx is done, since
// an earlier one may be outdated.
func (s *Service) awaitStage(
	ctx context.Context, ns *kvdv1.NamespaceInfo, d *shutdown, waits func() bool, progress func(*kvdv1.Backlog),
) {
	req := &kvdv1.AnnounceShutdownRequest{NamespaceId: ns.GetId(), NodeId: s.cfg.NodeID, Stopping: d.isStopping()}
	var announcing sync.WaitGroup
	defer announcing.Wait()
	for _, voter := range s.cfg.Router.Shards.Voters(s.shardOf(ns)) {
		if voter != s.cfg.NodeID {
			announcing.Go(func() { s.announce(ctx, voter, req) })
		}
	}
	route := router.Route{Shard: s.shardOf(ns), Timeout: leaderTimeout}
	for !s.cfg.Namespaces.Dropped(ns.GetId()) {
		asked := time.Now()
		resp, err := router.Call(context.WithoutCancel(ctx), s.cfg.Router, route,
			kvdv1.WriteBack_AnnounceShutdown_FullMethodName, req, s.AnnounceShutdown)
		if err == nil {
			d.update(resp, asked)
		} else {
			s.updateLocally(ns, d, err)
		}
		if !waits() {
			return
		}
		if d.needsOrigin() {
			progress(d.backlog)
		}
		if !syncutil.Sleep(ctx, maxWait) {
			return
		}
	}
}

// announce sends req to a voter that may become the leader later. The answer does not matter.
func (s *Service) announce(ctx context.Context, voter uint64, req *kvdv1.AnnounceShutdownRequest) {
	conn := s.cfg.Dialer.ConnTo(voter)
	ctx, cancel := context.WithTimeout(ctx, signalSkew)
	defer cancel()
	_, _ = kvdv1.NewWriteBackClient(conn).AnnounceShutdown(ctx, req)
}

// updateLocally updates d from what this node knows, after the leader has failed to answer with
// err, perhaps because the other nodes have already stopped.
func (s *Service) updateLocally(ns *kvdv1.NamespaceInfo, d *shutdown, err error) {
	b := proto.CloneOf(d.backlog)
	b.Error = rpcerr.Item(err)
	known := false
	switch local := s.localBacklog(ns); {
	case local == nil && s.cfg.Drives.Bytes() == 0:
		// The node has neither a replica nor a copy.
		b.Changes = 0
		known = true
	case local != nil && local.GetThrough() >= d.lastQueued:
		// If the replica lags and misses some writes, they do not go unreported: the node that
		// acknowledged them has them in its own replica, and reports them when it stops.
		b.Changes = local.GetChanges()
		b.Bytes = local.GetBytes()
		known = true
	}
	d.updateWithoutLeader(b, known, s.cfg.Holder.HasWriters(ns.GetId()))
}

// RemainingBacklogs returns the backlogs according to this node's replicas, for the namespaces
// whose leader does not answer, which means that nobody is uploading them. Call it once this node
// has stopped answering requests. If several nodes stop together, at least the last one then finds
// no leader, and reports the writes that arrived too late for Flush.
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
		if ns.HasQueue() {
			wg.Go(func() { backlogs[i] = f(ns) })
		}
	}
	wg.Wait()
	return slices.DeleteFunc(backlogs, func(b *kvdv1.Backlog) bool { return b == nil })
}
