package main

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/health"
)

func (n *fakeNode) Shards(_ context.Context, req *kvdv1.ShardsRequest) (*kvdv1.ShardsResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.replicas == nil {
		return nil, status.Error(codes.Unimplemented, "no replicas configured")
	}
	r := &kvdv1.ShardsResponse{NodeId: cmp.Or(n.id, 1)}
	for _, x := range n.replicas {
		if len(req.GetShards()) == 0 || slices.Contains(req.GetShards(), x.GetShard()) {
			r.Replicas = append(r.Replicas, x)
		}
	}
	return r, nil
}

// TransferLeader rejects targets that are not voters, as a real leader does.
func (n *fakeNode) TransferLeader(_ context.Context, req *kvdv1.TransferLeaderRequest) (*kvdv1.TransferLeaderResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, x := range n.replicas {
		switch {
		case x.GetShard() != req.GetShard():
		case !slices.Contains(x.GetVoters(), req.GetToNode()):
			return nil, injectedError(codes.InvalidArgument, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		default:
			if n.transfers == nil {
				n.transfers = map[uint32]uint64{}
			}
			n.transfers[req.GetShard()], x.LeaderNode = req.GetToNode(), req.GetToNode()
		}
	}
	return &kvdv1.TransferLeaderResponse{}, nil
}

func TestRemainingString(t *testing.T) {
	for want, r := range map[string]remaining{
		"":                                    {},
		"1 replica and leadership of 1 shard": {replicas: 1, leaders: 1},
		"2 replicas":                          {replicas: 2},
		"leadership of 2 shards":              {leaders: 2},
		"a vote needed by 1 shard":            {needed: 1},
		"leadership of 1 shard and leadership of the meta group":                             {leaders: 1, metaLeader: true},
		"3 replicas, leadership of 1 shard, a vote in the meta group and cluster membership": {replicas: 3, leaders: 1, metaVote: true, member: true},
	} {
		require.Equal(t, want, r.String())
		require.Equal(t, want == "", r.count() == 0)
	}
	require.Equal(t, 6, remaining{replicas: 3, leaders: 1, metaVote: true, member: true}.count())
}

// Drain progress counts replicas, or leaders with --leaders-only. Other roles are listed but not
// counted.
func TestDrainCountsReplicas(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive)}
	n.members[0].Node.Address = n.addr
	n.members[0].Replicas, n.members[0].Leaders = 3, 1
	n.members[2].Live = false // the meta group now needs node 1's vote
	_, stderr, err := n.run(t, nil, "drain", "1", "--yes", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(stderr), "3 replicas, leadership of 1 shard and a vote in the meta group (3 of 3 replicas left): ")
	n.members[2].Live = true
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--leaders-only", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(stderr), "has leadership of 1 shard (1 of 1 leader left)\n")
	n.members[0].Replicas, n.members[0].Leaders, n.members[2].Live = 0, 0, false
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(stderr), "has a vote in the meta group: ")
	require.NotContains(t, string(stderr), " left)")
}

// A drain waits for the cluster to transfer meta group leadership. kvctl does not request the
// transfer itself.
func TestDrainAwaitsMetaLeadership(t *testing.T) {
	for _, flag := range []string{"--leaders-only=false", "--leaders-only"} {
		n := newFakeNode(t)
		lead := &kvdv1.ShardReplica{Shard: 0, Leading: true, LeaderNode: 1, Term: 3, Voters: []uint64{1, 2, 3, 4, 5}}
		lead.Followers = []*kvdv1.ReplicaProgress{{NodeId: 2, Active: true}, {NodeId: 3, Active: true}, {NodeId: 4, Active: true}, {NodeId: 5, Active: true}}
		n.replicas = []*kvdv1.ShardReplica{lead}
		n.members = []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive), voting(4, isActive), voting(5, isActive)}
		n.members[0].Node.Address = n.addr
		out, _, err := n.run(t, nil, "drain", "1", "--yes", flag, "--wait", "2s")
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorContains(t, err, "leadership of the meta group")
		require.Empty(t, string(out))
		require.Empty(t, n.transfers)
		if flag == "--leaders-only" {
			continue // the quorum check that follows would need more than one fake node
		}

		stderr := ""
		var shown bytes.Buffer
		root := newRoot()
		root.SetOut(&shown)
		root.SetErr(writerFunc(func(b []byte) {
			n.mu.Lock()
			defer n.mu.Unlock()
			stderr += string(b)
			lead.LeaderNode = 4
		}))
		root.SetArgs([]string{"--endpoints", n.addr, "drain", "1", "--yes", flag})
		require.NoError(t, root.ExecuteContext(t.Context()))
		require.Contains(t, stderr, "leadership of the meta group")
		require.Contains(t, shown.String(), "safe to stop")
		require.Empty(t, n.transfers)
	}
}

// Failed transfers return the documented exit codes.
func TestTransferCodes(t *testing.T) {
	n := newFakeNode(t)
	n.replicas = []*kvdv1.ShardReplica{{Shard: 0, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}, Learners: []uint64{2}}, {Shard: 1, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}}}
	n.members = []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isActive), voting(3, isActive)}
	for _, x := range []struct {
		shard, node string
		code        int
		want        string
	}{
		{"1", "99", exitNotFound, "node 99"},
		{"0", "2", exitConflict, "injected failure"},
		{"1", "2", exitConflict, "injected failure"},
		{"9", "1", exitNotFound, "shard 9"},
	} {
		_, _, err := n.run(t, nil, "transfer", x.shard, x.node)
		require.ErrorContains(t, err, x.want)
		require.Equal(t, x.code, exitCode(err), "%v: %v", x, err)
	}
	_, _, err := n.run(t, nil, "transfer", "1", "3")
	require.NoError(t, err)
	require.Equal(t, map[uint32]uint64{1: 3}, n.transfers)

	// The member list only refines the error, so failing to fetch it leaves the error unchanged.
	n.leaderless = true
	_, _, err = n.run(t, nil, "transfer", "1", "99", "--timeout", "2s")
	require.ErrorIs(t, err, client.ErrConflict)
}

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
		"the cluster is balanced\n":                                   {&kvdv1.RebalanceResponse{}, []*kvdv1.MemberStatus{voting(1, isActive)}},
		"the cluster is balanced\n ":                                  {&kvdv1.RebalanceResponse{}, draining(func(m *kvdv1.MemberStatus) { m.Node.LeadersOnly = true })},
		"problem: few zones\nrebalancing cannot fix these problems\n": {&kvdv1.RebalanceResponse{Problems: []string{"few zones"}}, nil},
		"1 shard is moving\n":                                         {&kvdv1.RebalanceResponse{Moving: 1}, draining(none)},
		"problem: few zones\n2 shards are moving\n":                   {&kvdv1.RebalanceResponse{Moving: 2, Problems: []string{"few zones"}}, nil},
		"no move is possible: node 3 is draining and still has 1 replica; run kvctl cluster health for details\n": {&kvdv1.RebalanceResponse{}, draining(none)},
		"problem: disk full\nno move is possible: node 3 is decommissioning and still has 2 replicas and leadership of 1 shard; run kvctl cluster health for details\n": {
			&kvdv1.RebalanceResponse{Problems: []string{"disk full"}},
			draining(func(m *kvdv1.MemberStatus) {
				m.Node.State, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, 2, 1
			}),
		},
	} {
		n := newFakeNode(t)
		n.plan, n.members = x.plan, x.members
		out, _, err := n.run(t, nil, "rebalance", "--dry-run")
		require.NoError(t, err)
		require.Equal(t, strings.TrimSuffix(want, " "), string(out)) // the space keeps map keys distinct
	}
}

func TestPlural(t *testing.T) {
	require.Equal(t, []string{"1 query", "2 queries", "0 keys", "1 key", "2 keys", "12,345 keys"}, []string{plural(1, "query"), plural(2, "query"), plural(0, "key"), plural(1, "key"), plural(uint64(2), "key"), plural(uint32(12345), "key")})
	var out bytes.Buffer
	require.NoError(t, printHealth(&out, health.Report{Nodes: 1, Reachable: 1, Shards: 1, Serving: 1}))
	require.Contains(t, out.String(), "1 of 1 node reachable, 1 of 1 shard serving\n")
}

// A leaders-only drain waits while a voter that the quorum needs is receiving a snapshot.
func TestDrainAwaitsSnapshot(t *testing.T) {
	nodes := []*fakeNode{newFakeNode(t), newFakeNode(t), newFakeNode(t)}
	members := []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive)}
	members[0].Node.LeadersOnly = true
	lead := &kvdv1.ShardReplica{Shard: 1, Leading: true, LeaderNode: 2, Term: 3, FirstIndex: 5, LastIndex: 9, Voters: []uint64{1, 2, 3}}
	lead.Followers = []*kvdv1.ReplicaProgress{{NodeId: 1, Active: true}, {NodeId: 3, Active: true, Snapshot: true}}
	meta := &kvdv1.ShardReplica{Shard: 0, Leading: true, LeaderNode: 2, Term: 3, Voters: []uint64{1, 2, 3}}
	follower := func(shard uint32) *kvdv1.ShardReplica {
		return &kvdv1.ShardReplica{Shard: shard, LeaderNode: 2, Term: 3, LastIndex: 9, Voters: []uint64{1, 2, 3}}
	}
	for i, n := range nodes {
		members[i].Node.Address = n.addr
		n.id, n.members = uint64(i+1), members
		n.replicas = []*kvdv1.ShardReplica{follower(0), follower(1)}
	}
	nodes[1].replicas = []*kvdv1.ShardReplica{meta, lead}
	drain := []string{"drain", "1", "--leaders-only", "--yes", "--wait", "2s"}
	_, _, err := nodes[0].run(t, nil, drain...)
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorContains(t, err, "a vote needed by 1 shard: other voters of shard 1")
	nodes[1].mu.Lock()
	lead.Followers[1].Snapshot = false
	nodes[1].mu.Unlock()
	out, _, err := nodes[0].run(t, nil, drain...)
	require.NoError(t, err)
	require.Contains(t, string(out), "safe to stop")
}
