package health

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A drain that has no end as the cluster is now is told from one that only takes time,
// with what stands in the way and what would help.
func TestDrainWithoutEnd(t *testing.T) {
	const draining, leaving = kvdv1.NodeState_NODE_STATE_DRAINING, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING
	noRoom := func(s *scene, id uint64) { s.node(id).Status.ReadOnly = true }
	for _, c := range []struct {
		name   string
		change func(s *scene)
		words  []string // none: it takes time
		not    string
	}{
		{"another can take it all", func(s *scene) { s.join(4) }, nil, ""},
		{"no other node is left", func(*scene) {}, []string{
			"can not come to that as the cluster is now: shards 1-4: 3 replicas are wanted, and without node 3 there are 2 nodes for them: let another node join (kvd start --join), or undo the drain (kvctl drain 3 --undo)",
		}, "nothing is to be done but wait"},
		{"the other is silent", func(s *scene) { s.join(4); s.kill(4) }, []string{"2 nodes for them (node 4 does not answer): start node 4, let another node join"}, ""},
		{"the other has no room", func(s *scene) { s.join(4); noRoom(s, 4) }, []string{"(node 4 has no room on its disk): make room on the disk of node 4, let"}, ""},
		{"none has room, so none is better", func(s *scene) {
			s.join(4)
			for id := range uint64(4) {
				noRoom(s, id+1)
			}
		}, nil, ""},
		{"the other is drained, too", func(s *scene) { s.join(4); s.member(4).Node.State = draining }, []string{
			"(node 4 gives away what it has, too): undo the drain of node 4 (kvctl drain 4 --undo), let",
		}, ""},
		{"the other is drained of its leaders", func(s *scene) {
			s.join(4)
			s.member(4).Node.State, s.member(4).Node.LeadersOnly = draining, true
		}, []string{"(node 4 is drained of its leaders): undo the drain of node 4"}, ""},
		{"the other has left", func(s *scene) { s.join(4); s.member(4).Node.State = kvdv1.NodeState_NODE_STATE_REMOVED; s.kill(4) }, []string{"2 nodes for them: let another"}, "node 4"},
		{"one that joins will take it", func(s *scene) { s.join(4); s.member(4).Node.State = kvdv1.NodeState_NODE_STATE_JOINING }, nil, ""},
		{"only some shards can not go", func(s *scene) {
			s.join(4)
			for _, n := range s.Nodes[:3] {
				for _, r := range n.Replicas[1:3] {
					r.Voters = []uint64{3, 4}
				}
			}
			s.kill(2)
		}, []string{"shards 1, 2: 3 replicas are wanted, and without node 3 there are 2 nodes for them (node 2 does not answer): start node 2"}, "shards 1-4"},
		{"one replica of each is enough", func(s *scene) {
			for i := range s.Nodes {
				s.Nodes[i].Status.Replication = 1
			}
		}, nil, ""},
		{"nobody says how many there should be", func(s *scene) {
			for i := range s.Nodes {
				s.Nodes[i].Status.Replication = 0
			}
		}, nil, ""},
		{"no quorum, no moves", func(s *scene) { s.join(4); s.kill(1); s.kill(2) }, []string{
			"shards 1-4: too few of those that vote there answer (1-3), and without most of them nothing can be moved (node 1 does not answer, node 2 does not answer): start node 1, start node 2",
		}, ""},
		{"a decommissioned node can not be kept", func(s *scene) { s.member(3).Node.State = leaving }, []string{"there are 2 nodes for them: let another node join (kvd start --join)"}, "undo"},
		{"a lost node that is taken out", func(s *scene) { s.member(3).Node.State = leaving; s.kill(3) }, []string{"there are 2 nodes for them: let another node join (kvd start --join)"}, "undo"},
		{"it is silent itself, as is another voter", func(s *scene) { s.join(4); s.kill(2); s.kill(3) }, []string{
			"shards 1-4: too few of those that vote there answer (1-3), and without most of them nothing can be moved (node 3 does not answer, node 2 does not answer): start node 3, start node 2, or undo the drain",
		}, ""},
		{"it is silent, and has all that there is of a shard", func(s *scene) {
			s.join(4)
			s.kill(3)
			for i := range s.Nodes {
				s.Nodes[i].Replicas = slices.DeleteFunc(s.Nodes[i].Replicas, func(r *kvdv1.ShardReplica) bool { return r.GetShard() == 2 })
			}
		}, []string{"still has 4 replicas", "shard 2: no node that answers has a replica, and so there is nothing to copy (node 3 does not answer): start node 3, or undo the drain"}, "join"},
		{"the same of a lost node that is taken out", func(s *scene) {
			s.join(4)
			s.member(3).Node.State = leaving
			s.kill(3)
			for i := range s.Nodes {
				s.Nodes[i].Replicas = nil
			}
		}, []string{"shards 1-4: no node that answers has a replica, and so there is nothing to copy (node 3 does not answer): start node 3"}, " or "},
		{"it is silent, and the others have all, but for long", func(s *scene) {
			s.join(4)
			s.kill(3)
			s.member(3).Node.SinceUnixMs = start
		}, []string{"it should have none, and within 10m0s: kvctl rebalance --dry-run says"}, "start node 3"},
		{"leaders alone go to the other voters", func(s *scene) { s.member(3).Node.LeadersOnly = true }, nil, ""},
		{"and where one of these is away, to the other", func(s *scene) { s.member(3).Node.LeadersOnly = true; s.kill(1) }, nil, ""},
		{"leaders have nowhere to go", func(s *scene) {
			s.member(3).Node.LeadersOnly = true
			noRoom(s, 1)
			s.member(2).Node.State, s.member(2).Node.LeadersOnly = draining, true
		}, []string{"shard 3: none of the others that vote there (nodes 1, 2) can lead (node 1 has no room on its disk, node 2 is drained of its leaders): make room"}, ""},
		{"a leader has no other voter", func(s *scene) {
			s.member(3).Node.LeadersOnly = true
			r := s.leading(3)
			r.Voters, r.ConfigId = []uint64{3}, 9
		}, []string{"shard 3: no other node votes there, and so none can lead: let another node join"}, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := wellCluster()
			s.member(3).Node.State, s.member(3).Node.SinceUnixMs = draining, now.UnixMilli()
			c.change(s)
			reasons := Judge(s.Survey, Limits{}).Reasons
			i := slices.IndexFunc(reasons, func(r Reason) bool {
				return slices.Equal(r.Nodes, []uint64{3}) && (r.Code == NodeDraining || r.Code == NodeLeaving)
			})
			require.GreaterOrEqual(t, i, 0, "%v", reasons)
			got := reasons[i]
			if c.words == nil {
				require.Equal(t, Info, got.Level, got.Text)
				require.Contains(t, got.Text, "nothing is to be done but wait")
				return
			}
			require.Equal(t, Degraded, got.Level, got.Text)
			for _, w := range c.words {
				require.Contains(t, got.Text, w)
			}
			if c.not != "" {
				require.NotContains(t, got.Text, c.not)
			}
		})
	}
}
