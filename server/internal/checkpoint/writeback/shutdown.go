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

// # Graceful shutdown
//
// A scheduler may signal any group of nodes at once, together with the jobs on their hosts, and
// then erase their disks. The jobs react by saving a last checkpoint. A node cannot tell such a
// signal from an ordinary restart, so it always shuts down as if it would never return.
//
// A write can depend on a node in two ways. The node may have one of the copies of its pieces, or
// the node may be a server whose vote is needed for the quorum of the upload queue or of the meta
// group. A piece is open while its write is unfinished, and dirty from the commit until the upload.
// A node is said to stay if it is in service and not shutting down.
//
// Several times a second, the node asks the leader of each upload queue for a report of what still
// depends on it (see pieces.Directory.Dependence). The reports drive one state machine for each
// namespace (shutdown_state.go) through two stages:
//
//  1. The node announces that it is shutting down, and continues to serve writers. The leaders
//     place new copies on the nodes that stay, and move the dirty and open pieces to those nodes.
//     If too few nodes stay, this one still accepts copies. In that case it also waits for
//     Config.FlushTimeout while a writer is connected to any node, since the writer may be about to
//     save. The stage ends once no writer of any namespace needs the node.
//  2. The node is stopping, which means that it refuses new copies. If a quorum needs the votes of
//     stopping servers, the leader also refuses new writes. The data that depends on the node can
//     therefore only shrink, and the node waits until its dirty pieces have been moved or uploaded.
//     If the quorum is shutting down, nobody could upload afterwards, so the node waits until the
//     queue is empty. A server then also waits for the other nodes that still need a report,
//     and until the leader has told the nodes that stay that all pieces are uploaded.
//
// After the second stage, the node stops serving requests, and Service.Drain fails the parts that
// it is uploading for other nodes.
//
// The node serves last saves only for a limited time, because a job could otherwise keep the queue
// from ever being empty.
//
// The node waits for uploads as long as they make progress. If they make none for
// Config.FlushTimeout, Service.Flush gives up and returns the backlog.
//
// For example, three servers and their job get SIGTERM together. Nothing is dirty yet, but no node
// stays and the job is connected, so the servers go on serving. The job saves and exits. The
// servers then refuse writes, upload the checkpoint, and exit. Had only one server been signaled,
// it would have exited as soon as its dirty pieces were on the other two.
//
// A node that is signaled after the servers have stopped gets no report. It consults its own
// replica, or else the upload notice that the last leader has sent (pieces/notices.go). A node with
// copies that has neither, as after a crash of the servers, must assume that writes depend on it.
//
// # Invariants
//
//  1. A node requests its last report after it has begun to refuse copies, and the leader bases the
//     report on a linearizable read. A copy is recorded in the Raft log before it is created, so
//     the report covers all of the node's copies.
//  2. A report never relies on the copies or votes of nodes that are shutting down. It is confirmed
//     only if the leader has polled all members since the stage began, and only a confirmed report
//     shows that queued changes are safe without the node. Two nodes thus cannot both exit because
//     each counts on the other, even if the leader has changed, and no node counts on one whose
//     failure has gone unnoticed.
//  3. A write is acknowledged only if, after its commit, the quorum does not depend on stopping
//     servers. Each node announces its stage to all voters, since any of them may become the
//     leader. In case a new leader has missed the announcement, a server that exits without finding
//     a leader reports the changes in its own replicas (Service.RemainingBacklogs).

const (
	// signalSkew is how far apart the nodes of a group may get their signals. Until that long after
	// its own signal, a node does not trust that the others stay. A server that the quorum needs
	// also waits that long after the second stage, so that the other servers get their last
	// reports.
	signalSkew = time.Second
	// savePause is how long a job may pause between the files of a checkpoint, or take to connect
	// after its signal, without losing the nodes that it needs.
	savePause = 2 * time.Second
	// maxServeTimeouts limits the first stage, in units of Config.FlushTimeout. Without it, a job
	// that has not been signaled and writes continuously would keep the node running forever.
	maxServeTimeouts = 4
	// pollLimit is how long a leader may need to confirm a report while some members hang. It must
	// finish the poll that is under way, and then make a new one.
	pollLimit = 5 * time.Second
)

// AnnounceShutdown implements kvdv1.WriteBackServer. It records that the calling node is shutting
// down. If this node leads the namespace's queue, it also reports what depends on the caller.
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
			shutdowns[ns.GetId()] = newShutdown(ns.GetName(), s.cfg.FlushTimeout, s.cfg.IsServer, began)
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
		s.awaitStage(ctx, ns, shutdownOf(ns), report)
		return nil
	})
	s.cfg.Holder.StopAccepting()
	return s.collectBacklogs(func(ns *kvdv1.NamespaceInfo) *kvdv1.Backlog {
		sd := shutdownOf(ns)
		sd.stop()
		s.awaitStage(ctx, ns, sd, report)
		if s.cfg.IsServer && sd.report.dependence.GetQuorumShutsDown() && len(s.liveNodes()) > 1 {
			syncutil.Sleep(ctx, signalSkew)
		}
		var loss *kvdv1.ItemError
		if err := kv.PossibleLossError(ns); err != nil {
			loss = rpcerr.Item(err)
		}
		switch {
		case s.cfg.Namespaces.Dropped(ns.GetId()):
		case sd.leavesWrites():
			sd.report.backlog.Loss = loss
			return sd.report.backlog
		case loss != nil:
			return &kvdv1.Backlog{Namespace: ns.GetName(), Loss: loss}
		}
		return nil
	})
}

// awaitStage announces the current stage of sd to the voters of a namespace's shard, and passes the
// leader's reports to sd until the stage ends or ctx is done. It gets at least one report even if
// ctx is done, since a report from the previous stage may be outdated.
func (s *Service) awaitStage(
	ctx context.Context, ns *kvdv1.NamespaceInfo, sd *shutdown, progress func(*kvdv1.Backlog),
) {
	req := &kvdv1.AnnounceShutdownRequest{NamespaceId: ns.GetId(), NodeId: s.cfg.NodeID, Stopping: sd.state.isStopping()}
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
			sd.update(resp, asked)
		} else {
			s.updateLocally(ns, sd, err)
		}
		if sd.state.endsStage() {
			return
		}
		if sd.report.hasDirtyData() {
			progress(sd.report.backlog)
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

// updateLocally updates sd from what this node knows, after the leader has failed to answer with
// err, perhaps because the other nodes have already stopped.
func (s *Service) updateLocally(ns *kvdv1.NamespaceInfo, sd *shutdown, err error) {
	b := proto.CloneOf(sd.report.backlog)
	b.Error = rpcerr.Item(err)
	known := false
	switch local := s.localBacklog(ns); {
	case local == nil && (s.cfg.Drives.Bytes() == 0 || s.cfg.Holder.IsUploaded(s.shardOf(ns))):
		// The node has neither a replica nor a copy that a write may need.
		b.Changes = 0
		known = true
	case local != nil && local.GetThrough() >= sd.lastQueued:
		// If the replica lags and misses some writes, they do not go unreported: the node that
		// acknowledged them has them in its own replica, and reports them when it stops.
		b.Changes = local.GetChanges()
		b.Bytes = local.GetBytes()
		known = true
	}
	sd.updateWithoutLeader(b, known, s.cfg.Holder.HasWriters(ns.GetId()))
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
