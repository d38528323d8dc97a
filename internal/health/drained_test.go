package health

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A drained node is safe to stop only if every group in which it votes keeps a quorum without it.
func TestCheckDrained(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(s *fixture)
		level  Verdict
		text   string
	}{
		{"all other voters available", func(*fixture) {}, Info, "it is safe to stop"},
		{"another voter down", func(s *fixture) { s.kill(2) }, Degraded, "the meta group and shards 1-4 would lose quorum"},
		{"votes only in the meta group", func(s *fixture) {
			s.kill(2)
			for _, n := range []uint64{1, 3} {
				for _, r := range s.node(n).Replicas {
					if r.GetShard() != 0 {
						r.Voters = []uint64{1, 2, 4, 5, 6}
					}
				}
			}
		}, Degraded, "the meta group would lose quorum"},
		{"not a voter", func(s *fixture) {
			s.kill(2)
			for _, n := range []uint64{1, 3} {
				for _, r := range s.node(n).Replicas {
					r.Voters = []uint64{1, 2, 4}
				}
			}
		}, Info, "it is safe to stop"},
		{"stale configuration ignored", func(s *fixture) {
			s.kill(2)
			for _, r := range s.node(1).Replicas {
				r.Voters, r.ConfigId = []uint64{1}, r.GetConfigId()+1
			}
		}, Info, "it is safe to stop"},
		{"outgoing voter in a joint configuration", func(s *fixture) {
			s.kill(2)
			for _, r := range s.node(1).Replicas {
				r.Voters, r.VotersOutgoing, r.ConfigId = []uint64{1}, []uint64{1, 2, 3}, r.GetConfigId()+1
			}
		}, Degraded, "the meta group and shards 1-4"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := healthyCluster()
			m := s.member(3)
			m.Node.State, m.Node.SinceUnixMs, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DRAINING, start, 0, 0
			c.change(s)
			reasons := Check(s.Survey, Limits{}).Reasons
			i := slices.IndexFunc(reasons, func(r Reason) bool { return r.Code == NodeDraining })
			require.GreaterOrEqual(t, i, 0)
			require.Equal(t, c.level, reasons[i].Level)
			require.Contains(t, reasons[i].Text, c.text)
		})
	}
}
