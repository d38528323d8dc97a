//go:build e2e

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

func TestBenchWithoutRDMA(t *testing.T) {
	c := newCluster(t, devcluster.Config{})
	for i, step := range []struct{ transport, says string }{
		{"shm", "through shared memory"}, {"tcp", "over TCP, not RDMA"},
	} {
		out, report := c.runBench(t, "--transport", step.transport)
		require.Zero(t, out.code)
		require.Contains(t, out.stdout, step.says)
		require.Equal(t, i == 0, report.Written > 0, "only an empty namespace needs test values")
		require.Len(t, report.Results, 3)
		for _, r := range report.Results {
			require.Equal(t, step.transport, r.Transport)
			require.Positive(t, r.P50)
			require.Positive(t, r.BitsPerSecond)
		}
	}

	c.kvctl(t, "bench", "--nodes", "7").failed(t, 3, "node 7")

	require.NoError(t, c.Node(3).Kill())
	out, report := c.runBench(t, "--nodes", "1,3")
	require.Equal(t, 9, out.code)
	require.Empty(t, report.Results[0].Error)
	require.NotEmpty(t, report.Results[1].Error)
}
