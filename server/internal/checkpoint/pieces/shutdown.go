package pieces

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// This file has the leader's side of a graceful shutdown. The overview is in writeback/shutdown.go.

// maxSurveyAge is the age at which a request from a node that is shutting down makes the leader
// poll again.
const maxSurveyAge = 300 * time.Millisecond

// A survey is the result of polling all members, which a leader does for a node that is shutting
// down. It is immutable.
type survey struct {
	began   time.Time                               // on the monotonic clock
	answers map[uint64]*kvdv1.ConfirmCopiesResponse // by node; nil for one that did not answer
	notices noticeSet                               // what the poll has carried
}

// AnnounceShutdown records that a node is about to stop. Placement and repair take that into account at once.
// stopping means that the node takes no more copies.
func (d *Directory) AnnounceShutdown(node uint64, stopping bool) {
	if d.cfg.Health.Announce(node, peerhealth.ShutdownState(true, stopping)) {
		d.repairDue.Notify()
	}
}

// ShuttingDown returns the sorted IDs of the nodes that answer, but are about to stop.
func (d *Directory) ShuttingDown() []uint64 { return d.view().shuttingDown() }

func (v view) shuttingDown() []uint64 {
	return slices.DeleteFunc(sortedKeys(v.health), func(node uint64) bool { return !v.isShuttingDown(node) })
}

// Dependence describes what in a namespace still depends on a node that is shutting down. It covers
// the entries that this node, which must lead the namespace's shard, had applied before the call.
// An error is a status error.
func (d *Directory) Dependence(shard uint32, req *kvdv1.AnnounceShutdownRequest) (*kvdv1.Dependence, error) {
	namespace := req.GetNamespaceId()
	node := req.GetNodeId()
	l, err := d.leaderOf(shard)
	if err != nil {
		return nil, err
	}
	// The survey is read before the view, so that the view includes what the survey has found.
	polled := l.survey.Load()
	if polled == nil || time.Since(polled.began) >= maxSurveyAge {
		l.surveyRequested.Store(true)
		d.pollDue.Notify()
	}
	all, err := l.pieces()
	if err != nil {
		return nil, err
	}
	v := d.view()
	v.health[node] = peerhealth.ShutdownState(true, req.GetStopping()) // even if this node's polls do not reach it
	staying := v.countNodes(v.stays)
	dep := &kvdv1.Dependence{QuorumShutsDown: d.losesQuorum(v, l.replica, peerhealth.ShuttingDown)}
	// If most nodes shut down, those that stay are probably a few small servers without room for a
	// save.
	dep.TooFewStay = dep.QuorumShutsDown || staying < v.required || staying < v.countNodes(v.isShuttingDown)
	dep.OtherNodes = int64(v.countNodes(func(other uint64) bool {
		isCache := v.byID[other].GetRole() == kvdv1.Role_ROLE_CACHE
		return other != node && v.isShuttingDown(other) && (isCache || v.health[other] == peerhealth.ShuttingDown)
	}))

	// While too few nodes stay, the next piece of any write may need this one.
	servesAll := dep.TooFewStay && !req.GetStopping()
	isNode := func(other uint64) bool { return other == node }
	for _, p := range all {
		switch {
		case p.GetNamespaceId() != namespace:
		case p.use == fsm.Open && servesAll:
			dep.OpenPieces++
		case !hasCopyOn(p.Piece, isNode), v.stayingCopies(p.Piece) >= v.required:
		case p.use == fsm.Dirty:
			dep.DirtyPieces++
		case p.use == fsm.Open:
			dep.OpenPieces++
		case p.use == fsm.Cached && len(v.obsolete(p.Piece)) > 0:
			dep.CachedPieces++
		}
	}
	if polled == nil {
		return dep, nil
	}
	if !polled.notices[l].GetUploaded() && d.uploadNotice(l) != nil {
		awaitsNotice := func(other uint64) bool { return v.health[other] < peerhealth.ShuttingDown }
		dep.OtherNodes += int64(v.countNodes(awaitsNotice))
	}
	dep.PollAgeMs = proto.Int64(time.Since(polled.began).Milliseconds())
	for other, answer := range polled.answers {
		dep.WritersConnected = dep.WritersConnected || slices.Contains(answer.GetOpenNamespaces(), namespace)
		dep.Receiving = dep.Receiving || (answer.GetReceiving() && (servesAll || other == node))
	}
	return dep, nil
}

// losesQuorum reports whether the shard of r or the meta group depends on a voter whose shutdown
// has reached the given stage. Uploads need both groups.
func (d *Directory) losesQuorum(v view, r *replica.Replica, stage peerhealth.HolderState) bool {
	goes := func(node uint64) bool { return v.isShuttingDown(node) && v.health[node] >= stage }
	if !slices.ContainsFunc(v.shuttingDown(), goes) {
		return false
	}
	for _, voters := range [][]uint64{r.Raft.Status().Conf.GetVoters(), d.cfg.MetaVoters()} {
		remaining := 0
		for _, node := range voters {
			if v.inService(node) && v.health[node] < stage {
				remaining++
			}
		}
		if slices.ContainsFunc(voters, goes) && remaining <= len(voters)/2 {
			return true
		}
	}
	return false
}

// CheckQuorum returns a status error if the writes to a shard depend on voters that are stopping.
// Those wait only for the writes that are queued already, so no further one may be acknowledged.
func (d *Directory) CheckQuorum(shard uint32) error {
	r := d.cfg.Replicas.Get(shard)
	if r == nil || !d.losesQuorum(d.view(), r, peerhealth.Stopping) {
		return nil
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, time.Second,
		"the cluster's servers are stopping, and accept no more writes; start them again")
}

// CheckCopies returns a retryable status error unless a write that needs the given pieces may be
// committed. Each needs its required copies, which a cached piece may have given up, and one of
// them on a node that answers and is not stopping. Otherwise the write might never be uploaded, and
// would block all later ones. No holder may still have an upload notice (see notices.go). This node
// must lead the shard. CheckCopies does not block.
func (d *Directory) CheckCopies(shard uint32, needed []*kvdv1.Piece) error {
	l, err := d.leaderOf(shard)
	if err != nil {
		return err
	}
	v := d.view()
	usable := func(m *member) bool { return v.health[m.GetNodeId()] < peerhealth.Stopping }
	awaitsRevocation := make([]bool, len(needed))
	for i, p := range needed {
		awaitsRevocation[i] = d.revokeNotices(l, v, p)
	}
	for i, p := range needed {
		var problem string
		switch {
		case !slices.ContainsFunc(v.syncedMembers(p), usable):
			problem = "is on no node that answers; start the nodes that are down, or write the value again"
		case fsm.SyncedCopies(p) < int(p.GetRequiredCopies()):
			problem = "has lost a copy, which has not been replaced yet; run kvctl cluster health"
		case awaitsRevocation[i]:
			problem = "is on a node that has not answered the shard's leader yet, and is being copied to another; " +
				"if this goes on, start the nodes that are down, or make room on the others"
		default:
			continue
		}
		l.repairRequested.Store(true)
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
			"a piece of the value %s", problem)
	}
	return nil
}

// AnyUnavailable reports whether one of the given pieces is on no node that answers.
func (d *Directory) AnyUnavailable(needed []*kvdv1.Piece) bool {
	v := d.view()
	return slices.ContainsFunc(needed, func(p *kvdv1.Piece) bool { return v.condition(p) >= Unreachable })
}
