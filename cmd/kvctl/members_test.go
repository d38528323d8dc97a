package main

import (
	"context"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

func (n *fakeNode) Members(context.Context, *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaderless {
		return nil, errLeaderless
	}
	if n.notReady {
		return nil, injectedError(codes.Unavailable, kvdv1.ErrorDetail_REASON_NOT_READY)
	}
	return &kvdv1.MembersResponse{LeaderNode: 1, Members: n.members}, nil
}

var errLeaderless = injectedError(codes.Unavailable, kvdv1.ErrorDetail_REASON_NOT_LEADER)

func (n *fakeNode) ListNamespaces(context.Context, *kvdv1.ListNamespacesRequest) (*kvdv1.ListNamespacesResponse, error) {
	if n.leaderless {
		return nil, errLeaderless
	}
	return &kvdv1.ListNamespacesResponse{}, nil
}

func (n *fakeNode) Rebalance(context.Context, *kvdv1.RebalanceRequest) (*kvdv1.RebalanceResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leaderless {
		return nil, errLeaderless
	}
	if n.plan == nil {
		return &kvdv1.RebalanceResponse{}, nil
	}
	return n.plan, nil
}

func (n *fakeNode) Drain(context.Context, *kvdv1.DrainRequest) (*kvdv1.DrainResponse, error) {
	return &kvdv1.DrainResponse{}, n.drainErr
}

func (n *fakeNode) Decommission(context.Context, *kvdv1.DecommissionRequest) (*kvdv1.DecommissionResponse, error) {
	if n.onDecommission != nil {
		n.onDecommission()
	}
	return &kvdv1.DecommissionResponse{}, n.drainErr
}

func member(node uint64, addr string, state kvdv1.NodeState) *kvdv1.MemberStatus {
	return &kvdv1.MemberStatus{Node: &kvdv1.NodeRecord{NodeId: node, Address: addr, State: state}}
}

// The cluster protocol version is the minimum over all members, or unknown if one is unreachable.
func TestCommonProtocol(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{
		member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "127.0.0.1:1", kvdv1.NodeState_NODE_STATE_ACTIVE), member(3, "127.0.0.1:2", kvdv1.NodeState_NODE_STATE_REMOVED),
	}
	n.members[0].Protocol, n.members[1].Protocol = new(uint32(7)), new(uint32(0))
	out, _, err := n.run(t, nil, "members")
	require.NoError(t, err)
	require.Contains(t, string(out), "version: 0\n")
	n.members[1].Protocol = nil
	out, _, err = n.run(t, nil, "members")
	require.NoError(t, err)
	require.Contains(t, string(out), "node 2\n")
	out, _, err = n.run(t, nil, "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"protocol": 7`)
	require.Equal(t, 1, strings.Count(string(out), `"protocol"`))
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
	l, err := net.Listen("tcp", "127.0.0.1:0")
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

// A failed progress check is reported, and the wait can be interrupted.
func TestDrainProgressUnknown(t *testing.T) {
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
	root := newRoot()
	root.SetErr(stderr)
	root.SetArgs([]string{"--endpoints", n.addr, "decommission", "1", "--yes", "--timeout", "1s"})
	err := root.ExecuteContext(ctx)
	require.ErrorIs(t, err, errInterrupted)
	require.ErrorContains(t, err, "node 1")
	require.Equal(t, exitFailed, exitCode(err))
}

type writerFunc func([]byte)

func (s writerFunc) Write(b []byte) (int, error) {
	s(b)
	return len(b), nil
}

// The last-seen time is shown independently of the connection state and omitted when unknown.
func TestMembersLastSeen(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{
		member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "127.0.0.1:1", kvdv1.NodeState_NODE_STATE_ACTIVE), member(3, "127.0.0.1:2", kvdv1.NodeState_NODE_STATE_ACTIVE),
	}
	n.members[0].Live, n.members[0].LastSeenAgoMs = true, new(uint64(0))
	n.members[1].Live, n.members[1].LastSeenAgoMs = true, new(uint64(4_400))
	out, _, err := n.run(t, nil, "members")
	require.NoError(t, err)
	columns := map[string][]string{}
	for line := range strings.Lines(string(out)) {
		if f := strings.Fields(strings.ReplaceAll(line, "LAST SEEN", "LAST_SEEN")); len(f) > 5 {
			columns[f[1]] = f
		}
	}
	at := func(row, name string) string {
		for i, head := range columns["NODE"] {
			if head == name {
				return columns[row][i]
			}
		}
		t.Fatalf("no column %s in\n%s", name, out)
		return ""
	}
	require.Equal(t, []string{"true", "0s"}, []string{at("1", "LIVE"), at("1", "LAST_SEEN")})
	require.Equal(t, []string{"true", "4s"}, []string{at("2", "LIVE"), at("2", "LAST_SEEN")})
	require.Equal(t, []string{"false", "-"}, []string{at("3", "LIVE"), at("3", "LAST_SEEN")})
	out, _, err = n.run(t, nil, "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"last_seen_ms": 4400`)
	require.Equal(t, 2, strings.Count(string(out), `"last_seen_ms"`))
}

// A node with gossip disabled is shown as "off" rather than "unknown".
func TestMembersGossipDisabled(t *testing.T) {
	off, on := newFakeNode(t), newFakeNode(t)
	on.gossip = &kvdv1.LivenessResponse{Enabled: true, Nodes: []*kvdv1.NodeLiveness{
		{NodeId: 1}, {NodeId: 2, State: kvdv1.LivenessState_LIVENESS_STATE_ALIVE, SinceUnixMs: 1000},
	}}
	off.members = []*kvdv1.MemberStatus{member(1, off.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, on.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	off.members[0].Live, off.members[1].Live = true, true
	out, _, err := off.run(t, nil, "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"state": "off"`)
	require.Contains(t, string(out), `"state": "alive"`)
	require.NotContains(t, string(out), "unknown")
	on.gossip = nil
	out, _, err = off.run(t, nil, "members", "-o", "json")
	require.NoError(t, err)
	require.NotContains(t, string(out), `"gossip"`, "no node has gossip enabled")
}

// A meta group voter that is connected but unresponsive does not count toward the quorum.
func TestQuorumWithoutUnresponsiveVoter(t *testing.T) {
	list := []*kvdv1.MemberStatus{
		member(1, "a", kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "b", kvdv1.NodeState_NODE_STATE_ACTIVE), member(3, "c", kvdv1.NodeState_NODE_STATE_ACTIVE),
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
	for _, args := range [][]string{{"drain", "1", "--yes", "--wait", "0"}, {"drain", "1", "--yes", "--wait", "0s", "--leaders-only"}, {"drain", "1", "--yes", "--no-wait"}} {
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

// An invalid argument produces a usage error that quotes it.
func TestInvalidArguments(t *testing.T) {
	n := newFakeNode(t)
	for want, args := range map[string][]string{
		"-1: shard and node IDs":  {"transfer", "7", "-1"},
		"-12: shard and node IDs": {"transfer", "-12", "2"},
		"kvctl drain NODE":        {"drain", "-3"},
		"kvctl shards [SHARD...]": {"shards", "-3"},
		"-key: unknown flag":      {"get", "-key"},
		`shard ID "abc"`:          {"transfer", "abc", "1"},
		`shard ID "-1"`:           {"transfer", "--", "-1", "1"},
		`shard ID "4294967296"`:   {"transfer", "4294967296", "1"},
		`node ID "x"`:             {"transfer", "1", "x"},
		`node ID "0"`:             {"transfer", "1", "0"},
		"SHARD NODE":              {"transfer", "1"},
		"--max-lag -1":            {"cluster", "health", "--max-lag", "-1"},
		"--move-limit 5":          {"cluster", "health", "--move-limit", "5"},
		"--limit x":               {"ls", "--limit", "x"},
		"--shards -1":             {"status", "--shards=-1"},
	} {
		_, _, err := n.run(t, nil, args...)
		require.ErrorContains(t, err, want, "%q", args)
		require.Equal(t, exitUsage, exitCode(err), "%q", args)
	}
}

// When --wait expires, the error lists what the node still holds.
func TestDrainTimeout(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	n.members[0].Replicas, n.members[0].Leaders = 3, 1
	_, _, err := n.run(t, nil, "drain", "1", "--yes", "--wait", "700ms")
	require.ErrorIs(t, err, client.ErrUnavailable)
	require.Equal(t, exitUnavailable, exitCode(err))
	require.ErrorContains(t, err, "3 replicas and leadership of 1 shard")
}

// The status command prints nothing if the endpoints belong to different clusters.
func TestStatusOfTwoClusters(t *testing.T) {
	n, other := newFakeNode(t), newFakeNode(t)
	other.cluster = "other"
	for _, args := range [][]string{
		{"status"}, {"status", "--shards"}, {"-o", "json", "status"}, {"--cluster-id", "fake", "status"}, {"--cluster-id", "other", "-o", "json", "status"},
	} {
		out, _, err := n.run(t, nil, append([]string{"--endpoints", n.addr + "," + other.addr}, args...)...)
		require.ErrorIs(t, err, client.ErrWrongCluster, "%q", args)
		require.Equal(t, exitDenied, exitCode(err), "%q", args)
		require.Empty(t, string(out), "%q", args)
	}
	out, _, err := n.run(t, nil, "--endpoints", n.addr, "--cluster-id", "fake", "status")
	require.NoError(t, err)
	require.Contains(t, string(out), "cluster fake")
}

// A missing meta group leader is reported as such, both while waiting and in the final error.
func TestMembersWithoutLeader(t *testing.T) {
	for _, args := range [][]string{{"members"}, {"drain", "1", "--yes"}, {"decommission", "1", "--yes"}, {"rebalance"}, {"namespace", "ls"}} {
		t.Run(args[0], func(t *testing.T) {
			t.Parallel()
			n := newFakeNode(t)
			n.leaderless = true
			// The timeout must allow at least one response on a busy machine.
			_, _, err := n.run(t, nil, append(args, "--timeout", "4s")...)
			require.ErrorIs(t, err, client.ErrNoLeader)
			require.ErrorContains(t, err, "injected failure")
			require.ErrorContains(t, err, "kvctl cluster health")
			require.Equal(t, exitUnavailable, exitCode(err))
		})
	}
	n := newFakeNode(t)
	n.leaderless = true
	ctx, interrupt := context.WithCancel(t.Context())
	stderr := ""
	root := newRoot()
	root.SetErr(writerFunc(func(b []byte) { stderr += string(b); interrupt() }))
	root.SetArgs([]string{"--endpoints", n.addr, "namespace", "ls", "--timeout", "1h"})
	require.ErrorIs(t, root.ExecuteContext(ctx), context.Canceled)
	require.Regexp(t, `namespace ls: .*meta group.*1h0m0s`, stderr)
}
