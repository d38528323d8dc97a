//go:build e2e || rdmaguest

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/app/bench"
	"github.com/kvd-io/kvd/internal/app/devcluster"
)

// runBench runs kvctl bench and returns its output and report. It checks that no key remains.
func (c *cluster) runBench(t *testing.T, args ...string) (result, bench.Report) {
	t.Helper()
	file := filepath.Join(tempDir(t), "report.json")
	out := c.kvctl(t, append([]string{"bench", "--duration", "100ms", "--report", file}, args...)...)
	t.Logf("kvctl bench %v:\n%s", args, out.text())
	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	var report bench.Report
	require.NoError(t, json.Unmarshal(encoded, &report))
	require.NotContains(t, c.kvctl(t, "ls").stdout, "kvctl-bench")
	return out, report
}

func TestBenchWithoutRDMA(t *testing.T) {
	if inGuest() {
		t.Skip("this host has RDMA devices")
	}
	c := newCluster(t, devcluster.Config{})
	for i, step := range []struct{ transport, says string }{{"shm", "through shared memory"}, {"tcp", "over TCP, not RDMA"}} {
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

	c.kvctl(t, "bench", "--nodes", "7", "--report", "").failed(t, 3, "node 7")

	require.NoError(t, c.Node(3).Kill())
	out, report := c.runBench(t, "--nodes", "1,3")
	require.Equal(t, 9, out.code)
	require.Empty(t, report.Results[0].Error)
	require.NotEmpty(t, report.Results[1].Error)
}
