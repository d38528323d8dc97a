package health

import (
	"errors"
	"testing"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestCheckNodes(t *testing.T) {
	runChecks(t, []checkCase{
		{name: "healthy", change: func(*fixture) {}, verdict: Healthy},
		{
			name: "slow node",
			change: func(s *fixture) {
				s.node(2).Status.StalledShare = 0.95
				s.node(3).Status.StalledShare = 0.2
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeSlow, nodes: []uint64{2}, contains: []string{"only 5% of the time", "CPU limit"}},
			},
		},
		{
			name:    "wrong clock",
			change:  func(s *fixture) { s.node(2).Status.ClockSkewMs = -90_000 },
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     ClockSkew,
					nodes:    []uint64{2},
					contains: []string{"behind the other nodes'", "synchronize"},
				},
			},
		},
	})
}

func TestCheckMembership(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "node starting",
			change: func(s *fixture) {
				s.kill(3)
				s.lead(1, 3, 1, 2, 3)
				n := s.node(3)
				n.Err = nil
				n.Status = &kvdv1.StatusResponse{NodeId: 3, Version: "1.0", StartedUnixMs: now.Add(-4 * time.Second).UnixMilli()}
				n.Starting = true
				n.ReplicasErr = errors.New("starting")
				s.member(3).Live = true
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeStarting, nodes: []uint64{3}, contains: []string{"4s ago"}},
				{level: Degraded, code: QuorumAtRisk, nodes: []uint64{3}, shards: []uint32{0, 1, 3, 4}},
				{
					level:  Degraded,
					code:   QuorumAtRisk,
					nodes:  []uint64{3},
					shards: []uint32{2},
				},
			},
		},
		{
			name: "only node starting",
			change: func(s *fixture) {
				s.Nodes = s.Nodes[:1]
				s.Members, s.MembersErr = nil, errors.New("starting")
				n := s.node(1)
				n.Replicas, n.Starting, n.ReplicasErr, n.Status.ShardCount = nil, true, errors.New("starting"), 0
			},
			verdict: Unavailable,
			reasons: []want{
				{level: Unavailable, code: NoQuorum, contains: []string{"unknown"}},
				{level: Degraded, code: NodeStarting, nodes: []uint64{1}},
				{level: Degraded, code: ReportIncomplete},
			},
		},
		{
			name: "only node waiting for its state",
			change: func(s *fixture) {
				s.Nodes = s.Nodes[:1]
				s.Members, s.MembersErr = nil, errors.New("starting")
				n := s.node(1)
				n.Replicas, n.Starting, n.ReplicasErr, n.Status.ShardCount = nil, true, errors.New("starting"), 0
				n.NodeID = 0
			},
			verdict: Unavailable,
			reasons: []want{
				{level: Unavailable, code: NoQuorum},
				{level: Degraded, code: ReportIncomplete},
				{level: Info, code: NodeStarting, contains: []string{"its log", "--state"}},
			},
		},
		{
			name: "replica report fails",
			change: func(s *fixture) {
				n := s.node(3)
				s.lead(1, 3, 1, 2, 3)
				n.Replicas, n.ReplicasErr = nil, errors.New("timeout")
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: ReportIncomplete, nodes: []uint64{3}, contains: []string{"(timeout)"}},
			},
		},
		{
			name: "node joining",
			change: func(s *fixture) {
				s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_JOINING
				s.member(3).Node.SinceUnixMs = now.Add(-time.Minute).UnixMilli()
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeStarting, nodes: []uint64{3}, contains: []string{"1m0s", "wait"}},
			},
		},
		{
			name: "joining node does not know its ID",
			change: func(s *fixture) {
				s.Nodes = append(s.Nodes, admin.NodeReport{
					Address:     "10.0.0.4:7400",
					Status:      &kvdv1.StatusResponse{Version: "1.0"},
					Starting:    true,
					ReplicasErr: errors.New("starting"),
				})
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 4, Address: "10.0.0.4:7400", State: kvdv1.NodeState_NODE_STATE_JOINING},
				})
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeStarting, nodes: []uint64{4}, contains: []string{"node 4 at 10.0.0.4:7400"}},
			},
		},
		{
			name: "joining node not registered yet",
			change: func(s *fixture) {
				s.Nodes = append(s.Nodes, admin.NodeReport{
					Address:     "10.0.0.4:7400",
					Status:      &kvdv1.StatusResponse{Version: "1.0"},
					Starting:    true,
					ReplicasErr: errors.New("starting"),
				})
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeStarting, contains: []string{"the node at 10.0.0.4:7400"}},
			},
		},
		{
			name: "join past the limit",
			change: func(s *fixture) {
				s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_JOINING, start
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeStarting, nodes: []uint64{3}, contains: []string{"10m0s", "log"}},
			},
		},
		{
			name: "drain within the limit",
			change: func(s *fixture) {
				s.join(4)
				s.member(3).Node.State = kvdv1.NodeState_NODE_STATE_DRAINING
				s.member(3).Node.SinceUnixMs = now.Add(-time.Minute).UnixMilli()
			},
			verdict: Healthy,
			reasons: []want{
				{
					level:    Info,
					code:     NodeDraining,
					nodes:    []uint64{3},
					contains: []string{"for 1m0s and still has 4 replicas, 1 leader", "wait"},
				},
			},
		},
		{
			name: "drain past the limit",
			change: func(s *fixture) {
				s.join(4)
				s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_DRAINING, start
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeDraining, nodes: []uint64{3}, contains: []string{"kvctl cluster rebalance --dry-run"}},
			},
		},
		{
			name: "drain complete",
			change: func(s *fixture) {
				m := s.member(3)
				m.Node.State, m.Node.SinceUnixMs, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DRAINING, start, 0, 0
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeDraining, nodes: []uint64{3}, contains: []string{"safe to stop", "kvctl drain 3 --undo"}},
			},
		},
		{
			name: "leaders-only drain complete",
			change: func(s *fixture) {
				m := s.member(3)
				m.Node.State = kvdv1.NodeState_NODE_STATE_DRAINING
				m.Node.SinceUnixMs = start
				m.Node.LeadersOnly = true
				m.Leaders = 0
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeDraining, nodes: []uint64{3}, contains: []string{"safe to stop"}},
			},
		},
		{
			name: "leaders-only drain of two nodes",
			change: func(s *fixture) {
				for _, id := range []uint64{2, 3} {
					m := s.member(id)
					m.Node.State = kvdv1.NodeState_NODE_STATE_DRAINING
					m.Node.SinceUnixMs = start
					m.Node.LeadersOnly = true
					m.Leaders = 0
				}
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeDraining, nodes: []uint64{2}, contains: []string{"not safe to stop", "undo the drain"}},
				{level: Degraded, code: NodeDraining, nodes: []uint64{3}, contains: []string{"not safe to stop"}},
			},
		},
		{
			name: "node stopped during its drain",
			change: func(s *fixture) {
				s.Nodes = append(s.Nodes, admin.NodeReport{NodeID: 4, Address: "10.0.0.4:7400", Err: errors.New("refused")})
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_DRAINING}, Replicas: 1,
				})
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{4}, contains: []string{"start it"}},
			},
		},
		{
			name: "decommission blocked",
			change: func(s *fixture) {
				s.member(3).Node.State, s.member(3).Node.SinceUnixMs = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, start
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeDraining, nodes: []uint64{3}},
			},
		},
		{
			name: "a drained node was stopped",
			change: func(s *fixture) {
				n := admin.NodeReport{NodeID: 4, Address: "10.0.0.4:7400", Err: errors.New("refused")}
				s.Nodes = append(s.Nodes, n)
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_DRAINING},
				})
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: NodeUnreachable, nodes: []uint64{4}, contains: []string{"drained"}},
			},
		},
		{
			name: "removed node ignored",
			change: func(s *fixture) {
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_REMOVED},
				})
			},
			verdict: Healthy,
		},
		{
			name: "member without an address",
			change: func(s *fixture) {
				s.Members = append(s.Members, &kvdv1.MemberStatus{
					Node: &kvdv1.NodeRecord{NodeId: 4, State: kvdv1.NodeState_NODE_STATE_ACTIVE},
				})
			},
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeUnreachable, nodes: []uint64{4}, contains: []string{"address"}},
			},
		},
		{
			name: "an endpoint is wrong",
			change: func(s *fixture) {
				s.Nodes = append(s.Nodes, admin.NodeReport{Address: "10.0.0.9:1", Err: errors.New("refused")})
			},
			verdict: Healthy,
			reasons: []want{
				{
					level:    Info,
					code:     EndpointUnknown,
					contains: []string{"10.0.0.9:1 is unreachable (refused)", "start it", "--endpoints"},
				},
			},
		},
		{
			name:    "node disconnected from the meta group leader",
			change:  func(s *fixture) { s.member(2).Live = false },
			verdict: Degraded,
			reasons: []want{
				{level: Degraded, code: NodeDisconnected, nodes: []uint64{2}, contains: []string{"node 2 at 10.0.0.2:7400"}},
			},
		},
	})
}

func gossip(of uint64, state kvdv1.LivenessState) *kvdv1.LivenessResponse {
	return &kvdv1.LivenessResponse{Enabled: true, Nodes: []*kvdv1.NodeLiveness{{
		NodeId:         of,
		State:          state,
		SinceUnixMs:    now.Add(-35 * time.Second).UnixMilli(),
		LastSeenUnixMs: now.Add(-50 * time.Second).UnixMilli(),
	}}}
}

func observe(s *fixture, observer, of uint64, state kvdv1.LivenessState, ago time.Duration) {
	s.node(observer).Gossip.Nodes = append(s.node(observer).Gossip.Nodes, &kvdv1.NodeLiveness{
		NodeId: of, State: state, SinceUnixMs: now.Add(-ago).UnixMilli(),
	})
}

// gossips enables gossip on all nodes. In each pair, the first node sees the second as alive.
func gossips(s *fixture, pairs ...[2]uint64) {
	for i := range s.Nodes {
		s.Nodes[i].Gossip = &kvdv1.LivenessResponse{Enabled: true}
		observe(s, s.Nodes[i].NodeID, s.Nodes[i].NodeID, kvdv1.LivenessState_LIVENESS_STATE_ALIVE, time.Hour)
	}
	for _, p := range pairs {
		observe(s, p[0], p[1], kvdv1.LivenessState_LIVENESS_STATE_ALIVE, time.Hour)
	}
}

func TestCheckGossip(t *testing.T) {
	runChecks(t, []checkCase{
		{
			name: "gossip disabled on one node",
			change: func(s *fixture) {
				s.node(1).Gossip, s.node(3).NoGossip = &kvdv1.LivenessResponse{Enabled: true}, true
			},
			verdict: Healthy,
			reasons: []want{
				{
					level:    Info,
					code:     GossipFailing,
					nodes:    []uint64{3},
					contains: []string{"node 3 at 10.0.0.3:7400", "--gossip-listen"},
				},
			},
		},
		{
			name: "gossip disabled on all nodes",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.Nodes[i].NoGossip = true
				}
			},
			verdict: Healthy,
		},
		{
			name: "hung node",
			change: func(s *fixture) {
				s.kill(3)
				s.lead(1, 3, 1, 2, 3)
				s.member(3).Live, s.member(3).LastSeenAgoMs = true, new(uint64(4_400))
			},
			verdict: Degraded,
			reasons: []want{
				{
					level:    Degraded,
					code:     NodeUnreachable,
					nodes:    []uint64{3},
					contains: []string{"last seen by the cluster 4.4s ago"},
				},
				{level: Degraded, code: QuorumAtRisk, nodes: []uint64{3}, shards: []uint32{0, 1, 3, 4}},
				{
					level:  Degraded,
					code:   QuorumAtRisk,
					nodes:  []uint64{3},
					shards: []uint32{2},
				},
			},
		},
		{
			name: "gossip suspects a reachable node",
			change: func(s *fixture) {
				s.node(1).Gossip = gossip(2, kvdv1.LivenessState_LIVENESS_STATE_SUSPECT)
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{2}, contains: []string{"node 1 reports: suspect for 35s"}},
			},
		},
		{
			name:    "gossip key mismatch",
			change:  func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}) },
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{3}, contains: []string{"exchanged no gossip"}},
			},
		},
		{
			name: "left gossip before the grace period",
			change: func(s *fixture) {
				gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
				observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_LEFT, 61*time.Second)
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{3}, contains: []string{"exchanged no gossip"}},
			},
		},
		{
			name: "left gossip within the grace period",
			change: func(s *fixture) {
				gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{3, 2})
				observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_LEFT, 59*time.Second)
			},
			verdict: Healthy,
		},
		{
			name: "gossip declares a reachable node dead",
			change: func(s *fixture) {
				gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
				observe(s, 1, 3, kvdv1.LivenessState_LIVENESS_STATE_DEAD, 2*time.Minute)
			},
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{3}, contains: []string{"dead for 2m0s"}},
			},
		},
		{
			name:    "outgoing gossip lost",
			change:  func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{3, 1}) },
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{3}, contains: []string{"delivered no gossip"}},
			},
		},
		{
			name:    "incoming gossip lost",
			change:  func(s *fixture) { gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{1, 3}) },
			verdict: Healthy,
			reasons: []want{
				{level: Info, code: GossipFailing, nodes: []uint64{3}, contains: []string{"received no gossip"}},
			},
		},
		{
			name: "one gossip peer is enough",
			change: func(s *fixture) {
				gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1}, [2]uint64{1, 3}, [2]uint64{3, 2})
			},
			verdict: Healthy,
		},
		{
			name: "node recently started gossiping",
			change: func(s *fixture) {
				gossips(s, [2]uint64{1, 2}, [2]uint64{2, 1})
				s.node(3).Status.StartedUnixMs = now.Add(-time.Minute).UnixMilli()
			},
			verdict: Healthy,
		},
		{
			name: "peers recently started gossiping",
			change: func(s *fixture) {
				gossips(s)
				for _, id := range []uint64{1, 2} {
					s.node(id).Status.StartedUnixMs = now.Add(-time.Minute).UnixMilli()
				}
			},
			verdict: Healthy,
		},
	})
}
