package health

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
)

const start = int64(1_700_000_000_000) // Unix milliseconds

var now = time.UnixMilli(start).Add(time.Hour)

// fixture is a cluster state that test cases modify. Nodes 1 to 3 replicate four shards, with
// leaders assigned by leaderOf.
type fixture struct{ admin.ClusterReport }

func (s *fixture) node(id uint64) *admin.NodeReport {
	for i := range s.Nodes {
		if s.Nodes[i].NodeID == id {
			return &s.Nodes[i]
		}
	}
	panic("no such node in the fixture")
}

func (s *fixture) replica(node uint64, shard uint32) *kvdv1.ShardReplica {
	for _, r := range s.node(node).Replicas {
		if r.GetShard() == shard {
			return r
		}
	}
	panic("no such replica in the fixture")
}

// leading returns the replica of the shard's initial leader.
func (s *fixture) leading(shard uint32) *kvdv1.ShardReplica { return s.replica(leaderOf(shard), shard) }

func (s *fixture) member(id uint64) *kvdv1.MemberStatus { return s.Members[id-1] }

func (s *fixture) progress(shard uint32, node uint64) *kvdv1.ReplicaProgress {
	others := s.leading(shard).GetFollowers()
	return others[slices.IndexFunc(others, func(o *kvdv1.ReplicaProgress) bool { return o.GetNodeId() == node })]
}

// kill makes a node unreachable from both the health check and its peers.
func (s *fixture) kill(id uint64) {
	n := s.node(id)
	*n = admin.NodeReport{
		NodeID:  id,
		Address: n.Address,
		Err:     errors.New("connection refused"),
	}
	if id <= uint64(len(s.Members)) {
		s.member(id).Live = false
	}
	for _, n := range s.Nodes {
		for _, r := range n.Replicas {
			for _, o := range r.GetFollowers() {
				if o.GetNodeId() == id {
					o.Active = false
				}
			}
			if r.GetLeaderNode() == id {
				r.LeaderNode = 0
			}
		}
	}
}

// lead makes the given node the shard's leader in a new term.
func (s *fixture) lead(node uint64, shard uint32, voters ...uint64) {
	for i := range s.Nodes {
		for _, r := range s.Nodes[i].Replicas {
			if r.GetShard() == shard {
				r.Leading, r.LeaderNode, r.ServedTerm, r.Followers = false, node, 0, nil
				r.Term++
				if s.Nodes[i].NodeID == node {
					makeLeader(r, node, voters)
				}
			}
		}
	}
	for i := range s.Nodes {
		if n := s.Nodes[i]; n.Err != nil {
			s.kill(n.NodeID)
		}
	}
}

func leaderOf(shard uint32) uint64 { return map[uint32]uint64{0: 1, 1: 1, 2: 2, 3: 3, 4: 1}[shard] }

func makeLeader(r *kvdv1.ShardReplica, node uint64, voters []uint64) {
	r.Leading, r.LeaderNode, r.Followers = true, node, nil
	if r.GetShard() != 0 {
		r.ServedTerm = r.GetTerm()
	}
	for _, v := range voters {
		if v != node {
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: v, Match: r.GetApplied(), Active: true})
		}
	}
}

func healthyCluster() *fixture {
	s := &fixture{admin.ClusterReport{At: now, ClusterID: "c"}}
	voters := []uint64{1, 2, 3}
	for _, id := range voters {
		n := admin.NodeReport{NodeID: id, Address: fmt.Sprintf("10.0.0.%d:7400", id), Status: &kvdv1.StatusResponse{
			ClusterId:         "c",
			NodeId:            id,
			Version:           "1.0",
			StartedUnixMs:     start,
			Transports:        []string{"shm", "tcp"},
			ShardCount:        4,
			Replication:       3,
			TargetReplication: 3,
		}}
		for shard := range uint32(5) {
			r := &kvdv1.ShardReplica{
				Shard:       shard,
				Term:        7,
				LeaderNode:  leaderOf(shard),
				Voters:      slices.Clone(voters),
				Applied:     50_000,
				Commit:      50_000,
				ConfigId:    1,
				ConfigAgeMs: uint64(time.Hour.Milliseconds()),
			}
			if leaderOf(shard) == id {
				makeLeader(r, id, voters)
			}
			n.Replicas = append(n.Replicas, r)
		}
		s.Nodes = append(s.Nodes, n)
		s.Members = append(s.Members, &kvdv1.MemberStatus{
			Node:     &kvdv1.NodeRecord{NodeId: id, State: kvdv1.NodeState_NODE_STATE_ACTIVE},
			Live:     true,
			Voter:    true,
			Replicas: 4,
			Leaders:  1,
		})
	}
	return s
}

// join adds an active node with no replicas.
func (s *fixture) join(id uint64) *admin.NodeReport {
	s.Nodes = append(s.Nodes, admin.NodeReport{
		NodeID:  id,
		Address: fmt.Sprintf("10.0.0.%d:7400", id),
		Status: &kvdv1.StatusResponse{
			ClusterId:         "c",
			NodeId:            id,
			Version:           "1.0",
			StartedUnixMs:     start,
			Transports:        []string{"shm", "tcp"},
			ShardCount:        4,
			Replication:       3,
			TargetReplication: 3,
		},
	})
	s.Members = append(s.Members, &kvdv1.MemberStatus{
		Node: &kvdv1.NodeRecord{NodeId: id, State: kvdv1.NodeState_NODE_STATE_ACTIVE}, Live: true,
	})
	return s.node(id)
}

// want describes a Reason that the health report must contain.
type want struct {
	level    Verdict
	code     Code
	nodes    []uint64
	shards   []uint32
	contains []string // substrings of Reason.Text
}

func TestCheck(t *testing.T) {
	minute := uint64(time.Minute.Milliseconds())
	gossip := func(of uint64, state kvdv1.LivenessState) *kvdv1.LivenessResponse {
		return &kvdv1.LivenessResponse{Enabled: true, Nodes: []*kvdv1.NodeLiveness{{
			NodeId:         of,
			State:          state,
			SinceUnixMs:    now.Add(-35 * time.Second).UnixMilli(),
			LastSeenUnixMs: now.Add(-50 * time.Second).UnixMilli(),
		}}}
	}
	observe := func(s *fixture, observer, of uint64, state kvdv1.LivenessState, ago time.Duration) {
		s.node(observer).Gossip.Nodes = append(s.node(observer).Gossip.Nodes, &kvdv1.NodeLiveness{
			NodeId: of, State: state, SinceUnixMs: now.Add(-ago).UnixMilli(),
		})
	}
	// gossips enables gossip on all nodes. In each pair, the first node sees the second as alive.
	gossips := func(s *fixture, pairs ...[2]uint64) {
		for i := range s.Nodes {
			s.Nodes[i].Gossip = &kvdv1.LivenessResponse{Enabled: true}
			observe(s, s.Nodes[i].NodeID, s.Nodes[i].NodeID, kvdv1.LivenessState_LIVENESS_STATE_ALIVE, time.Hour)
		}
		for _, p := range pairs {
			observe(s, p[0], p[1], kvdv1.LivenessState_LIVENESS_STATE_ALIVE, time.Hour)
		}
	}
	documented, err := os.ReadFile("../../../docs/reference/health.md")
	require.NoError(t, err)
	for _, c := range []struct {
		name    string
		change  func(s *fixture)
		verdict Verdict
		reasons []want // the complete list, in order
	}{
		{"healthy", func(*fixture) {}, Healthy, nil},
		{"slow node", func(s *fixture) {
			s.node(2).Status.StalledShare = 0.95
			s.node(3).Status.StalledShare = 0.2
		}, Degraded, []want{{Degraded, NodeSlow, []uint64{2}, nil, []string{"only 5% of the time", "CPU limit"}}}},
		{"wrong clock", func(s *fixture) { s.node(2).Status.ClockSkewMs = -90_000 },
			Degraded, []want{{Degraded, ClockSkew, []uint64{2}, nil, []string{"behind the other nodes'", "synchronize"}}}},
		{"one node down after failover", func(s *fixture) {
			s.node(1).Gossip = gossip(3, kvdv1.LivenessState_LIVENESS_STATE_DEAD)
			s.kill(3)
			s.lead(1, 3, 1, 2, 3)
		}, Degraded, []want{
			{Degraded, NodeUnreachable, []uint64{3}, nil, []string{
				"node 3 at 10.0.0.3:7400 is unreachable (connection refused); gossip status: dead for 35s; start it",
			}},
			{Degraded, QuorumAtRisk, []uint64{3}, []uint32{0, 1, 3, 4}, []string{
				"(node 1) has lost contact with node 3 (voters 1-3)",
			}},
			{Degraded, QuorumAtRisk, []uint64{3}, []uint32{2}, []string{"shard 2: ", "node 2"}},
		}},
		{"two nodes down before the leader steps down", func(s *fixture) {
			s.kill(2)
			s.kill(3)
			s.Members, s.MembersErr = nil, errors.New("members: no leader")
		}, Unavailable, []want{
			{Unavailable, NoQuorum, []uint64{2, 3}, []uint32{1, 4}, []string{
				"shards 1, 4: the leader (node 1) has lost contact with nodes 2, 3 (voters 1-3)", "start nodes 2, 3",
			}},
			{Unavailable, NoQuorum, []uint64{2, 3}, []uint32{2, 3}, []string{"(voters 1-3; reachable: node 1)"}},
			{Degraded, NodeUnreachable, []uint64{2}, nil, []string{"node 2"}},
			{Degraded, NodeUnreachable, []uint64{3}, nil, []string{"node 3"}},
			{Degraded, NoQuorum, []uint64{2, 3}, []uint32{0}, []string{"the meta group: ", "namespaces"}},
			{Degraded, MembersUnknown, nil, nil, []string{"members: no leader"}},
		}},
		{"all nodes down", func(s *fixture) {
			for i := range s.Nodes {
				s.kill(uint64(i + 1))
			}
			s.Members, s.MembersErr = nil, errors.New("unreachable")
		}, Unavailable, []want{
			{Unavailable, ClusterUnreachable, nil, nil, []string{"3 addresses", "--endpoints"}},
			{Degraded, NodeUnreachable, []uint64{1}, nil, nil}, {Degraded, NodeUnreachable, []uint64{2}, nil, nil},
			{Degraded, NodeUnreachable, []uint64{3}, nil, nil},
		}},
		{"election in progress", func(s *fixture) {
			for id := range uint64(3) {
				r := s.replica(id+1, 2)
				r.Leading, r.LeaderNode, r.ServedTerm, r.Followers = false, 0, 0, nil
			}
		}, Unavailable, []want{
			{Unavailable, NoLeader, nil, []uint32{2}, []string{"shard 2: ", "reachable: nodes 1-3", "retry"}},
		}},
		{"leader unreachable", func(s *fixture) {
			s.node(3).Err, s.node(3).Status, s.node(3).Replicas = errors.New("timeout"), nil, nil
		}, Unavailable, []want{
			{Unavailable, NoLeader, []uint64{3}, []uint32{3}, []string{"nodes 1, 2 is node 3"}},
			{Degraded, NodeUnreachable, []uint64{3}, nil, []string{"still connected"}},
		}},
		{"stale leader ignored", func(s *fixture) {
			for _, id := range []uint64{2, 3} {
				s.replica(id, 1).Term, s.replica(id, 1).LeaderNode = 8, 0
			}
		}, Unavailable, []want{{Unavailable, NoLeader, nil, []uint32{1}, nil}}},
		{"leader not serving yet", func(s *fixture) { s.leading(4).ServedTerm = 0 }, Unavailable,
			[]want{{Unavailable, NotServing, []uint64{1}, []uint32{4}, []string{"node 1 was elected"}}}},
		{"meta group without a leader", func(s *fixture) {
			for id := range uint64(3) {
				r := s.replica(id+1, 0)
				r.Leading, r.LeaderNode, r.Followers = false, 0, nil
			}
		}, Degraded, []want{{Degraded, NoLeader, nil, []uint32{0}, []string{"the meta group: ", "namespaces"}}}},
		{"no reachable replica", func(s *fixture) {
			for i := range s.Nodes {
				s.Nodes[i].Status.ShardCount = 7
			}
		}, Unavailable, []want{{Unavailable, NoReplica, nil, []uint32{5, 6, 7}, []string{"shards 5-7: "}}}},
		{"one of three voters inactive", func(s *fixture) { s.progress(2, 3).Active = false }, Degraded,
			[]want{{Degraded, QuorumAtRisk, []uint64{3}, []uint32{2}, []string{"(node 2) has lost contact with node 3"}}}},
		{"one of five voters inactive", func(s *fixture) {
			for id := range uint64(3) {
				s.replica(id+1, 2).Voters = []uint64{1, 2, 3, 4, 5}
			}
			r := s.leading(2)
			makeLeader(r, 2, []uint64{1, 2, 3, 4, 5})
			s.progress(2, 3).Active = false
		}, Degraded, []want{
			{Degraded, ReplicaInactive, []uint64{3}, []uint32{2}, []string{"(node 2) has lost contact with node 3"}},
		}},
		{"half of a joint configuration has no quorum", func(s *fixture) {
			r := s.leading(2)
			r.VotersOutgoing = []uint64{2, 4, 5}
		}, Unavailable, []want{{Unavailable, NoQuorum, []uint64{4, 5}, []uint32{2}, []string{"nodes 4, 5 (voters 1-5)"}}}},
		{"under-replicated past the limit", func(s *fixture) {
			s.leading(1).Voters = []uint64{1}
			s.leading(1).Followers = nil
		}, Degraded, []want{
			{Degraded, UnderReplicated, nil, []uint32{1}, []string{"node 1, expected 3", "rebalance --dry-run"}},
		}},
		{"under-replicated within the limit", func(s *fixture) {
			r := s.leading(1)
			r.Voters, r.Followers, r.ConfigAgeMs = []uint64{1}, nil, minute
		}, Degraded, []want{{Degraded, UnderReplicated, nil, []uint32{1}, []string{"automatically"}}}},
		{"too few nodes for the replication factor", func(s *fixture) {
			for i := range s.Nodes {
				s.Nodes[i].Status.TargetReplication = 5
			}
			s.Placement = []string{"replication 5 requires 5 active nodes: add nodes"}
		}, Degraded, []want{
			{Degraded, UnderReplicated, nil, nil, []string{"3 of the configured 5", "--join"}},
			{Info, Placement, nil, nil, []string{"add nodes"}},
		}},
		{"no placement advice during a join", func(s *fixture) {
			s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_JOINING
			s.Placement = []string{"add nodes"}
		}, Healthy, []want{{Info, NodeJoining, []uint64{3}, nil, nil}}},
		{"meta group under-replicated", func(s *fixture) { s.leading(0).Voters = []uint64{1, 2} }, Degraded,
			[]want{{Degraded, UnderReplicated, nil, []uint32{0}, nil}}},
		{"node being rebuilt", func(s *fixture) {
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 9, ReplacedBy: 3, Damage: "bad checksum"},
			})
		}, Degraded, []want{{Degraded, NodeRebuilding, []uint64{9}, nil, []string{"bad checksum"}}}},
		{"moves in progress", func(s *fixture) {
			r := s.leading(1)
			r.Learners, r.ConfigAgeMs = []uint64{4}, minute
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: 4, Learner: true, Active: true, Snapshot: true})
			r = s.leading(2)
			r.VotersOutgoing, r.Voters, r.ConfigAgeMs = []uint64{1, 2, 3}, []uint64{1, 2, 4}, minute
			r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: 4, Match: r.Applied, Active: true})
		}, Healthy, []want{
			{Info, Moving, nil, []uint32{1}, []string{"node 4"}},
			{Info, Moving, nil, []uint32{2}, []string{"from 1-3 to 1, 2, 4"}},
		}},
		{"move stuck", func(s *fixture) { s.leading(1).Learners, s.leading(4).Learners = []uint64{4}, []uint64{4} }, Degraded,
			[]want{{Degraded, MoveStuck, nil, []uint32{1, 4}, []string{"shards 1, 4: ", "more than 10m0s"}}}},
		{"meta group learners are not moves", func(s *fixture) { s.leading(0).Learners = []uint64{4, 5} }, Healthy, nil},
		{"meta group stuck in a joint configuration", func(s *fixture) {
			s.leading(0).VotersOutgoing = []uint64{1, 2, 3}
		}, Degraded, []want{{Degraded, MoveStuck, nil, []uint32{0}, nil}}},
		{"replication lag", func(s *fixture) {
			s.progress(1, 2).Match = 50_000 - 10_001
			s.progress(4, 2).Match, s.progress(2, 3).Match = 20_000, 50_000-10_000
			s.replica(3, 2).Applied = 50_000 - 10_000
		}, Degraded, []want{
			{Degraded, ReplicaLagging, []uint64{2}, []uint32{1, 4}, []string{"30000 log entries (shard 4; limit 10000)"}},
		}},
		{"apply lag", func(s *fixture) {
			s.replica(2, 1).Applied = 1
		}, Degraded, []want{{Degraded, ReplicaLagging, []uint64{2}, []uint32{1}, []string{"49999"}}}},
		{"voter receiving a snapshot", func(s *fixture) {
			s.progress(1, 3).Snapshot = true
			s.progress(1, 3).Match = 0
		}, Degraded,
			[]want{{Degraded, ReplicaLagging, []uint64{3}, []uint32{1}, []string{"snapshot"}}}},
		{"no room for a snapshot", func(s *fixture) {
			s.progress(1, 3).Snapshot = true
			s.node(3).Status.NoRoomReason = "enlarge /d"
		}, Degraded, []want{{Degraded, NoRoom, []uint64{3}, nil, []string{"node 3 at", "cannot catch up: enlarge /d"}}}},
		{"no room for a rebuild", func(s *fixture) {
			s.join(4).Status.NoRoomReason = "enlarge /d"
			s.member(3).Node.ReplacedBy = 4
		}, Degraded, []want{
			{Degraded, NoRoom, []uint64{4}, nil, []string{"enlarge /d"}}, {Degraded, NodeRebuilding, []uint64{3}, nil, nil},
		}},
		{"no room and no need for it", func(s *fixture) { s.node(3).Status.NoRoomReason = "enlarge /d" },
			Healthy, []want{{Info, NoRoom, []uint64{3}, nil, []string{"enlarge /d"}}}},
		{"leader low on disk space", func(s *fixture) {
			s.node(2).Status.ReadOnly, s.node(2).Status.ReadOnlyReason = true, "/d has 3 MiB free"
		}, Unavailable, []want{{Unavailable, ReadOnly, []uint64{2}, []uint32{2}, []string{"shard 2: /d has 3 MiB free"}}}},
		{"stalled cache drive", func(s *fixture) {
			s.node(2).Status.CacheDrives = []*kvdv1.CacheDrive{{Dir: "/a"}, {Dir: "/b", Fault: "stalled", Cause: "no answer"}}
		}, Degraded, []want{{Degraded, CacheDrive, []uint64{2}, nil, []string{"/b, which is stalled (no answer)", "thaw"}}}},
		{"hung write drive", func(s *fixture) {
			s.node(2).Status.WriteDrives = []*kvdv1.WriteDrive{{Dir: "/a"}, {Dir: "/b", Fault: "no answer"}}
		}, Degraded, []want{{Degraded, WriteDrive, []uint64{2}, nil, []string{"/b (no answer)", "--write-dir"}}}},
		{"pieces of an earlier cluster", func(s *fixture) {
			leftovers := []*kvdv1.WriteDrive_Leftovers{{Dir: "/a/old", Bytes: 1 << 30}}
			s.node(2).Status.WriteDrives = []*kvdv1.WriteDrive{{Dir: "/a", Leftovers: leftovers}}
		}, Healthy, []want{{Info, LeftoverPieces, []uint64{2}, nil, []string{"1.0 GiB", "/a/old", "kvd recover"}}}},
		{"follower low on disk space", func(s *fixture) { s.lead(1, 2, 1, 2, 3); s.node(2).Status.ReadOnly = true }, Degraded,
			[]want{{Degraded, ReadOnly, []uint64{2}, nil, []string{"leads no shards", "disk space"}}}},
		{"node starting", func(s *fixture) {
			s.kill(3)
			s.lead(1, 3, 1, 2, 3)
			n := s.node(3)
			n.Err = nil
			n.Status = &kvdv1.StatusResponse{NodeId: 3, Version: "1.0", StartedUnixMs: now.Add(-4 * time.Second).UnixMilli()}
			n.Starting = true
			n.ReplicasErr = errors.New("starting")
			s.member(3).Live = true
		}, Degraded, []want{
			{Degraded, NodeStarting, []uint64{3}, nil, []string{"4s ago"}},
			{Degraded, QuorumAtRisk, []uint64{3}, []uint32{0, 1, 3, 4}, nil}, {Degraded, QuorumAtRisk,
				[]uint64{3}, []uint32{2}, nil},
		}},
		{"only node starting", func(s *fixture) {
			s.Nodes = s.Nodes[:1]
			s.Members, s.MembersErr = nil, errors.New("starting")
			n := s.node(1)
			n.Replicas, n.Starting, n.ReplicasErr, n.Status.ShardCount = nil, true, errors.New("starting"), 0
		}, Unavailable, []want{
			{Unavailable, NoReplica, nil, nil, []string{"unknown"}},
			{Degraded, NodeStarting, []uint64{1}, nil, nil}, {Degraded, MembersUnknown, nil, nil, nil},
		}},
		{"replica report fails", func(s *fixture) {
			n := s.node(3)
			s.lead(1, 3, 1, 2, 3)
			n.Replicas, n.ReplicasErr = nil, errors.New("timeout")
		}, Degraded, []want{{Degraded, ReplicasUnknown, []uint64{3}, nil, []string{"(timeout)"}}}},
		{"node joining", func(s *fixture) {
			s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_JOINING
			s.member(3).Node.SinceUnixMs = now.Add(-time.Minute).UnixMilli()
		}, Healthy, []want{{Info, NodeJoining, []uint64{3}, nil, []string{"1m0s", "wait"}}}},
		{"joining node does not know its ID", func(s *fixture) {
			s.Nodes = append(s.Nodes, admin.NodeReport{
				Address:     "10.0.0.4:7400",
				Status:      &kvdv1.StatusResponse{Version: "1.0"},
				Starting:    true,
				ReplicasErr: errors.New("starting"),
			})
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 4, Address: "10.0.0.4:7400", State: kvdv1.NodeState_NODE_STATE_JOINING},
			})
		}, Healthy, []want{{Info, NodeJoining, []uint64{4}, nil, []string{"node 4 at 10.0.0.4:7400"}}}},
		{"joining node not registered yet", func(s *fixture) {
			s.Nodes = append(s.Nodes, admin.NodeReport{
				Address:     "10.0.0.4:7400",
				Status:      &kvdv1.StatusResponse{Version: "1.0"},
				Starting:    true,
				ReplicasErr: errors.New("starting"),
			})
		}, Healthy, []want{{Info, NodeJoining, nil, nil, []string{"the node at 10.0.0.4:7400"}}}},
		{"join past the limit", func(s *fixture) {
			s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_JOINING, start
		}, Degraded, []want{{Degraded, NodeJoining, []uint64{3}, nil, []string{"10m0s", "log"}}}},
		{"drain within the limit", func(s *fixture) {
			s.join(4)
			s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_DRAINING
			s.member(3).Node.SinceUnixMs = now.Add(-time.Minute).UnixMilli()
		}, Healthy, []want{
			{Info, NodeDraining, []uint64{3}, nil, []string{"for 1m0s and still has 4 replicas, 1 leader", "wait"}},
		}},
		{"drain past the limit", func(s *fixture) {
			s.join(4)
			s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_DRAINING, start
		}, Degraded, []want{{Degraded, NodeDraining, []uint64{3}, nil, []string{"kvctl rebalance --dry-run"}}}},
		{"drain complete", func(s *fixture) {
			m := s.member(3)
			m.Node.State, m.Node.SinceUnixMs, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DRAINING, start, 0, 0
		}, Healthy, []want{{Info, NodeDraining, []uint64{3}, nil, []string{"safe to stop", "kvctl drain 3 --undo"}}}},
		{"leaders-only drain complete", func(s *fixture) {
			m := s.member(3)
			m.Node.State, m.Node.SinceUnixMs, m.Node.LeadersOnly, m.Leaders = kvdv1.NodeState_NODE_STATE_DRAINING, start, true, 0
		}, Healthy, []want{{Info, NodeDraining, []uint64{3}, nil, []string{"safe to stop"}}}},
		{"leaders-only drain of two nodes", func(s *fixture) {
			for _, id := range []uint64{2, 3} {
				m := s.member(id)
				m.Node.State = kvdv1.NodeState_NODE_STATE_DRAINING
				m.Node.SinceUnixMs = start
				m.Node.LeadersOnly = true
				m.Leaders = 0
			}
		}, Degraded, []want{
			{Degraded, NodeDraining, []uint64{2}, nil, []string{"not safe to stop", "undo the drain"}},
			{Degraded, NodeDraining, []uint64{3}, nil, []string{"not safe to stop"}},
		}},
		{"node stopped during its drain", func(s *fixture) {
			s.Nodes = append(s.Nodes, admin.NodeReport{NodeID: 4, Address: "10.0.0.4:7400", Err: errors.New("refused")})
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_DRAINING}, Replicas: 1,
			})
		}, Degraded, []want{{Degraded, NodeUnreachable, []uint64{4}, nil, []string{"start it"}}}},
		{"decommission blocked", func(s *fixture) {
			s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, start
		}, Degraded, []want{{Degraded, NodeDecommissioning, []uint64{3}, nil, nil}}},
		{"a drained node was stopped", func(s *fixture) {
			n := admin.NodeReport{NodeID: 4, Address: "10.0.0.4:7400", Err: errors.New("refused")}
			s.Nodes = append(s.Nodes, n)
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_DRAINING},
			})
		}, Healthy, []want{{Info, NodeUnreachable, []uint64{4}, nil, []string{"drained"}}}},
		{"removed node ignored", func(s *fixture) {
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_REMOVED},
			})
		}, Healthy, nil},
		{"member without an address", func(s *fixture) {
			s.Members = append(s.Members, &kvdv1.MemberStatus{
				Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_ACTIVE},
			})
		}, Degraded, []want{{Degraded, NodeUnreachable, []uint64{4}, nil, []string{"address"}}}},
		{"an endpoint is wrong", func(s *fixture) {
			s.Nodes = append(s.Nodes, admin.NodeReport{Address: "10.0.0.9:1", Err: errors.New("refused")})
		}, Healthy, []want{
			{Info, EndpointUnknown, nil, nil, []string{"10.0.0.9:1 is unreachable (refused)", "--endpoints"}},
		}},
		{"node disconnected from the meta group leader", func(s *fixture) { s.member(2).Live = false }, Degraded,
			[]want{{Degraded, NodeDisconnected, []uint64{2}, nil, []string{"node 2 at 10.0.0.2:7400"}}}},
		{"gossip disabled on one node", func(s *fixture) {
			s.node(1).Gossip, s.node(3).NoGossip = &kvdv1.LivenessResponse{Enabled: true}, true
		}, Healthy, []want{{Info, GossipDisabled, []uint64{3}, nil, []string{"node 3 at 10.0.0.3:7400", "--gossip-listen"}}}},
		{"gossip disabled on all nodes", func(s *fixture) {
			for i := range s.Nodes {
				s.Nodes[i].NoGossip = true
			}
		}, Healthy, nil},
		{"hung node", func(s *fixture) {
			s.kill(3)
			s.lead(1, 3, 1, 2, 3)
			s.member(3).Live, s.member(3).LastSeenAgoMs = true, new(uint64(4_400))
		}, Degraded, []want{
			{Degraded, NodeUnreachable, []uint64{3}, nil, []string{"last seen by the cluster 4.4s ago"}},
			{Degraded, QuorumAtRisk, []uint64{3}, []uint32{0, 1, 3, 4}, nil}, {Degraded, QuorumAtRisk,
				[]uint64{3}, []uint32{2}, nil},
		}},
		{"gossip suspects a reachable node", func(s *fixture) {
			s.node(1).Gossip = gossip(2, kvdv1.LivenessState_LIVENESS_STATE_SUSPECT)
		}, Healthy,
			[]want{{Info, GossipSuspect, []uint64{2}, nil, []string{"node 1 reports: suspect for 35s"}}}},
		{"gossip key mismatch", func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}) }, Healthy, []want{
			{Info, GossipIsolated, []uint64{3}, nil, []string{"exchanged no gossip"}},
		}},
		{"left gossip before the grace period", func(s *fixture) {
			gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
			observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_LEFT, 61*time.Second)
		}, Healthy, []want{{Info, GossipIsolated, []uint64{3}, nil, []string{"exchanged no gossip"}}}},
		{"left gossip within the grace period", func(s *fixture) {
			gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{3, 2})
			observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_LEFT, 59*time.Second)
		}, Healthy, nil},
		{"gossip declares a reachable node dead", func(s *fixture) {
			gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
			observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_DEAD, 2*time.Minute)
		}, Healthy, []want{{Info, GossipSuspect, []uint64{3}, nil, []string{"dead for 2m0s"}}}},
		{"outgoing gossip lost", func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{3, 1}) }, Healthy,
			[]want{{Info, GossipIsolated, []uint64{3}, nil, []string{"delivered no gossip"}}}},
		{"incoming gossip lost", func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{1, 3}) }, Healthy,
			[]want{{Info, GossipIsolated, []uint64{3}, nil, []string{"received no gossip"}}}},
		{"one gossip peer is enough", func(s *fixture) {
			gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{1, 3}, [2]uint64{3, 2})
		}, Healthy, nil},
		{"node recently started gossiping", func(s *fixture) {
			gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
			s.node(3).Status.StartedUnixMs = now.Add(-time.Minute).UnixMilli()
		}, Healthy, nil},
		{"peers recently started gossiping", func(s *fixture) {
			gossips(s)
			for _, id := range []uint64{1, 2} {
				s.node(id).Status.StartedUnixMs = now.Add(-time.Minute).UnixMilli()
			}
		}, Healthy, nil},
		{"upgrade in progress", func(s *fixture) {
			s.node(3).Status.Version, s.node(3).Status.StartedUnixMs = "1.1", now.Add(-time.Minute).UnixMilli()
		}, Healthy, []want{{Info, VersionSkew, nil, nil, []string{"1.0 on nodes 1, 2; 1.1 on node 3", "1m0s ago"}}}},
		{"upgrade past the limit", func(s *fixture) {
			s.node(3).Status.Version = "1.1"
		}, Degraded, []want{{Degraded, VersionSkew, nil, nil, []string{"1h0m0s ago", "upgrade"}}}},
		{"a node has different settings", func(s *fixture) {
			for id, auth := range map[uint64]string{1: "tokens", 2: "tokens", 3: "off"} {
				s.node(id).Status.SharedSettings = map[string]string{"auth": auth, "store": "datasets"}
			}
		}, Degraded, []want{{Degraded, SettingsDiffer, nil, nil, []string{"--auth", "off on node 3; tokens on nodes 1, 2"}}}},
		{"periodic refresh failed", func(s *fixture) {
			failed := &kvdv1.ListingStatus{
				Namespace:      "data",
				RefreshEveryMs: 1000,
				FailedPrefix:   []byte("t/"),
				RefreshError:   "access denied",
			}
			s.node(1).Listings = []*kvdv1.ListingStatus{failed}
			s.node(2).Listings = []*kvdv1.ListingStatus{failed}
		}, Degraded, []want{{Degraded, RefreshFailed, nil, nil, []string{"access denied", "kvctl -n data refresh t/"}}}},
		{"manual refresh failed", func(s *fixture) {
			s.node(1).Listings = []*kvdv1.ListingStatus{{Namespace: "data", RefreshError: "access denied"}}
		}, Healthy, []want{{Info, RefreshFailed, nil, nil, nil}}},
		{"old listings", func(s *fixture) {
			s.node(1).Listings = []*kvdv1.ListingStatus{
				{Namespace: "manual", AgeMs: int64(120 * minute)},
				{Namespace: "slow", AgeMs: int64(30 * minute), RefreshEveryMs: int64(minute)},
				{Namespace: "stuck", AgeMs: int64(120 * minute), RefreshEveryMs: int64(minute)},
			}
		}, Degraded, []want{{Degraded, ListingOverdue, nil, nil, []string{"stuck", "2h0m0s ago"}}}},
		{"writes are not reaching their origins", func(s *fixture) {
			failure := func(reason kvdv1.ErrorDetail_Reason) *kvdv1.ItemError {
				return &kvdv1.ItemError{Detail: &kvdv1.ErrorDetail{Reason: reason}, Message: "the cause"}
			}
			outage := failure(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE)
			s.node(1).Backlogs = []*kvdv1.Backlog{
				{Namespace: "busy", Changes: 1, Bytes: 1, LimitBytes: 2, AgeMs: 60_000},
				{Namespace: "hiccup", Changes: 1, LimitBytes: 2, AgeMs: 1000, Error: outage},
				{Namespace: "contested", Changes: 1, LimitBytes: 2, Error: failure(kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT)},
				{Namespace: "down", Changes: 1, LimitBytes: 2, AgeMs: 60_000, Error: outage, Blocked: true},
				{Namespace: "slow", Changes: 1, Bytes: 2, LimitBytes: 2, AgeMs: 7200_000},
				{Namespace: "full", Changes: 1, Bytes: 2, LimitBytes: 2, WritersWaiting: true},
				{Namespace: "open", OpenBytes: 8, LimitBytes: 2, WritersWaiting: true},
				{Namespace: "recovered", LimitBytes: 2, Loss: failure(kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS)},
			}
		}, Degraded, []want{
			{Degraded, UploadConflict, nil, nil, []string{"contested", "the cause"}},
			{Degraded, UploadBlocked, nil, nil, []string{"down", "the cause"}},
			{Degraded, UploadOverdue, nil, nil, []string{"slow", "2h0m0s ago"}},
			{Degraded, WritersWaiting, nil, nil, []string{"full are waiting", "not keeping up", "--dirty-limit"}},
			{Degraded, WritersWaiting, nil, nil, []string{"open are waiting", "abort", "set open --storage-quota"}},
			{Degraded, PossibleLoss, nil, nil, []string{"the cause"}},
			{Info, DirtyLimitReached, nil, nil, []string{"slow", "--dirty-limit"}},
		}},
		{"all copies share a host", func(s *fixture) {
			s.node(1).Backlogs = []*kvdv1.Backlog{{Namespace: "runs"}}
			s.node(1).Status.Pairs = &kvdv1.PairCounts{Total: 3, SameZone: 3, SameHost: 3}
		}, Healthy, []want{{Info, CopiesShareHost, nil, nil, []string{"one host"}}}},
		{"all copies share a zone", func(s *fixture) {
			s.node(1).Backlogs = []*kvdv1.Backlog{{Namespace: "runs"}}
			s.node(1).Status.Pairs = &kvdv1.PairCounts{Total: 3, SameZone: 3}
		}, Healthy, nil},
		{"a node has lost a transport", func(s *fixture) { s.node(3).Status.Transports = []string{"tcp"} }, Healthy,
			[]want{{Info, TransportMissing, nil, nil, []string{"shm on node 3", "kvctl doctor"}}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := healthyCluster()
			c.change(s)
			r := Check(s.ClusterReport, Limits{})
			var texts []string
			for _, x := range r.Reasons {
				texts = append(texts, fmt.Sprint(x))
			}
			require.Equal(t, c.verdict, r.Verdict, strings.Join(texts, "\n"))
			require.Len(t, r.Reasons, len(c.reasons), strings.Join(texts, "\n"))
			for i, w := range c.reasons {
				got := r.Reasons[i]
				require.Equal(t, []any{w.level, w.code, w.nodes, w.shards},
					[]any{got.Level, got.Code, got.Nodes, got.Shards}, texts[i])
				require.Contains(t, string(documented), "`"+string(got.Code)+"`")
				for _, word := range w.contains {
					require.Contains(t, got.Text, word)
				}
			}
		})
	}
}

func TestTooFewShards(t *testing.T) {
	s := healthyCluster()
	s.join(4)
	require.Empty(t, Check(s.ClusterReport, Limits{}).Reasons)
	s.join(5)
	r := Check(s.ClusterReport, Limits{})
	require.Equal(t, Healthy, r.Verdict)
	require.Len(t, r.Reasons, 1)
	require.Equal(t, TooFewShards, r.Reasons[0].Code)
	require.Contains(t, r.Reasons[0].Text, "--shards 20")

	s.Members = s.Members[:4] // node 5 is still joining, and may be a cache node
	for _, reason := range Check(s.ClusterReport, Limits{}).Reasons {
		require.NotEqual(t, TooFewShards, reason.Code)
	}
}

func TestLimitsAndCounts(t *testing.T) {
	s := healthyCluster()
	s.progress(1, 2).Match = 50_000 - 600
	require.Equal(t, Healthy, Check(s.ClusterReport, Limits{LagEntries: 600}).Verdict)
	require.Equal(t, Degraded, Check(s.ClusterReport, Limits{LagEntries: 599}).Verdict)
	s = healthyCluster()
	s.leading(1).Learners = []uint64{4} // the configuration is one hour old
	require.Equal(t, Healthy, Check(s.ClusterReport, Limits{MoveTime: time.Hour}).Verdict)
	require.Equal(t, Degraded, Check(s.ClusterReport, Limits{MoveTime: time.Hour - time.Millisecond}).Verdict)

	s = healthyCluster()
	s.node(1).Gossip = &kvdv1.LivenessResponse{Enabled: true}
	s.kill(3)
	r := Check(s.ClusterReport, Limits{})
	require.Equal(t, []int{3, 2, 1, 4, 3}, []int{r.Nodes, r.Reachable, r.Gossiping, r.Shards, r.Serving})
}

func TestHints(t *testing.T) {
	at := func(sec int) int64 { return start + int64(sec)*1000 }
	view := func(observer uint64, nodes ...*kvdv1.NodeLiveness) View {
		return View{observer, &kvdv1.LivenessResponse{Enabled: true, Nodes: nodes}}
	}
	alive, dead := kvdv1.LivenessState_LIVENESS_STATE_ALIVE, kvdv1.LivenessState_LIVENESS_STATE_DEAD
	hints := Hints(
		View{Observer: 9},
		view(1, &kvdv1.NodeLiveness{NodeId: 1, State: alive, LastSeenUnixMs: at(99)}, &kvdv1.NodeLiveness{
			NodeId:         2,
			State:          dead,
			SinceUnixMs:    at(20),
			LastSeenUnixMs: at(5),
		}, &kvdv1.NodeLiveness{NodeId: 4}),
		view(3, &kvdv1.NodeLiveness{NodeId: 1, State: alive, LastSeenUnixMs: at(7)}, &kvdv1.NodeLiveness{
			NodeId: 2, State: alive, LastSeenUnixMs: at(4),
		}, &kvdv1.NodeLiveness{NodeId: 3, State: alive, LastSeenUnixMs: at(9)}),
	)
	require.Equal(t, uint64(3), hints[1].Observer, "a peer's view overrides the node's own")
	require.Equal(t, "alive", hints[1].StateName())
	require.Equal(t, "dead", hints[2].StateName(), "the most recent contact takes precedence")
	require.Equal(t, time.UnixMilli(at(20)), hints[2].Since)
	require.Equal(t, uint64(3), hints[3].Observer, "the node's own view is the fallback")
	require.Equal(t, "unknown", hints[4].StateName())
	require.Len(t, hints, 4)
}

func TestFormat(t *testing.T) {
	require.Equal(t, "shard 7", FormatShards([]uint32{7}))
	require.Equal(t, "the meta group", FormatShards([]uint32{0}))
	require.Equal(t, "the meta group and shards 1-3, 5, 6", FormatShards([]uint32{6, 0, 3, 2, 1, 5}))
	require.Equal(t, "nodes 1, 3", formatNodes([]uint64{3, 1}))
	require.Equal(t, "nodes none", formatNodes(nil))
}
