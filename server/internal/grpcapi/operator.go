package grpcapi

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// operatorService implements kvdv1.OperatorServer.
type operatorService struct {
	kvdv1.UnimplementedOperatorServer
	*Server
}

func (s operatorService) Shards(_ context.Context, req *kvdv1.ShardsRequest) (*kvdv1.ShardsResponse, error) {
	return &kvdv1.ShardsResponse{Replicas: s.describeReplicas(req.GetShards())}, nil
}

// describeReplicas describes the local replicas of the given shards, or all of them if shards is
// empty. Shard 0 is the meta group.
func (s *Server) describeReplicas(shards []uint32) (out []*kvdv1.ShardReplica) {
	for shard := range s.cfg.Members.Spec().GetShards() + 1 {
		if len(shards) > 0 && !slices.Contains(shards, shard) {
			continue
		}
		if r := s.describeReplica(shard); r != nil {
			out = append(out, r)
		}
	}
	return out
}

// describeReplica returns the status of the local replica of a shard. It returns nil if the node
// has no replica of the shard.
func (s *Server) describeReplica(shard uint32) *kvdv1.ShardReplica {
	g, m := s.backend().Replicas.Group(raft.GroupID(shard))
	if g == nil {
		return nil
	}
	st := g.Status()
	r := &kvdv1.ShardReplica{
		Shard:          shard,
		Leading:        st.Leading,
		LeaderNode:     uint64(st.Leader),
		Term:           st.Term,
		ConfigId:       st.ConfigID,
		Voters:         st.Conf.GetVoters(),
		VotersOutgoing: st.Conf.GetVotersOutgoing(),
		Learners:       st.Conf.GetLearners(),
		Applied:        st.Applied,
		Commit:         st.Commit,
		FirstIndex:     st.FirstIndex,
		LastIndex:      st.LastIndex,
	}
	if !st.ConfigSince.IsZero() {
		r.ConfigAgeMs = uint64(max(0, s.cfg.Clock.Now().Sub(st.ConfigSince).Milliseconds()))
	}
	if st.Halted != nil {
		r.Divergence = st.Halted.Error()
	}
	if m.Record != nil {
		r.ServedTerm = m.Record.Load().ServedTerm
	}
	if stored, err := m.Store.Meta(); err == nil {
		r.Keys, r.Bytes = stored.Keys, stored.Bytes
	}
	if sh := s.backend().Replicas.Get(shard); sh != nil {
		for _, sp := range sh.Spaces() {
			r.ResidentKeys += sp.Stats().Objects
		}
	}
	for _, f := range st.Followers {
		if uint64(f.Node) != s.cfg.Members.NodeID() {
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{
				NodeId:           uint64(f.Node),
				Match:            f.Match,
				Learner:          f.Learner,
				Active:           f.Active,
				Snapshot:         f.Snapshot,
				SnapshotRepeated: f.SnapshotRepeated,
			})
		}
	}
	return r
}
