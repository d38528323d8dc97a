package replica

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	reconcileInterval = 200 * time.Millisecond
	stepTimeout       = 5 * time.Second
	// emptyGracePeriod is how long a new, empty replica is exempt from removal. This node's copy of
	// the cluster's metadata may not list the replica yet, which would make it look obsolete.
	emptyGracePeriod = time.Minute
	// removalBackoff is the delay between attempts to confirm that a replica is obsolete.
	removalBackoff = time.Second
)

// Placement says which nodes should have each shard and which have it, according to the cluster's
// metadata. See meta.ShardMap.
type Placement interface {
	Desired(shard uint32) []uint64
	Observed(shard uint32) *kvdv1.ShardReport
}

// Reconciler moves the shards that this node leads toward their desired placement and removes local
// replicas that are no longer members of their shard. Each step is derived from the current Raft
// configuration, so a new leader continues a move where the previous one stopped.
type Reconciler struct {
	m         *Manager
	placement Placement
	peers     peer.Dialer
	wake      syncutil.Signal
}

// NewReconciler returns a Reconciler for the replicas of m. It checks all shards for pending moves
// and removals periodically, and whenever wake is notified.
func NewReconciler(m *Manager, placement Placement, peers peer.Dialer, wake syncutil.Signal) *Reconciler {
	return &Reconciler{m: m, placement: placement, peers: peers, wake: wake}
}

// Run reconciles all shards concurrently until ctx is done. The scheduler limits how many shards
// move at once.
func (c *Reconciler) Run(ctx context.Context) {
	tick := c.m.cfg.Clock.NewTicker(reconcileInterval)
	defer tick.Stop()
	var inFlight sync.Map // set of shard numbers
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		select {
		case <-tick.C():
		case <-c.wake:
		case <-ctx.Done():
			return
		}
		for _, r := range c.m.All() {
			if !c.pending(r) {
				continue
			}
			if _, busy := inFlight.LoadOrStore(r.Number, nil); busy {
				continue
			}
			wg.Go(func() {
				defer inFlight.Delete(r.Number)
				err := c.Step(ctx, r)
				if err != nil && ctx.Err() == nil && !errors.Is(err, errUnconfirmed) &&
					!errors.Is(err, raft.ErrNotLeader) && !errors.Is(err, raft.ErrConfChangeRefused) {
					c.m.cfg.Logger.Info("replica move step failed; will retry", "shard", r.Number, "err", err)
				}
				rpcerr.Backoff(ctx, err)
			})
		}
	}
}

// pending reports whether replica r's shard needs to be moved, or r may need to be removed.
func (c *Reconciler) pending(r *Replica) bool {
	st := r.Raft.Status()
	if st.Leading {
		return !c.plan(r, st).none()
	}
	// Only a leader times how long learners have been unresponsive. Forget those times, so that
	// they start afresh if this node leads again.
	r.inactiveSince.Clear()
	return c.seemsObsolete(r, st)
}

// Step performs the next step, if any, in moving r's shard or in removing replica r. Calls for the
// same shard must not overlap.
func (c *Reconciler) Step(ctx context.Context, r *Replica) error {
	if !c.pending(r) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	if r.Raft.Status().Leading {
		return c.move(ctx, r)
	}
	return c.removeIfObsolete(ctx, r)
}

func (c *Reconciler) nodeID() uint64 { return c.m.cfg.Identity.NodeID }

func (c *Reconciler) plan(r *Replica, st raft.Status) moveStep {
	step := planMove(c.nodeID(), st.Conf, c.placement.Desired(r.Number), func(id uint64) bool {
		return st.CaughtUp(id)
	})
	if step.none() {
		step.removeLearner = r.timedOutLearner(st, c.m.cfg.Clock.Now())
	}
	return step
}

// timedOutLearner returns a learner that has been inactive for longer than meta.LearnerTimeout, or
// 0.
func (r *Replica) timedOutLearner(st raft.Status, now time.Time) uint64 {
	for _, f := range st.Followers {
		if f.Active || f.Snapshot || !slices.Contains(st.Conf.GetLearners(), uint64(f.Node)) {
			r.inactiveSince.Delete(f.Node)
			continue
		}
		if since, _ := r.inactiveSince.LoadOrStore(f.Node, now); now.Sub(since.(time.Time)) > meta.LearnerTimeout {
			return uint64(f.Node)
		}
	}
	return 0
}

// move executes one step of a replica move. It runs on the shard's leader.
func (c *Reconciler) move(ctx context.Context, r *Replica) error {
	// Confirm leadership before planning, because this node may have been deposed.
	if _, err := r.Raft.ReadIndex(ctx); err != nil {
		return err
	}
	st := r.Raft.Status()
	cc := &raftpb.ConfChangeV2{Transition: raftpb.ConfChangeTransitionAuto.Enum()}
	add := func(kind raftpb.ConfChangeType, ids ...uint64) {
		for _, id := range ids {
			cc.Changes = append(cc.Changes, &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(id)})
		}
	}
	switch step := c.plan(r, st); {
	case step.none() || !st.Leading:
		return nil
	case step.transferTo != 0:
		return r.Raft.TransferLeader(ctx, raft.NodeID(step.transferTo))
	case step.leaveJoint: // an empty membership change ends Raft's joint consensus
	case step.addLearner != 0:
		if _, err := c.callReplica(ctx, r, st, step.addLearner, true); err != nil {
			return err
		}
		r.inactiveSince.Delete(raft.NodeID(step.addLearner))
		add(raftpb.ConfChangeAddLearnerNode, step.addLearner)
	case step.removeLearner != 0:
		add(raftpb.ConfChangeRemoveNode, step.removeLearner)
	default:
		if ok, err := c.verifyLearners(ctx, r, st, step.promote); !ok {
			return err
		}
		cc.Transition = raftpb.ConfChangeTransitionJointExplicit.Enum()
		add(raftpb.ConfChangeAddNode, step.promote...)
		add(raftpb.ConfChangeRemoveNode, step.remove...)
	}
	if err := r.Raft.ProposeConfChange(ctx, cc); err != nil {
		return err
	}
	conf := r.Report()
	c.m.cfg.Logger.Info("changed the Raft membership of a shard", "shard", r.Number,
		"voters", conf.GetVoters(), "outgoing_voters", conf.GetVotersOutgoing(), "learners", conf.GetLearners())
	c.wake.Notify()
	return nil
}

// verifyLearners confirms with each learner that it has the entries the leader believes it has. The
// leader may have counted a delayed acknowledgment from a previous replica on the same node.
func (c *Reconciler) verifyLearners(ctx context.Context, r *Replica, st raft.Status, ids []uint64) (bool, error) {
	for _, f := range st.Followers {
		if !slices.Contains(ids, uint64(f.Node)) {
			continue
		}
		resp, err := c.callReplica(ctx, r, st, uint64(f.Node), false)
		lags := resp.GetLastIndex() < f.Match || resp.GetApplied()+raft.MaxFollowerLag < st.Commit
		if err != nil || !resp.GetExists() || lags {
			return false, err
		}
	}
	return true, nil
}

// callReplica invokes Manager.Replica on another node.
func (c *Reconciler) callReplica(
	ctx context.Context, r *Replica, st raft.Status, node uint64, create bool,
) (*kvdv1.ReplicaResponse, error) {
	conn := c.peers.ConnTo(node)
	members := c.m.cfg.Members
	return kvdv1.NewPeerClient(conn).Replica(ctx, &kvdv1.ReplicaRequest{
		From:          members.Self(),
		ToIncarnation: members.Node(node).GetIncarnation(),
		Shard:         r.Number,
		Term:          st.Term,
		ConfigId:      st.ConfigID,
		Create:        create,
	})
}

// excludesSelf reports whether the Raft membership conf is at least as new as the local replica's
// and does not include this node.
func (c *Reconciler) excludesSelf(conf *kvdv1.ShardReport, st raft.Status) bool {
	return conf != nil && conf.GetConfigId() >= st.ConfigID && !meta.HasReplica(conf, c.nodeID())
}

// seemsObsolete reports whether, according to the cluster's metadata, r is not a member of its
// shard and is not about to become one.
func (c *Reconciler) seemsObsolete(r *Replica, st raft.Status) bool {
	return c.excludesSelf(c.placement.Observed(r.Number), st) &&
		!slices.Contains(c.placement.Desired(r.Number), c.nodeID()) &&
		(st.ConfigID != 0 || c.m.cfg.Clock.Now().Sub(r.opened) >= emptyGracePeriod)
}

var errUnconfirmed = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, removalBackoff,
	"the shard's leader has not confirmed the replica's removal")

// removeIfObsolete removes replica r if the shard's leader confirms that r is no longer a member of
// the Raft group.
func (c *Reconciler) removeIfObsolete(ctx context.Context, r *Replica) error {
	conf := c.leaderConfiguration(ctx, r.Number)
	c.m.mu.Lock()
	defer c.m.mu.Unlock()
	if st := r.Raft.Status(); c.m.Get(r.Number) != r || !c.excludesSelf(conf, st) || !c.seemsObsolete(r, st) {
		return errUnconfirmed
	}
	return c.m.removeLocked(r)
}

// leaderConfiguration queries all peers for a shard's Raft membership, because a removed replica
// does not know the leader. It returns nil if no leader responds.
func (c *Reconciler) leaderConfiguration(ctx context.Context, shard uint32) (newest *kvdv1.ShardReport) {
	members := c.m.cfg.Members
	nodes, _ := members.Nodes()
	nodes = meta.Servers(nodes)
	reports := make([]*kvdv1.ShardReport, len(nodes))
	var wg sync.WaitGroup
	for i, node := range nodes {
		if node.GetNodeId() == c.nodeID() || node.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED {
			continue
		}
		wg.Go(func() {
			conn := c.peers.ConnTo(node.GetNodeId())
			resp, err := kvdv1.NewPeerClient(conn).Configuration(ctx, &kvdv1.ConfigurationRequest{
				From: members.Self(), ToIncarnation: node.GetIncarnation(), Shard: shard,
			})
			if err == nil && members.IsMember(resp.GetSelf(), node.GetNodeId()) {
				reports[i] = resp.GetReport()
			}
		})
	}
	wg.Wait()
	for _, r := range reports {
		if r.GetShard() == shard && len(r.GetVoters()) > 0 && r.GetConfigId() > newest.GetConfigId() {
			newest = r
		}
	}
	return newest
}
