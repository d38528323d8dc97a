package main

import (
	"bytes"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
)

// A command fails if its output cannot be written, including tables and help.
func TestOutputWriteError(t *testing.T) {
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, full.Close()) })
	n := newFakeNode(t)
	n.members = []*kvdv1.MemberStatus{member(1, n.addr, kvdv1.NodeState_NODE_STATE_ACTIVE)}
	for _, args := range [][]string{{"cluster", "members"}, {"cluster", "members", "-o", "json"}, {"--help"}} {
		root := newTestRoot()
		root.SetOut(full)
		root.SetArgs(append([]string{"--endpoints", n.addr}, args...))
		err := execute(t.Context(), root)
		require.ErrorIs(t, err, syscall.ENOSPC, "%v", args)
		require.Equal(t, exitFailed, exitCode(err))
	}
}

func TestPlural(t *testing.T) {
	require.Equal(t, []string{"1 query", "2 queries", "0 keys", "1 key", "2 keys", "12,345 keys"},
		[]string{plural(1, "query"), plural(2, "query"), plural(0, "key"), plural(1, "key"), plural(uint64(2),
			"key"), plural(uint32(12345), "key")})
	var out bytes.Buffer
	require.NoError(t, printHealth(&out, health.Report{Nodes: 1, Reachable: 1, Shards: 1, Serving: 1}))
	require.Contains(t, out.String(), "1 of 1 node reachable, 1 of 1 shard serving\n")
}
