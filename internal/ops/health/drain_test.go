package health

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A blocked drain is distinguished from a slow one and reported with its cause and remedy.
func TestDrainBlocker(t *testing.T) {
	const draining, leaving = kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING
	fillDisk := func(s *fixture, id uint64) { s.node(id).Status.ReadOnly = true }
	for _, c := range []struct {
		name   string
		change func(s *fixture)
		parts  []string // substrings of the expected message; nil if the drain is not blocked
		not    string
	}{
		{name: "target available", change: func(s *fixture) { s.join(4) }},
		{
			name:   "no target",
			change: func(*fixture) {},
			parts: []string{
				"shards 1-4: cannot place 3 replicas on only 2 eligible nodes; add a node (kvd start --join), " +
					"or undo the drain (kvctl drain 3 --undo)",
			},
			not: "wait",
		},
		{
			name: "target unreachable",
			change: func(s *fixture) {
				s.join(4)
				s.kill(4)
			},
			parts: []string{"2 eligible nodes (node 4 is unreachable); start node 4, add a node"},
		},
		{
			name: "target disk full",
			change: func(s *fixture) {
				s.join(4)
				fillDisk(s, 4)
			},
			parts: []string{"(node 4 is low on disk space); free disk space on node 4, add"},
		},
		{
			name: "all disks full",
			change: func(s *fixture) {
				s.join(4)
				for id := range uint64(4) {
					fillDisk(s, id+1)
				}
			},
		},
		{
			name:   "target draining",
			change: func(s *fixture) { s.join(4); s.member(4).Node.State = draining },
			parts: []string{
				"(node 4 is also draining); undo the drain of node 4 (kvctl drain 4 --undo), add",
			},
		},
		{
			name: "target draining leaders",
			change: func(s *fixture) {
				s.join(4)
				s.member(4).Node.State, s.member(4).Node.LeadersOnly = draining, true
			},
			parts: []string{"(node 4 is draining its leaders); undo the drain of node 4"},
		},
		{
			name: "target removed",
			change: func(s *fixture) {
				s.join(4)
				s.member(4).Node.State = kvdv1.NodeState_NODE_STATE_REMOVED
				s.kill(4)
			},
			parts: []string{"2 eligible nodes; add"},
			not:   "node 4",
		},
		{
			name: "target joining",
			change: func(s *fixture) {
				s.join(4)
				s.member(4).Node.State = kvdv1.NodeState_NODE_STATE_JOINING
			},
		},
		{
			name: "some shards blocked",
			change: func(s *fixture) {
				s.join(4)
				for _, n := range s.Nodes[:3] {
					for _, r := range n.Replicas[1:3] {
						r.Voters = []uint64{3, 4}
					}
				}
				s.kill(2)
			},
			parts: []string{
				"shards 1, 2: cannot place 3 replicas on only 2 eligible nodes (node 2 is unreachable); start node 2",
			},
			not: "shards 1-4",
		},
		{
			name: "replication factor 1",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.Nodes[i].Status.Replication = 1
				}
			},
		},
		{
			name: "replication factor unknown",
			change: func(s *fixture) {
				for i := range s.Nodes {
					s.Nodes[i].Status.Replication = 0
				}
			},
		},
		{
			name:   "no quorum",
			change: func(s *fixture) { s.join(4); s.kill(1); s.kill(2) },
			parts: []string{
				"shards 1-4: a move requires a quorum of voters 1-3 (node 1 is unreachable, " +
					"node 2 is unreachable); start node 1, start node 2",
			},
		},
		{
			name: "decommission cannot be undone",
			change: func(s *fixture) {
				s.member(3).Node.State = leaving
			},
			parts: []string{"2 eligible nodes; add a node (kvd start --join)"},
			not:   "undo",
		},
		{
			name: "decommissioning a lost node",
			change: func(s *fixture) {
				s.member(3).Node.State = leaving
				s.kill(3)
			},
			parts: []string{"2 eligible nodes; add a node (kvd start --join)"},
			not:   "undo",
		},
		{
			name:   "source and another voter unreachable",
			change: func(s *fixture) { s.join(4); s.kill(2); s.kill(3) },
			parts: []string{
				"shards 1-4: a move requires a quorum of voters 1-3 (node 3 is unreachable, " +
					"node 2 is unreachable); start node 3, start node 2, or undo the drain",
			},
		},
		{
			name: "unreachable source has the only replica",
			change: func(s *fixture) {
				s.join(4)
				s.kill(3)
				for i := range s.Nodes {
					s.Nodes[i].Replicas = slices.DeleteFunc(s.Nodes[i].Replicas, func(r *kvdv1.ShardReplica) bool {
						return r.GetShard() == 2
					})
				}
			},
			parts: []string{"still has 4 replicas", "shard 2: no reachable replica to copy from (node 3 is unreachable); " +
				"start node 3, or undo the drain"},
			not: "join",
		},
		{
			name: "lost decommissioning node has the only replica",
			change: func(s *fixture) {
				s.join(4)
				s.member(3).Node.State = leaving
				s.kill(3)
				for i := range s.Nodes {
					s.Nodes[i].Replicas = nil
				}
			},
			parts: []string{"shards 1-4: no reachable replica to copy from (node 3 is unreachable); start node 3"},
			not:   " or ",
		},
		{
			name: "unreachable source past the limit",
			change: func(s *fixture) {
				s.join(4)
				s.kill(3)
				s.member(3).Node.SinceUnixMs = start
			},
			parts: []string{"10m0s); run kvctl cluster rebalance --dry-run"},
			not:   "start node 3",
		},
		{name: "leaders only", change: func(s *fixture) { s.member(3).Node.LeadersOnly = true }},
		{name: "leaders only, one voter down", change: func(s *fixture) { s.member(3).Node.LeadersOnly = true; s.kill(1) }},
		{
			name: "leaders only, no eligible voter",
			change: func(s *fixture) {
				s.member(3).Node.LeadersOnly = true
				fillDisk(s, 1)
				s.member(2).Node.State, s.member(2).Node.LeadersOnly = draining, true
			},
			parts: []string{"shard 3: no other voter (nodes 1, 2) can become leader (node 1 is low on disk space, " +
				"node 2 is draining its leaders); free disk space"},
		},
		{
			name: "leaders only, single voter",
			change: func(s *fixture) {
				s.member(3).Node.LeadersOnly = true
				r := s.leading(3)
				r.Voters, r.ConfigId = []uint64{3}, 9
			},
			parts: []string{"shard 3: there is no other voter to become leader; add a node"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := healthyCluster()
			s.member(3).Node.State, s.member(3).Node.SinceUnixMs = draining, now.UnixMilli()
			c.change(s)
			reasons := Check(s.ClusterReport, Limits{}).Reasons
			i := slices.IndexFunc(reasons, func(r Reason) bool {
				return slices.Equal(r.Nodes, []uint64{3}) && r.Code == NodeDraining
			})
			require.GreaterOrEqual(t, i, 0, "%v", reasons)
			got := reasons[i]
			if c.parts == nil {
				require.Equal(t, Info, got.Level, got.Text)
				require.Contains(t, got.Text, "wait")
				return
			}
			require.Equal(t, Degraded, got.Level, got.Text)
			for _, w := range c.parts {
				require.Contains(t, got.Text, w)
			}
			if c.not != "" {
				require.NotContains(t, got.Text, c.not)
			}
		})
	}
}

// A voter that is receiving a snapshot cannot acknowledge entries, so it does not count toward the
// quorum until it has caught up.
func TestQuorumWithoutPendingSnapshot(t *testing.T) {
	s := healthyCluster()
	const shard = 1
	leader := leaderOf(shard)
	behind, stops := leader%3+1, (leader+1)%3+1
	lost, catchingUp := QuorumWithout(s.ClusterReport, stops)
	require.Empty(t, slices.Concat(lost, catchingUp))
	s.progress(shard, behind).Snapshot, s.progress(shard, behind).Match = true, 0
	lost, catchingUp = QuorumWithout(s.ClusterReport, stops)
	require.Empty(t, lost)
	require.Equal(t, []uint32{shard}, catchingUp)
}

// A drained node is safe to stop only if every group in which it votes keeps a quorum without it.
func TestCheckDrained(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(s *fixture)
		level  Verdict
		text   string
	}{
		{name: "all other voters available", change: func(*fixture) {}, level: Info, text: "it is safe to stop"},
		{
			name:   "another voter down",
			change: func(s *fixture) { s.kill(2) },
			level:  Degraded,
			text:   "the meta group and shards 1-4 would lose quorum",
		},
		{
			name: "votes only in the meta group",
			change: func(s *fixture) {
				s.kill(2)
				for _, n := range []uint64{1, 3} {
					for _, r := range s.node(n).Replicas {
						if r.GetShard() != 0 {
							r.Voters = []uint64{1, 2, 4, 5, 6}
						}
					}
				}
			},
			level: Degraded,
			text:  "the meta group would lose quorum",
		},
		{
			name: "not a voter",
			change: func(s *fixture) {
				s.kill(2)
				for _, n := range []uint64{1, 3} {
					for _, r := range s.node(n).Replicas {
						r.Voters = []uint64{1, 2, 4}
					}
				}
			},
			level: Info,
			text:  "it is safe to stop",
		},
		{
			name: "stale configuration ignored",
			change: func(s *fixture) {
				s.kill(2)
				for _, r := range s.node(1).Replicas {
					r.Voters, r.ConfigId = []uint64{1}, r.GetConfigId()+1
				}
			},
			level: Info,
			text:  "it is safe to stop",
		},
		{
			name: "outgoing voter in a joint configuration",
			change: func(s *fixture) {
				s.kill(2)
				for _, r := range s.node(1).Replicas {
					r.Voters, r.VotersOutgoing, r.ConfigId = []uint64{1}, []uint64{1, 2, 3}, r.GetConfigId()+1
				}
			},
			level: Degraded,
			text:  "the meta group and shards 1-4",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := healthyCluster()
			m := s.member(3)
			m.Node.State, m.Node.SinceUnixMs, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DRAINING, start, 0, 0
			c.change(s)
			reasons := Check(s.ClusterReport, Limits{}).Reasons
			i := slices.IndexFunc(reasons, func(r Reason) bool { return r.Code == NodeDraining })
			require.GreaterOrEqual(t, i, 0)
			require.Equal(t, c.level, reasons[i].Level)
			require.Contains(t, reasons[i].Text, c.text)
		})
	}
}
