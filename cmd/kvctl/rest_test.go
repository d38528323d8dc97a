package main

import (
	"bytes"
	"cmp"
	"context"
	"slices"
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
		return nil, status.Error(codes.Unimplemented, "of an old version")
	}
	r := &kvdv1.ShardsResponse{NodeId: cmp.Or(n.id, 1)}
	for _, x := range n.replicas {
		if len(req.GetShards()) == 0 || slices.Contains(req.GetShards(), x.GetShard()) {
			r.Replicas = append(r.Replicas, x)
		}
	}
	return r, nil
}

// TransferLeader does what the leader of a shard does: it refuses who is none of the voters.
func (n *fakeNode) TransferLeader(_ context.Context, req *kvdv1.TransferLeaderRequest) (*kvdv1.TransferLeaderResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, x := range n.replicas {
		switch {
		case x.GetShard() != req.GetShard():
		case !slices.Contains(x.GetVoters(), req.GetToNode()):
			return nil, fakeDetail(codes.InvalidArgument, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
		default:
			if n.handed == nil {
				n.handed = map[uint32]uint64{}
			}
			n.handed[req.GetShard()], x.LeaderNode = req.GetToNode(), req.GetToNode()
		}
	}
	return &kvdv1.TransferLeaderResponse{}, nil
}

func TestRestInWords(t *testing.T) {
	for want, r := range map[string]rest{
		"":                                  {},
		"1 replica and the lead of 1 shard": {replicas: 1, leads: 1},
		"2 replicas":                        {replicas: 2},
		"the lead of 2 shards":              {leads: 2},
		"a vote that 1 shard needs":         {needed: 1},
		"the lead of 1 shard and the lead of group 0 (the cluster's own)":                                     {leads: 1, group0: true},
		"3 replicas, the lead of 1 shard, a vote in group 0 (the cluster's own) and its place in the cluster": {replicas: 3, leads: 1, vote: true, place: true},
	} {
		require.Equal(t, want, r.String())
		require.Equal(t, want == "", r.count() == 0)
	}
	require.Equal(t, 6, rest{replicas: 3, leads: 1, vote: true, place: true}.count())
}

// How far a drain is, is told by the node's replicas, or the leads where these alone are to
// go: a vote in group 0 and the lead of a shard are no replicas, and are named beside.
func TestDrainCountsReplicas(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive)}
	n.members[0].Node.Address = n.addr
	n.members[0].Replicas, n.members[0].Leaders = 3, 1
	n.members[2].Live = false // so its vote is needed, too
	_, said, err := n.run(t, nil, "drain", "1", "--yes", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(said), "node 1 still has 3 replicas, the lead of 1 shard and a vote in group 0 (the cluster's own) (3 of 3 replicas left): ")
	n.members[2].Live = true
	_, said, err = n.run(t, nil, "drain", "1", "--yes", "--leaders-only", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(said), "node 1 still has the lead of 1 shard (1 of 1 lead left)\n")
	n.members[0].Replicas, n.members[0].Leaders, n.members[2].Live = 0, 0, false
	_, said, err = n.run(t, nil, "drain", "1", "--yes", "--wait", "2s")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(said), "node 1 still has a vote in group 0 (the cluster's own): ")
	require.NotContains(t, string(said), " left)")
}

// A drain is over when another node leads group 0, which the cluster sees to: it is awaited,
// and handed over to nobody from here.
func TestDrainAwaitsGroup0(t *testing.T) {
	for _, flag := range []string{"--leaders-only=false", "--leaders-only"} {
		n := newFakeNode(t)
		lead := &kvdv1.ShardReplica{Shard: 0, Leading: true, LeaderNode: 1, Term: 3, Voters: []uint64{1, 2, 3, 4, 5}}
		lead.Followers = []*kvdv1.ReplicaProgress{{NodeId: 2, Active: true}, {NodeId: 3, Active: true}, {NodeId: 4, Active: true}, {NodeId: 5, Active: true}}
		n.replicas = []*kvdv1.ShardReplica{lead}
		n.members = []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive), voting(4, isActive), voting(5, isActive)}
		n.members[0].Node.Address = n.addr
		out, _, err := n.run(t, nil, "drain", "1", "--yes", flag, "--wait", "2s")
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorContains(t, err, "node 1 still has the lead of group 0 (the cluster's own): the cluster hands it to another node")
		require.Empty(t, string(out))
		require.Empty(t, n.handed)
		if flag == "--leaders-only" {
			continue // after that it would be asked who else votes there, and one node answers here
		}

		said := ""
		var shown bytes.Buffer
		root := newRoot()
		root.SetOut(&shown)
		root.SetErr(saidTo(func(b []byte) {
			n.mu.Lock()
			defer n.mu.Unlock()
			said += string(b)
			lead.LeaderNode = 4
		}))
		root.SetArgs([]string{"--endpoints", n.addr, "drain", "1", "--yes", flag})
		require.NoError(t, root.ExecuteContext(t.Context()))
		require.Contains(t, said, "node 1 still has the lead of group 0 (the cluster's own): the cluster hands it to another node")
		require.Contains(t, shown.String(), "it is safe to stop")
		require.Empty(t, n.handed)
	}
}

// What is wrong with a transfer has the code that the help promises.
func TestTransferCodes(t *testing.T) {
	n := newFakeNode(t)
	n.replicas = []*kvdv1.ShardReplica{{Shard: 0, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}, Learners: []uint64{2}}, {Shard: 1, Leading: true, LeaderNode: 1, Voters: []uint64{1, 3}}}
	n.members = []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isActive), voting(3, isActive)}
	for _, x := range []struct {
		shard, node string
		code        int
		want        string
	}{
		{"1", "99", exitNotFound, "shard 1 was not handed to node 99: not found: there never was a node 99: kvctl members lists them"},
		{"0", "2", exitConflict, "as the test wants it"},
		{"1", "2", exitConflict, "as the test wants it"},
		{"9", "1", exitNotFound, "shard 9"},
	} {
		_, _, err := n.run(t, nil, "transfer", x.shard, x.node)
		require.ErrorContains(t, err, x.want)
		require.Equal(t, x.code, exitCode(err), "%v: %v", x, err)
	}
	_, _, err := n.run(t, nil, "transfer", "1", "3")
	require.NoError(t, err)
	require.Equal(t, map[uint32]uint64{1: 3}, n.handed)

	// Who the nodes are is only asked for better words.
	n.leaderless = true
	_, _, err = n.run(t, nil, "transfer", "1", "99", "--timeout", "2s")
	require.ErrorIs(t, err, client.ErrConflict)
}

// Nothing is said to be where it belongs while something is wrong, or is to be moved and can
// not be.
func TestRebalanceSaysWhatIsTrue(t *testing.T) {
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
		"everything is where it belongs\n":                {&kvdv1.RebalanceResponse{}, []*kvdv1.MemberStatus{voting(1, isActive)}},
		"everything is where it belongs\n ":               {&kvdv1.RebalanceResponse{}, draining(func(m *kvdv1.MemberStatus) { m.Node.LeadersOnly = true })},
		"problem: few zones\nno move would mend that\n":   {&kvdv1.RebalanceResponse{Problems: []string{"few zones"}}, nil},
		"1 shard is on its way\n":                         {&kvdv1.RebalanceResponse{Moving: 1}, draining(none)},
		"problem: few zones\n2 shards are on their way\n": {&kvdv1.RebalanceResponse{Moving: 2, Problems: []string{"few zones"}}, nil},
		"nothing can be moved now: node 3 is draining and still has 1 replica; kvctl cluster health says what stands in the way\n": {&kvdv1.RebalanceResponse{}, draining(none)},
		"problem: no room\nnothing can be moved now: node 3 is decommissioned and still has 2 replicas and the lead of 1 shard; kvctl cluster health says what stands in the way\n": {
			&kvdv1.RebalanceResponse{Problems: []string{"no room"}},
			draining(func(m *kvdv1.MemberStatus) {
				m.Node.State, m.Replicas, m.Leaders = kvdv1.NodeState_NODE_STATE_DECOMMISSIONING, 2, 1
			}),
		},
	} {
		n := newFakeNode(t)
		n.plan, n.members = x.plan, x.members
		out, _, err := n.run(t, nil, "rebalance", "--dry-run")
		require.NoError(t, err)
		require.Equal(t, trimmed(want), string(out))
	}
}

// trimmed takes off what made a key of a table another one.
func trimmed(s string) string {
	if s[len(s)-1] == ' ' {
		return s[:len(s)-1]
	}
	return s
}

// One is one, and many are written as people read them.
func TestCounted(t *testing.T) {
	require.Equal(t, []string{"1 query", "2 queries", "0 keys", "1 key", "2 keys", "12,345 keys"}, []string{counted(1, "query"), counted(2, "query"), counted(0, "key"), counted(1, "key"), counted(uint64(2), "key"), counted(uint32(12345), "key")})
	require.Equal(t, []string{"0 nodes answer", "1 node answers", "3 nodes answer"}, []string{countedAre(0, "node", "answers", "answer"), countedAre(1, "node", "answers", "answer"), countedAre(3, "node", "answers", "answer")})
	var out bytes.Buffer
	require.NoError(t, printHealth(&out, health.Report{Nodes: 1, Answering: 1, Shards: 1, Serving: 1}))
	require.Contains(t, out.String(), "1 of 1 node answers, 1 of 1 shard serves\n")
}

// A node that gave its leaders away is not safe to stop while another of three voters is
// still sent a snapshot: that is awaited.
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
	require.ErrorContains(t, err, "node 1 still has a vote that 1 shard needs: others that vote in shard 1 are still being sent a snapshot; it goes on")
	nodes[1].mu.Lock()
	lead.Followers[1].Snapshot = false
	nodes[1].mu.Unlock()
	out, _, err := nodes[0].run(t, nil, drain...)
	require.NoError(t, err)
	require.Contains(t, string(out), "it is safe to stop")
}
