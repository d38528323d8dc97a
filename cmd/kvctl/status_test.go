package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// The status command prints nothing if the endpoints belong to different clusters.
func TestStatusOfTwoClusters(t *testing.T) {
	n, other := newFakeNode(t), newFakeNode(t)
	other.cluster = "other"
	for _, args := range [][]string{
		{"status"}, {"-o", "json", "status"}, {"--cluster-id", "fake", "status"},
		{"--cluster-id", "other", "-o", "json", "status"},
	} {
		out, _, err := n.run(t, nil, append([]string{"--endpoints", n.addr + "," + other.addr}, args...)...)
		require.ErrorIs(t, err, kvd.ErrWrongCluster, "%q", args)
		require.Equal(t, exitDenied, exitCode(err), "%q", args)
		require.Empty(t, string(out), "%q", args)
	}
	out, _, err := n.run(t, nil, "--endpoints", n.addr, "--cluster-id", "fake", "status")
	require.NoError(t, err)
	require.Contains(t, string(out), "cluster fake")
}

// A node that does not describe its load may well have readers.
func TestStatusDoesNotGuessThatNobodyReads(t *testing.T) {
	out, _, err := newFakeNode(t).run(t, nil, "status")
	require.NoError(t, err)
	require.Contains(t, string(out), "Cannot tell who is reading")
	require.Contains(t, string(out), "The load on node 1 is unknown")
	require.NotContains(t, string(out), "No job is reading")

	withShell(t, func(t *testing.T, sh shell) {
		require.Contains(t, sh.run("status"), "No job is reading")
	})
}
