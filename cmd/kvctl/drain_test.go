package main

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	isActive   = kvdv1.NodeState_NODE_STATE_ACTIVE
	isDraining = kvdv1.NodeState_NODE_STATE_DRAINING
)

// voting returns a live meta group voter that has no shard replicas.
func voting(id uint64, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: id, State: state}, Voter: true, Live: true}
}

// A state change that the cluster rejects is a conflict rather than a usage error. Decommissioning
// a removed node succeeds.
func TestDrainRejected(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{
		member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(3, "127.0.0.1:1", kvdv1.NodeState_NODE_STATE_REMOVED),
	}
	n.drainErr = injectedError(codes.InvalidArgument, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	for _, args := range [][]string{{"drain", "1", "--yes"}, {"drain", "1", "--undo"}, {"decommission", "1", "--yes"}} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorIs(t, err, kvd.ErrConflict, "%q", args)
		require.ErrorContains(t, err, "injected failure")
		require.Equal(t, exitConflict, exitCode(err))
	}
	for _, what := range []string{"drain", "decommission"} {
		_, _, err := n.run(t, nil, what, "9", "--yes")
		require.ErrorContains(t, err, "node 9")
		require.Equal(t, exitNotFound, exitCode(err))
	}
	_, _, err := n.run(t, nil, "drain", "3", "--yes")
	require.ErrorContains(t, err, "node 3")
	require.Equal(t, exitConflict, exitCode(err))
	out, _, err := n.run(t, nil, "decommission", "3", "--yes")
	require.NoError(t, err)
	require.Equal(t, "node 3 has already been removed\n", string(out))
	out, _, err = n.run(t, nil, "-o", "json", "decommission", "3", "--yes")
	require.NoError(t, err)
	require.JSONEq(t, `{"node": 3, "state": "removed"}`, string(out))
}

// A decommission completes even if the only endpoint is the node being removed.
func TestDecommissionThroughItself(t *testing.T) {
	stays := newFakeNode(t)
	l, err := network.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	leaves := &fakeNode{addr: l.Addr().String()}
	leaves.members = []*kvdv1.MemberStatus{
		member(1, stays.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, leaves.addr, kvdv1.NodeState_NODE_STATE_ACTIVE),
	}
	stays.members = []*kvdv1.MemberStatus{
		leaves.members[0], member(2, leaves.addr, kvdv1.NodeState_NODE_STATE_REMOVED),
	}
	s := grpc.NewServer()
	kvdv1.RegisterClusterServer(s, leaves)
	stopped := make(chan struct{})
	leaves.onDecommission = func() {
		go func() { s.GracefulStop(); close(stopped) }()
	}
	go func() { _ = s.Serve(l) }() // returns when the server is stopped
	t.Cleanup(func() { s.Stop(); <-stopped })
	out, _, err := leaves.run(t, nil, "decommission", "2", "--yes", "--wait", "1m")
	require.NoError(t, err)
	require.Contains(t, string(out), "node 2 has been removed")
}

// If kvctl cannot check a drain's progress, it prints the error and keeps waiting until
// interrupted.
func TestDrainProgressUnknown(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		var stderr writerFunc = func(b []byte) {
			if len(b) > 0 {
				interrupt()
			}
		}
		n.onDecommission = func() {
			n.mu.Lock()
			defer n.mu.Unlock()
			n.notReady = true
		}
		root := newTestRoot()
		root.SetErr(stderr)
		root.SetArgs([]string{"--endpoints", n.addr, "decommission", "1", "--yes", "--timeout", "1s", "--wait", "1h"})
		err := root.ExecuteContext(ctx)
		require.ErrorIs(t, err, errInterrupted)
		require.ErrorContains(t, err, "node 1")
		require.Equal(t, exitFailed, exitCode(err))
	})
}

func TestTimeoutEndsADrain(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, _, err := n.runFrom(ctx, nil, "decommission", "1", "--yes", "--timeout", "2s")
		require.ErrorContains(t, err, "the drain continues")
		require.Equal(t, exitUnavailable, exitCode(err))
	})
}

// With --wait 0, the command succeeds as soon as the request is accepted.
func TestDrainWithoutWait(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	n.members[0].Replicas = 3
	for _, args := range [][]string{
		{"drain", "1", "--yes", "--wait", "0"},
		{"drain", "1", "--yes", "--wait", "0s", "--leaders-only"},
		{"drain", "1", "--yes", "--no-wait"},
	} {
		out, _, err := n.run(t, nil, args...)
		require.NoError(t, err, "%q", args)
		require.Equal(t, "node 1 is draining\n", string(out))
	}
	out, _, err := n.run(t, nil, "decommission", "1", "--yes", "--wait", "0")
	require.NoError(t, err)
	require.Equal(t, "node 1 is decommissioning\n", string(out))
	for _, what := range []string{"drain", "decommission"} {
		_, _, err := n.run(t, nil, what, "1", "--yes", "--wait", "-1s")
		require.ErrorContains(t, err, "--wait -1s")
		require.Equal(t, exitUsage, exitCode(err))
	}
}

// When --wait expires, the error lists the replicas and leaders that remain on the node.
func TestDrainTimeout(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	n.members[0].Replicas, n.members[0].Leaders = 3, 1
	_, _, err := n.run(t, nil, "drain", "1", "--yes", "--wait", "1ms")
	require.ErrorIs(t, err, kvd.ErrUnavailable)
	require.Equal(t, exitUnavailable, exitCode(err))
	require.ErrorContains(t, err, "3 replicas and leadership of 1 shard")
}

// Drain progress counts replicas, or leaders with --leaders-only. The node's roles in the meta
// group are listed but not counted.
func TestDrainCountsReplicas(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive)}
	n.members[0].Node.Address = n.addr
	n.members[0].Replicas, n.members[0].Leaders = 3, 1
	n.members[2].Live = false // the meta group now needs node 1's vote
	_, stderr, err := n.run(t, nil, "drain", "1", "--yes", "--wait", "1ms")
	require.ErrorIs(t, err, kvd.ErrUnavailable)
	require.Contains(t, string(stderr),
		"3 replicas, leadership of 1 shard and a vote in the meta group (3 of 3 replicas left): ")
	n.members[2].Live = true
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--leaders-only", "--wait", "1ms")
	require.ErrorIs(t, err, kvd.ErrUnavailable)
	require.Contains(t, string(stderr), "has leadership of 1 shard (1 of 1 leader left)\n")
	n.members[0].Replicas, n.members[0].Leaders, n.members[2].Live = 0, 0, false
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--wait", "1ms")
	require.ErrorIs(t, err, kvd.ErrUnavailable)
	require.Contains(t, string(stderr), "has a vote in the meta group: ")
	require.NotContains(t, string(stderr), " left)")
}

// A drain waits for the cluster to transfer meta group leadership. kvctl does not request the
// transfer itself.
func TestDrainAwaitsMetaLeadership(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		for _, flag := range []string{"--leaders-only=false", "--leaders-only"} {
			n := newFakeNode(t)
			lead := &kvdv1.ShardReplica{Shard: 0, Leading: true, LeaderNode: 1, Term: 3, Voters: []uint64{1, 2, 3, 4, 5}}
			lead.Followers = []*kvdv1.ReplicaProgress{
				{NodeId: 2, Active: true}, {NodeId: 3, Active: true}, {NodeId: 4, Active: true}, {NodeId: 5, Active: true},
			}
			n.replicas = []*kvdv1.ShardReplica{lead}
			n.members = []*kvdv1.MemberStatus{
				voting(1, isDraining), voting(2, isActive), voting(3, isActive), voting(4, isActive), voting(5, isActive),
			}
			n.members[0].Node.Address = n.addr
			out, _, err := n.run(t, nil, "drain", "1", "--yes", flag, "--wait", "1ms")
			require.ErrorIs(t, err, kvd.ErrUnavailable)
			require.ErrorContains(t, err, "leadership of the meta group")
			require.Empty(t, string(out))
			require.Empty(t, n.transfers)
			if flag == "--leaders-only" {
				continue // the quorum check that follows would need more than one fake node
			}

			stderr := ""
			var shown bytes.Buffer
			root := newTestRoot()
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
	})
}

// A leaders-only drain waits while a voter that the quorum needs is receiving a snapshot.
func TestDrainAwaitsSnapshot(t *testing.T) {
	nodes := []*fakeNode{newFakeNode(t), newFakeNode(t), newFakeNode(t)}
	members := []*kvdv1.MemberStatus{voting(1, isDraining), voting(2, isActive), voting(3, isActive)}
	members[0].Node.LeadersOnly = true
	lead := &kvdv1.ShardReplica{
		Shard:      1,
		Leading:    true,
		LeaderNode: 2,
		Term:       3,
		FirstIndex: 5,
		LastIndex:  9,
		Voters:     []uint64{1, 2, 3},
	}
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
	drain := []string{"drain", "1", "--leaders-only", "--yes", "--wait", "1ms"}
	_, _, err := nodes[0].run(t, nil, drain...)
	require.ErrorIs(t, err, kvd.ErrUnavailable)
	require.ErrorContains(t, err, "a vote needed for the quorum of 1 shard: other voters of shard 1")
	nodes[1].mu.Lock()
	lead.Followers[1].Snapshot = false
	nodes[1].mu.Unlock()
	out, _, err := nodes[0].run(t, nil, drain...)
	require.NoError(t, err)
	require.Contains(t, string(out), "safe to stop")
}
