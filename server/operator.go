package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// operatorService implements kvdv1.OperatorServer.
type operatorService struct {
	kvdv1.UnimplementedOperatorServer
	n *Node
}

// Shards implements kvdv1.OperatorServer.
func (o operatorService) Shards(ctx context.Context, req *kvdv1.ShardsRequest) (*kvdv1.ShardsResponse, error) {
	n := o.n
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	r := &kvdv1.ShardsResponse{NodeId: n.id()}
	want := func(number uint32) bool { return len(req.GetShards()) == 0 || slices.Contains(req.GetShards(), number) }
	for number := range n.identity.Load().Manifest.GetShards() + 1 {
		if m := n.machine(raft.GroupID(number)); m != nil && want(number) {
			r.Replicas = append(r.Replicas, n.describeReplica(number, m))
		}
	}
	return r, nil
}

// describeReplica is what this node says of its replica.
func (n *Node) describeReplica(number uint32, m *fsm.StateMachine) *kvdv1.ShardReplica {
	st := raft.Status{} // of a replica that is leaving just now
	if g := n.host.Group(raft.GroupID(number)); g != nil {
		st = g.Status()
	}
	r := &kvdv1.ShardReplica{
		Shard: number, Leading: st.Leading, LeaderNode: uint64(st.Leader), Term: st.Term, ConfigId: st.ConfigID,
		Voters: st.Conf.GetVoters(), VotersOutgoing: st.Conf.GetVotersOutgoing(), Learners: st.Conf.GetLearners(),
		Applied: st.Applied, Commit: st.Commit, FirstIndex: st.FirstIndex, LastIndex: st.LastIndex,
	}
	if !st.ConfigSince.IsZero() {
		r.ConfigAgeMs = uint64(max(0, n.cfg.Clock.Now().Sub(st.ConfigSince).Milliseconds()))
	}
	if m.Record != nil {
		r.ServedTerm = m.Record.Load().ServedTerm
	}
	if meta, err := m.Store.Meta(); err == nil {
		r.Keys, r.Bytes = meta.Keys, meta.Bytes
	}
	if sh := n.shard(number); sh != nil {
		for _, sp := range sh.Spaces() {
			r.ResidentKeys += sp.Stats().Objects
		}
	}
	for _, f := range st.Followers {
		if uint64(f.Node) != n.id() {
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: uint64(f.Node), Match: f.Match, Learner: f.Learner, Active: f.Active, Snapshot: f.Snapshot})
		}
	}
	return r
}

// checkTransfer rejects a leadership transfer that cannot succeed. Only the leader has the
// information needed.
func (n *Node) checkTransfer(st raft.Status, to uint64) error {
	if !st.Leading {
		return nil // the transfer itself reports this
	}
	bad := func(format string, args ...any) error {
		return rpcerr.Invalid("shard %d: %s", st.ID, fmt.Sprintf(format, args...))
	}
	switch {
	case slices.Contains(st.Conf.GetLearners(), to):
		return bad("node %d is a learner and cannot lead; wait until it is a voter", to)
	case !slices.Contains(st.Conf.GetVoters(), to):
		return bad("node %d is not one of the voters %v", to, st.Conf.GetVoters())
	}
	for _, f := range st.Followers {
		switch {
		case uint64(f.Node) != to || to == n.id():
		case !f.Active:
			return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 200*time.Millisecond, "shard %d: node %d is not responding; check that it is running or choose another of %v", st.ID, to, st.Conf.GetVoters())
		case f.Snapshot:
			return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 200*time.Millisecond, "shard %d: node %d is still receiving a snapshot; wait or choose another of %v", st.ID, to, st.Conf.GetVoters())
		}
	}
	return nil
}

// checkMayLead rejects a target that would immediately lose leadership again or reject writes.
func (n *Node) checkMayLead(ctx context.Context, st raft.Status, to uint64) error {
	if !st.Leading || to == n.id() {
		return nil
	}
	if r := n.registry.Find(to); n.registry.Written() && r.GetState() != kvdv1.NodeState_NODE_STATE_ACTIVE {
		return rpcerr.Invalid("shard %d: node %d is %s and cannot keep leadership; choose another or run kvctl drain %d --undo", st.ID, to, meta.StateName(r.GetState()), to)
	}
	ctx, cancel := context.WithTimeout(ctx, loadWait)
	defer cancel()
	conn, err := n.peers.ConnTo(raft.NodeID(to))
	if err != nil {
		return nil // the transfer itself fails if the target is unreachable
	}
	l, err := kvdv1.NewPeerClient(conn).GetReplicaStats(ctx, &kvdv1.GetReplicaStatsRequest{From: n.self(), ToIncarnation: n.recorded(to)})
	if err == nil && l.GetReadOnly() && n.disk.ReadOnlyReason() == "" {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "shard %d: node %d is out of disk space or shutting down; choose another", st.ID, to)
	}
	return nil
}

// Explain implements kvdv1.OperatorServer.
func (o operatorService) Explain(ctx context.Context, req *kvdv1.ExplainRequest) (*kvdv1.ExplainResponse, error) {
	resp, err := o.n.kv.Explain(ctx, auth.FromContext(ctx), req)
	if err != nil {
		return nil, err
	}
	resp.NodeId = o.n.id()
	if sh := o.n.shard(o.n.kv.ShardOf(req.GetKey())); sh != nil {
		resp.Replica = o.n.describeReplica(sh.Number, sh.StateMachine)
	}
	return resp, nil
}
