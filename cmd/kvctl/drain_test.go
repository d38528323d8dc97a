package main

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// fakeMembers is a server that reports a configurable member list.
type fakeMembers struct {
	kvdv1.UnimplementedClusterServer
	list func() []*kvdv1.MemberStatus
}

func (f *fakeMembers) Status(context.Context, *kvdv1.StatusRequest) (*kvdv1.StatusResponse, error) {
	return &kvdv1.StatusResponse{ClusterId: "c"}, nil
}

func (f *fakeMembers) Members(context.Context, *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	return &kvdv1.MembersResponse{Members: f.list()}, nil
}

func (f *fakeMembers) Rebalance(context.Context, *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	return &kvdv1.RebalanceResponse{}, nil
}

func (f *fakeMembers) serve(t *testing.T) *admin.Client {
	l, err := network.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	s := grpc.NewServer()
	kvdv1.RegisterClusterServer(s, f)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = s.Serve(l) // returns when the server is stopped
	}()
	t.Cleanup(func() { s.Stop(); <-done })
	a, err := admin.Dial(client.Config{Endpoints: []string{l.Addr().String()}, Dialer: network.Dial})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, a.Close()) })
	return a
}

const (
	isActive   = kvdv1.NodeState_NODE_STATE_ACTIVE
	isDraining = kvdv1.NodeState_NODE_STATE_DRAINING
)

// voting returns a live meta group voter that has no shard replicas.
func voting(id uint64, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: id, State: state}, Voter: true, Live: true}
}

func TestQuorumWithout(t *testing.T) {
	learner := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Voter = false; return m }
	down := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Live = false; return m }
	restarts := func(m *kvdv1.MemberStatus) *kvdv1.MemberStatus { m.Node.LeadersOnly = true; return m }
	for what, x := range map[string]struct {
		list []*kvdv1.MemberStatus
		node uint64
		want string // empty if the node is safe to stop
	}{
		"one of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, isActive),
			},
			node: 2,
			want: "",
		},
		"two of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, isDraining),
			},
			node: 3,
			want: "1 of its 3 voters",
		},
		"both demoted to learners": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), learner(voting(2, isDraining)), learner(voting(3, isDraining)),
			},
			node: 3,
			want: "",
		},
		"another voter unreachable": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), down(voting(3, isActive)),
			},
			node: 2,
			want: "it needs 2",
		},
		"leaders only": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), restarts(voting(2, isDraining)), voting(3, isActive),
			},
			node: 2,
			want: "",
		},
		"leaders only, two of three": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), restarts(voting(2, isDraining)), restarts(voting(3, isDraining)),
			},
			node: 3,
			want: "1 of its 3 voters",
		},
		"leaders only, one of two": {
			list: []*kvdv1.MemberStatus{voting(1, isActive), restarts(voting(2, isDraining))},
			node: 2,
			want: "1 of its 2 voters",
		},
		"no known voters": {list: []*kvdv1.MemberStatus{learner(voting(1, isActive))}, node: 1, want: ""},
		"only voter": {
			list: []*kvdv1.MemberStatus{voting(1, isDraining), learner(voting(2, isActive))},
			node: 1,
			want: "0 of its 1 voters",
		},
		"another voter decommissioning": {
			list: []*kvdv1.MemberStatus{
				voting(1, isActive), voting(2, isDraining), voting(3, kvdv1.NodeState_NODE_STATE_DECOMMISSIONING),
			},
			node: 2,
			want: "1 of its 3",
		},
	} {
		want := quorumWithout(x.list, x.node)
		if x.want == "" {
			require.Empty(t, want, what)
			continue
		}
		require.Contains(t, want, x.want, what)
	}
}

// A drain waits until the meta group has a quorum without the node.
func TestDrainAwaitsMetaQuorum(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		calls := 0
		f := &fakeMembers{list: func() []*kvdv1.MemberStatus {
			list := []*kvdv1.MemberStatus{voting(1, isActive), voting(2, isDraining), voting(3, isDraining)}
			if calls++; calls > 2 {
				list[1].Voter, list[2].Voter = false, false
			}
			return list
		}}
		a := f.serve(t)
		l := &drainRun{s: &settings{timeout: 10 * time.Second}, node: 3, wait: time.Minute}
		require.NoError(t, l.awaitEmpty(context.Background(), &cobra.Command{}, a))
		require.Equal(t, 3, calls)

		calls = -1000
		l.wait = time.Millisecond
		err := l.awaitEmpty(context.Background(), &cobra.Command{}, a)
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorContains(t, err, "meta group")
		require.Equal(t, exitUnavailable, exitCode(err))

		// A leaders-only drain leaves the node a meta group voter. Waiting would not make the node safe
		// to stop, so the drain fails at once.
		l.leadersOnly, l.wait = true, time.Minute
		err = l.awaitEmpty(context.Background(), &cobra.Command{}, a)
		require.ErrorIs(t, err, client.ErrUnavailable)
		require.ErrorIs(t, err, errNotSafe)
	})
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
		require.ErrorIs(t, err, client.ErrConflict, "%q", args)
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

// A meta group voter that is connected but unresponsive does not count toward the quorum.
func TestQuorumWithoutUnresponsiveVoter(t *testing.T) {
	list := []*kvdv1.MemberStatus{
		member(1, "a", kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "b", kvdv1.NodeState_NODE_STATE_ACTIVE),
		member(3, "c", kvdv1.NodeState_NODE_STATE_ACTIVE),
	}
	for _, m := range list {
		m.Live, m.Voter, m.LastSeenAgoMs = true, true, new(uint64(unresponsiveMs-1))
	}
	require.Empty(t, quorumWithout(list, 3))
	list[1].LastSeenAgoMs = new(uint64(unresponsiveMs))
	require.Contains(t, quorumWithout(list, 3), "1 of its 3 voters")
	list[1].LastSeenAgoMs = nil
	require.Empty(t, quorumWithout(list, 3), "an unknown last-seen time counts as responsive")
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
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Equal(t, exitUnavailable, exitCode(err))
	require.ErrorContains(t, err, "3 replicas and leadership of 1 shard")
}

func TestRemainingString(t *testing.T) {
	for want, r := range map[string]remaining{
		"":                                    {},
		"1 replica and leadership of 1 shard": {replicas: 1, leaders: 1},
		"2 replicas":                          {replicas: 2},
		"leadership of 2 shards":              {leaders: 2},
		"a vote needed for the quorum of 1 shard":                {needed: 1},
		"leadership of 1 shard and leadership of the meta group": {leaders: 1, metaLeader: true},
		"3 replicas, leadership of 1 shard, a vote in the meta group and cluster membership": {
			replicas: 3,
			leaders:  1,
			metaVote: true,
			member:   true,
		},
	} {
		require.Equal(t, want, r.String())
		require.Equal(t, want == "", r.count() == 0)
	}
	require.Equal(t, 6, remaining{replicas: 3, leaders: 1, metaVote: true, member: true}.count())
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
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(stderr),
		"3 replicas, leadership of 1 shard and a vote in the meta group (3 of 3 replicas left): ")
	n.members[2].Live = true
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--leaders-only", "--wait", "1ms")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Contains(t, string(stderr), "has leadership of 1 shard (1 of 1 leader left)\n")
	n.members[0].Replicas, n.members[0].Leaders, n.members[2].Live = 0, 0, false
	_, stderr, err = n.run(t, nil, "drain", "1", "--yes", "--wait", "1ms")
	require.ErrorIs(t, err, client.ErrUnavailable)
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
			require.ErrorIs(t, err, client.ErrUnavailable)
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
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.ErrorContains(t, err, "a vote needed for the quorum of 1 shard: other voters of shard 1")
	nodes[1].mu.Lock()
	lead.Followers[1].Snapshot = false
	nodes[1].mu.Unlock()
	out, _, err := nodes[0].run(t, nil, drain...)
	require.NoError(t, err)
	require.Contains(t, string(out), "safe to stop")
}

func TestEarlierWritesUnchecked(t *testing.T) {
	namespaces := []admin.Namespace{{Name: "data"}, {Name: "idle", Written: true}, {Name: "runs", Written: true}}
	idle := &kvdv1.Backlog{Namespace: "idle", Through: 9}
	runs := &kvdv1.Backlog{Namespace: "runs", Through: 20, Changes: 1, Pieces: &kvdv1.DirtyPieces{Through: 19}}
	writes := earlierWrites{}
	unchecked := func(backlogs ...*kvdv1.Backlog) []string { return writes.unchecked(namespaces, backlogs) }

	require.Equal(t, []string{"runs"}, unchecked(idle), "no leader reports")
	require.Equal(t, []string{"runs"}, unchecked(idle, runs), "the survey precedes a write")

	runs.Through = 30
	runs.Pieces.Through = 20
	require.Empty(t, unchecked(idle, runs), "later writes do not count")

	runs.Pieces = nil
	require.Equal(t, []string{"runs"}, unchecked(idle, runs), "a new leader has not surveyed")
}
