package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// The cluster is reported as balanced only if there are no problems or unfinished drains.
func TestRebalanceSummary(t *testing.T) {
	draining := func(change func(m *kvdv1.MemberStatus)) []*kvdv1.MemberStatus {
		m := voting(3, isDraining)
		m.Replicas, m.Leaders = 1, 0
		change(m)
		return []*kvdv1.MemberStatus{voting(1, isActive), m}
	}
	none := func(*kvdv1.MemberStatus) {}
	for want, x := range map[string]struct {
		plan    *kvdv1.RebalanceResponse
		members []*kvdv1.MemberStatus
	}{
		"the cluster is balanced\n": {&kvdv1.RebalanceResponse{},
			[]*kvdv1.MemberStatus{voting(1, isActive)}},
		"the cluster is balanced\n ": {&kvdv1.RebalanceResponse{}, draining(func(
			m *kvdv1.MemberStatus,
		) {
			m.Node.LeadersOnly = true
		})},
		"problem: few zones\nrebalancing cannot fix these problems\n": {&kvdv1.RebalanceResponse{
			Problems: []string{"few zones"},
		}, nil},
		"1 shard is moving\n": {&kvdv1.RebalanceResponse{Moving: 1}, draining(none)},
		"problem: few zones\n2 shards are moving\n": {&kvdv1.RebalanceResponse{
			Moving: 2, Problems: []string{"few zones"},
		}, nil},
		"no move is possible: node 3 is draining and still has 1 replica; " +
			"run kvctl cluster health for details\n": {&kvdv1.RebalanceResponse{}, draining(none)},
		"problem: disk full\nno move is possible: node 3 is decommissioning and still has 2 replicas " +
			"and leadership of 1 shard; run kvctl cluster health for details\n": {
			&kvdv1.RebalanceResponse{Problems: []string{"disk full"}},
			draining(func(m *kvdv1.MemberStatus) {
				m.Node.State, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, 2, 1
			}),
		},
	} {
		n := newFakeNode(t)
		n.plan, n.members = x.plan, x.members
		out, _, err := n.run(t, nil, "cluster", "rebalance", "--dry-run")
		require.NoError(t, err)
		// The expected outputs are map keys, so a trailing space is used to keep duplicates
		// distinct.
		require.Equal(t, strings.TrimSuffix(want, " "), string(out))
	}
}
