package health

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// leaderless returns a cluster in which no shard has a leader.
func leaderless() *fixture {
	s := healthyCluster()
	for _, n := range s.Nodes {
		n.Status.Address = n.Address
		for _, m := range s.Nodes {
			n.Status.Members = append(n.Status.Members, &kvdv1.Member{NodeId: m.NodeID, Address: m.Address})
		}
		for _, r := range n.Replicas {
			r.Leading = false
			r.LeaderNode = 0
			r.Followers = nil
		}
	}
	return s
}

// Followers learn later than their leader that a configuration is committed. If they still need the
// leader's vote, the group would not survive its failure.
func TestFollowersWithAnOlderConfiguration(t *testing.T) {
	const shard = 1
	s := healthyCluster()
	for _, follower := range []uint64{2, 3} {
		s.replica(follower, shard).VotersOutgoing = []uint64{leaderOf(shard)}
	}
	reasons := Check(s.ClusterReport, Limits{}).Reasons
	require.Len(t, reasons, 1)
	require.Equal(t, UnderReplicated, reasons[0].Code)
	require.Equal(t, Degraded, reasons[0].Level)
}

func TestLogInDoubtIsFirstReason(t *testing.T) {
	s := leaderless()
	s.kill(1)
	s.node(3).Status.ShardsInDoubt = []uint32{0, 1, 2, 3, 4}
	reasons := Check(s.ClusterReport, Limits{}).Reasons
	require.Equal(t, LogInDoubt, reasons[0].Code)
	require.Equal(t, Unavailable, reasons[0].Level)
	require.Regexp(t, "node 3 could not read.*start node 1", reasons[0].Text)
	var all string
	for _, r := range reasons {
		all += r.Text + "\n"
	}
	require.NotContains(t, all, "despite a quorum")
	require.Regexp(t, "TORN.*lose an acknowledged write.*never start the lost node", all)
}

func TestNoQuorumRemedy(t *testing.T) {
	const gone = "the data of nodes 2, 3 is damaged or gone; see kvd recover"
	for _, c := range []struct {
		name   string
		change func(s *fixture, id uint64)
		remedy string
	}{
		{name: "stopped", change: (*fixture).kill, remedy: "start nodes 2, 3, or see kvd recover"},
		{name: "starting", change: func(*fixture, uint64) {}, remedy: "wait for nodes 2, 3"},
		{name: "damaged", change: func(s *fixture, id uint64) { s.node(id).Status.Damage = "bad checksum" }, remedy: gone},
		{name: "emptied", change: func(s *fixture, id uint64) { s.node(id).Status.NodeId = 0 }, remedy: gone},
		{
			name: "replaced",
			change: func(s *fixture, id uint64) {
				s.kill(id)
				s.member(id).Node.ReplacedBy = id + 2
			},
			remedy: gone,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := leaderless()
			for _, id := range []uint64{2, 3} {
				s.node(id).Replicas = nil
				c.change(s, id)
			}
			first := Check(s.ClusterReport, Limits{}).Reasons[0]
			require.Equal(t, NoQuorum, first.Code)
			require.Contains(t, first.Text, c.remedy)
		})
	}
}
