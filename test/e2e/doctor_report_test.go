//go:build e2e || rdmaguest

package e2e

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/doctor"
)

const doctorFoundProblems = 9

// doctorReport decodes the output of kvctl doctor and checks that the exit code and stderr agree
// with it.
func doctorReport(t testing.TB, r result) doctor.Report {
	t.Helper()
	var report doctor.Report
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &report), r.text())
	if report.Healthy {
		require.Zero(t, r.code, r.text())
		require.Empty(t, r.stderr)
	} else {
		require.Equal(t, doctorFoundProblems, r.code, r.text())
		require.True(t, strings.HasPrefix(r.stderr, "kvctl: "), r.stderr)
		require.Equal(t, 1, strings.Count(r.stderr, "\n"), r.stderr)
	}
	for _, f := range report.Findings {
		require.NotEmpty(t, f.Remedy, "%+v", f)
	}
	return report
}

// findingsIn returns the findings whose area has the given prefix. Tests use it to ignore findings
// that depend on the host.
func findingsIn(r doctor.Report, area string) (list []doctor.Finding) {
	for _, f := range r.Findings {
		if strings.HasPrefix(f.Area, area) {
			list = append(list, f)
		}
	}
	return list
}

func pathBy(t testing.TB, n doctor.Node, transport string) doctor.Path {
	t.Helper()
	i := slices.IndexFunc(n.Paths, func(p doctor.Path) bool { return p.Transport == transport })
	require.NotEqual(t, -1, i, "%+v", n)
	return n.Paths[i]
}

// loadTest runs kvctl doctor --load-test and returns its output and report. It checks that no key remains.
func (c *cluster) loadTest(t *testing.T, args ...string) (result, doctor.Report) {
	t.Helper()
	common := []string{"-o", "json", "doctor", "--load-test", "--duration", "1s", "--reads", "10"}
	out := c.kvctl(t, append(common, args...)...)
	report := doctorReport(t, out)
	require.NotContains(t, c.kvctl(t, "ls").stdout, ".kvctl")
	return out, report
}
