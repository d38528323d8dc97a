package server

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/fsm"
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
		if _, m := n.replicas.Group(raft.GroupID(number)); m != nil && want(number) {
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
	if sh := n.replicas.Get(number); sh != nil {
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

// Explain implements kvdv1.OperatorServer.
func (o operatorService) Explain(ctx context.Context, req *kvdv1.ExplainRequest) (*kvdv1.ExplainResponse, error) {
	resp, err := o.n.kv.Explain(ctx, auth.FromContext(ctx), req)
	if err != nil {
		return nil, err
	}
	resp.NodeId = o.n.id()
	if sh := o.n.replicas.Get(o.n.kv.ShardOf(req.GetKey())); sh != nil {
		resp.Replica = o.n.describeReplica(sh.Number, sh.StateMachine)
	}
	return resp, nil
}
