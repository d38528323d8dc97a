package main

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// The cluster protocol version is the minimum over all members, or unknown if one is unreachable.
func TestCommonProtocol(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{
		member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "127.0.0.1:1", kvdv1.NodeState_NODE_STATE_ACTIVE),
		member(3, "127.0.0.1:2", kvdv1.NodeState_NODE_STATE_REMOVED),
	}
	n.members[0].Protocol, n.members[1].Protocol = new(uint32(7)), new(uint32(0))
	out, _, err := n.run(t, nil, "cluster", "members")
	require.NoError(t, err)
	require.Contains(t, string(out), "version: 0\n")
	n.members[1].Protocol = nil
	out, _, err = n.run(t, nil, "cluster", "members")
	require.NoError(t, err)
	require.Contains(t, string(out), "node 2\n")
	out, _, err = n.run(t, nil, "cluster", "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"protocol": 7`)
	require.Equal(t, 1, strings.Count(string(out), `"protocol"`))
}

// The last-seen time is shown independently of the connection state and omitted when unknown.
func TestMembersLastSeen(t *testing.T) {
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{
		member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, "127.0.0.1:1", kvdv1.NodeState_NODE_STATE_ACTIVE),
		member(3, "127.0.0.1:2", kvdv1.NodeState_NODE_STATE_ACTIVE),
	}
	n.members[0].Live, n.members[0].LastSeenAgoMs = true, new(uint64(0))
	n.members[1].Live, n.members[1].LastSeenAgoMs = true, new(uint64(4_400))
	out, _, err := n.run(t, nil, "cluster", "members")
	require.NoError(t, err)
	columns := map[string][]string{}
	for line := range strings.Lines(string(out)) {
		if f := strings.Fields(strings.ReplaceAll(line, "LAST SEEN", "LAST_SEEN")); len(f) > 5 {
			columns[f[0]] = f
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
	out, _, err = n.run(t, nil, "cluster", "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"last_seen_ms": 4400`)
	require.Equal(t, 2, strings.Count(string(out), `"last_seen_ms"`))
}

func TestMembersHaveOneRoleInTableAndJSON(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		require.Contains(t, sh.run("cluster members -o json"), `"role": "server"`)
		require.Regexp(t, `ROLE .*\n.* server `, sh.run("cluster members"))
		require.NotContains(t, sh.run("cluster members"), "META VOTER")
		require.Contains(t, sh.run("cluster members -o wide"), "META VOTER")
	})
}

// A node with gossip disabled is shown as "off" rather than "unknown".
func TestMembersGossipDisabled(t *testing.T) {
	off, on := newFakeNode(t), newFakeNode(t)
	on.gossip = &kvdv1.LivenessResponse{Enabled: true, Nodes: []*kvdv1.NodeLiveness{
		{NodeId: 1}, {NodeId: 2, State: kvdv1.LivenessState_LIVENESS_STATE_ALIVE, SinceUnixMs: 1000},
	}}
	off.members = []*kvdv1.MemberStatus{
		member(1, off.addr, kvdv1.NodeState_NODE_STATE_ACTIVE), member(2, on.addr, kvdv1.NodeState_NODE_STATE_ACTIVE),
	}
	off.members[0].Live, off.members[1].Live = true, true
	out, _, err := off.run(t, nil, "cluster", "members", "-o", "json")
	require.NoError(t, err)
	require.Contains(t, string(out), `"state": "off"`)
	require.Contains(t, string(out), `"state": "alive"`)
	require.NotContains(t, string(out), "unknown")
	on.gossip = nil
	out, _, err = off.run(t, nil, "cluster", "members", "-o", "json")
	require.NoError(t, err)
	require.NotContains(t, string(out), `"gossip"`, "no node has gossip enabled")
}

// If the meta group has no leader, kvctl cluster members says so both while waiting and in the final error.
func TestMembersWithoutLeader(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{
		{"cluster", "members"}, {"drain", "1", "--yes"}, {"decommission", "1", "--yes"},
		{"cluster", "rebalance"}, {"namespace", "ls"},
	} {
		t.Run(strings.Join(args, " "), func(t *testing.T) {
			t.Parallel()
			n := newFakeNode(t)
			n.leaderless = true
			// The timeout must allow at least one response on a busy machine.
			_, _, err := n.run(t, nil, append(args, "--timeout", "4s")...)
			require.ErrorIs(t, err, kvd.ErrNoLeader)
			require.ErrorContains(t, err, "injected failure")
			require.ErrorContains(t, err, "kvctl cluster health")
			require.Equal(t, exitUnavailable, exitCode(err))
		})
	}
	n := newFakeNode(t)
	n.leaderless = true
	ctx, interrupt := context.WithCancel(t.Context())
	stderr := ""
	root := newTestRoot()
	root.SetErr(writerFunc(func(b []byte) { stderr += string(b); interrupt() }))
	root.SetArgs([]string{"--endpoints", n.addr, "namespace", "ls", "--timeout", "1h"})
	require.ErrorIs(t, root.ExecuteContext(ctx), context.Canceled)
	require.Regexp(t, `namespace ls: .*meta group.*1h0m0s`, stderr)
}
