//go:build e2e || rdmaguest

package e2e

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/bench"
)

// runBench runs kvctl bench and returns its output and report. It checks that no key remains.
func (c *cluster) runBench(t *testing.T, args ...string) (result, bench.Report) {
	t.Helper()
	out := c.kvctl(t, append([]string{"-o", "json", "bench", "--duration", "100ms"}, args...)...)
	var report bench.Report
	require.NoError(t, json.Unmarshal([]byte(out.stdout), &report), out.text())
	require.NotContains(t, c.kvctl(t, "ls").stdout, "kvctl-bench")
	return out, report
}
