package health

import (
	"errors"
	"testing"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestCheckQuorum(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "one node down after failover",
			change: func(s *fixture) {
				s.node(1).Gossip = gossip(3, kvdv1.LivenessState_LIVENESS_STATE_DEAD)
				s.kill(3)
				s.lead(1, 3, 1, 2, 3)
			},
			verdict: Degraded,
			reasons: []want{
				{
					level: Degraded,
					code:  NodeUnreachable,
					nodes: []uint64{3},
					contains: []string{
						"node 3 at 10.0.0.3:7400 is unreachable (connection refused); gossip status: dead for 35s; start it",
					},
				},
				{
					level:  Degraded,
					code:   QuorumAtRisk,
					nodes:  []uint64{3},
					shards: []uint32{0, 1, 3, 4},
					contains: []string{
						"(node 1) has lost contact with node 3 (voters 1-3)",
						"start node 3, or add a server and decommission node 3",
					},
				},
				{
					level:    Degraded,
					code:     QuorumAtRisk,
					nodes:    []uint64{3},
					shards:   []uint32{2},
					contains: []string{"shard 2: ", "node 2"},
				},
			},
		},
		{
			name: "two nodes down before the leader steps down",
			change: func(s *fixture) {
				s.kill(2)
				s.kill(3)
				s.Members, s.MembersErr = nil, errors.New("members: no leader")
			},
			verdict: Unavailable,
			reasons: []want{
				{
					level:  Unavailable,
					code:   NoQuorum,
					nodes:  []uint64{2, 3},
					shards: []uint32{1, 4},
					contains: []string{
						"shards 1, 4: the leader (node 1) has lost contact with nodes 2, 3 (voters 1-3)", "start nodes 2, 3",
					},
				},
				{
					level:    Unavailable,
					code:     NoQuorum,
					nodes:    []uint64{2, 3},
					shards:   []uint32{2, 3},
					contains: []string{"(voters 1-3; reachable: node 1)"},
				},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{2}, contains: []string{"node 2"}},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{3}, contains: []string{"node 3"}},
				{
					level:    Degraded,
					code:     NoQuorum,
					nodes:    []uint64{2, 3},
					shards:   []uint32{0},
					contains: []string{"the meta group: ", "namespaces"},
				},
				{level: Degraded, code: ReportIncomplete, contains: []string{"members: no leader"}},
			},
		},
		{
			name: "all nodes down",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.kill(uint64(i + 1))
				}
				s.Members, s.MembersErr = nil, errors.New("unreachable")
			},
			verdict: Unavailable,
			reasons: []want{
				{level: Unavailable, code: ClusterUnreachable, contains: []string{"3 addresses", "--endpoints"}},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{1}},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{2}},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{3}},
			},
		},
		{
			name: "election in progress",
			change: func(s *fixture) {
				for id := range uint64(3) {
					r := s.replica(id+1, 2)
					r.Leading, r.LeaderNode, r.ServedTerm, r.Followers = false, 0, 0, nil
				}
			},
			verdict: Unavailable,
			reasons: []want{
				{
					level:    Unavailable,
					code:     NoLeader,
					shards:   []uint32{2},
					contains: []string{"shard 2: ", "reachable: nodes 1-3", "retry"},
				},
			},
		},
		{
			name: "leader unreachable",
			change: func(s *fixture) {
				s.node(3).Err, s.node(3).Status, s.node(3).Replicas = errors.New("timeout"), nil, nil
			},
			verdict: Unavailable,
			reasons: []want{
				{
					level:    Unavailable,
					code:     NoLeader,
					nodes:    []uint64{3},
					shards:   []uint32{3},
					contains: []string{"nodes 1, 2 is node 3"},
				},
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{3}, contains: []string{"still connected"}},
			},
		},
		{
			name: "stale leader ignored",
			change: func(s *fixture) {
				for _, id := range []uint64{2, 3} {
					s.replica(id, 1).Term, s.replica(id, 1).LeaderNode = 8, 0
				}
			},
			verdict: Unavailable,
			reasons: []want{
				{level: Unavailable, code: NoLeader, shards: []uint32{1}},
			},
		},
		{
			name:    "leader not serving yet",
			change:  func(s *fixture) { s.leading(4).ServedTerm = 0 },
			verdict: Unavailable,
			reasons: []want{
				{
					level:    Unavailable,
					code:     NoLeader,
					nodes:    []uint64{1},
					shards:   []uint32{4},
					contains: []string{"node 1 was elected"},
				},
			},
		},
		{
			name: "meta group without a leader",
			change: func(s *fixture) {
				for id := range uint64(3) {
					r := s.replica(id+1, 0)
					r.Leading, r.LeaderNode, r.Followers = false, 0, nil
				}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NoLeader, shards: []uint32{0}, contains: []string{"the meta group: ", "namespaces"}},
			},
		},
		{
			name: "no reachable replica",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.Nodes[i].Status.ShardCount = 7
				}
			},
			verdict: Unavailable,
			reasons: []want{
				{level: Unavailable, code: NoQuorum, shards: []uint32{5, 6, 7}, contains: []string{"shards 5-7: "}},
			},
		},
		{
			name:    "one of three voters inactive",
			change:  func(s *fixture) { s.progress(2, 3).Active = false },
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     QuorumAtRisk,
					nodes:    []uint64{3},
					shards:   []uint32{2},
					contains: []string{"(node 2) has lost contact with node 3"},
				},
			},
		},
		{
			name: "one of five voters inactive",
			change: func(s *fixture) {
				for id := range uint64(3) {
					s.replica(id+1, 2).Voters = []uint64{1, 2, 3, 4, 5}
				}
				r := s.leading(2)
				makeLeader(r, 2, []uint64{1, 2, 3, 4, 5})
				s.progress(2, 3).Active = false
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     NodeDisconnected,
					nodes:    []uint64{3},
					shards:   []uint32{2},
					contains: []string{"(node 2) has lost contact with node 3"},
				},
			},
		},
		{
			name: "half of a joint configuration has no quorum",
			change: func(s *fixture) {
				r := s.leading(2)
				r.VotersOutgoing = []uint64{2, 4, 5}
			},
			verdict: Unavailable,
			reasons: []want{
				{
					level:    Unavailable,
					code:     NoQuorum,
					nodes:    []uint64{4, 5},
					shards:   []uint32{2},
					contains: []string{"nodes 4, 5 (voters 1-5)"},
				},
			},
		},
	})
}

func TestCheckReplication(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "under-replicated past the limit",
			change: func(s *fixture) {
				s.leading(1).Voters = []uint64{1}
				s.leading(1).Followers = nil
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     UnderReplicated,
					shards:   []uint32{1},
					contains: []string{"node 1, expected 3", "rebalance --dry-run"},
				},
			},
		},
		{
			name: "under-replicated within the limit",
			change: func(s *fixture) {
				r := s.leading(1)
				r.Voters, r.Followers, r.ConfigAgeMs = []uint64{1}, nil, minute
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: UnderReplicated, shards: []uint32{1}, contains: []string{"automatically"}},
			},
		},
		{
			name: "too few nodes for the replication factor",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.Nodes[i].Status.TargetReplication = 5
				}
				s.Placement = []string{"replication 5 requires 5 active nodes: add nodes"}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: UnderReplicated, contains: []string{"3 of the configured 5", "--join"}},
				{level: Info, code: Placement, contains: []string{"add nodes"}},
			},
		},
		{
			name: "no placement advice during a join",
			change: func(s *fixture) {
				s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_JOINING
				s.Placement = []string{"add nodes"}
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeStarting, nodes: []uint64{3}},
			},
		},
		{
			name:    "meta group under-replicated",
			change:  func(s *fixture) { s.leading(0).Voters = []uint64{1, 2} },
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: UnderReplicated, shards: []uint32{0}},
			},
		},
		{
			name: "node being rebuilt",
			change: func(s *fixture) {
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 9, ReplacedBy: 3, Damage: "bad checksum"},
				})
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeDamaged, nodes: []uint64{9}, contains: []string{"bad checksum"}},
			},
		},
		{
			name: "moves in progress",
			change: func(s *fixture) {
				r := s.leading(1)
				r.Learners, r.ConfigAgeMs = []uint64{4}, minute
				r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: 4, Learner: true, Active: true, Snapshot: true})
				r = s.leading(2)
				r.VotersOutgoing, r.Voters, r.ConfigAgeMs = []uint64{1, 2, 3}, []uint64{1, 2, 4}, minute
				r.Followers = append(r.Followers, &kvdv1.ReplicaProgress{NodeId: 4, Match: r.Applied, Active: true})
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: Moving, shards: []uint32{1}, contains: []string{"node 4"}},
				{level: Info, code: Moving, shards: []uint32{2}, contains: []string{"from 1-3 to 1, 2, 4"}},
			},
		},
		{
			name:    "move stuck",
			change:  func(s *fixture) { s.leading(1).Learners, s.leading(4).Learners = []uint64{4}, []uint64{4} },
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: Moving, shards: []uint32{1, 4}, contains: []string{"shards 1, 4: ", "more than 10m0s"}},
			},
		},
		{
			name:    "meta group learners are not moves",
			change:  func(s *fixture) { s.leading(0).Learners = []uint64{4, 5} },
			verdict: Healthy,
		},
		{
			name: "meta group stuck in a joint configuration",
			change: func(s *fixture) {
				s.leading(0).VotersOutgoing = []uint64{1, 2, 3}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: Moving, shards: []uint32{0}},
			},
		},
		{
			name: "replication lag",
			change: func(s *fixture) {
				s.progress(1, 2).Match = 50_000 - 10_001
				s.progress(4, 2).Match, s.progress(2, 3).Match = 20_000, 50_000-10_000
				s.replica(3, 2).Applied = 50_000 - 10_000
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     ReplicaLagging,
					nodes:    []uint64{2},
					shards:   []uint32{1, 4},
					contains: []string{"30000 log entries (shard 4; limit 10000)"},
				},
			},
		},
		{
			name: "apply lag",
			change: func(s *fixture) {
				s.replica(2, 1).Applied = 1
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: ReplicaLagging, nodes: []uint64{2}, shards: []uint32{1}, contains: []string{"49999"}},
			},
		},
		{
			name: "voter whose snapshots repeat",
			change: func(s *fixture) {
				s.progress(1, 3).Snapshot = true
				s.progress(1, 3).SnapshotRepeated = true
				s.progress(1, 3).Match = 0
			},
			verdict: Degraded,
			reasons: []want{{
				level:    Degraded,
				code:     ReplicaLagging,
				nodes:    []uint64{3},
				shards:   []uint32{1},
				contains: []string{"--snapshot-rate"},
			}},
		},
		{
			name: "voter receiving a snapshot",
			change: func(s *fixture) {
				s.progress(1, 3).Snapshot = true
				s.progress(1, 3).Match = 0
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: ReplicaLagging, nodes: []uint64{3}, shards: []uint32{1}, contains: []string{"snapshot"}},
			},
		},
	})
}
