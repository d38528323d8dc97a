//go:build e2e || rdmaguest

package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/app/bench"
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
