//go:build rdmaguest

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRDMABench checks that kvctl bench measures the default path and the rail over verbs.
func TestRDMABench(t *testing.T) {
	t.Setenv("KVD_RDMA_DEVICES", guestEnv(t, "KVD_GUEST_RXE"))
	out, report := rdmaNodes(t).runBench(t, "--nodes", "1")
	require.Zero(t, out.code)
	require.Contains(t, out.stdout, "emulated in software")
	require.Len(t, report.Results, 2)
	for _, r := range report.Results {
		require.Equal(t, "verbs", r.Transport)
		require.NotEmpty(t, r.Rails)
		require.Positive(t, r.BitsPerSecond)
		require.NotEmpty(t, r.Counters, "Soft-RoCE counts its packets")
	}
}
