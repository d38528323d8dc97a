//go:build e2e || rdmaguest

package e2e

import (
	"encoding/json"
	"regexp"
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

// benchProgress matches the lines with which kvctl bench reports its steps.
var benchProgress = regexp.MustCompile(`(?m)^bench: .*\n`)

// quickBench returns the arguments of a short kvctl bench with JSON output.
func quickBench(args ...string) []string {
	return append([]string{"-o", "json", "bench", "--duration", "20ms"}, args...)
}

// benchReport is like doctorReport for kvctl bench.
func benchReport(t testing.TB, r result) doctor.Report {
	t.Helper()
	r.stderr = benchProgress.ReplaceAllString(r.stderr, "")
	return doctorReport(t, r)
}

// requireMeasured checks that a report has all workloads, and that exactly the given transports have
// served gets.
func requireMeasured(t testing.TB, r doctor.Report, transports ...string) {
	t.Helper()
	const workloads = 4 // of puts, and of gets over each transport
	require.True(t, r.Healthy, "%+v", r.Findings)
	require.Len(t, r.Bench.Measurements, workloads*(1+len(transports)))
	for _, m := range r.Bench.Measurements {
		require.Positive(t, m.ValuesPerSecond, "%+v", m)
		require.Positive(t, m.P50, "%+v", m)
		require.GreaterOrEqual(t, m.P99, m.P50, "%+v", m)
		require.NotNil(t, m.NodeCPU, r.Bench.CPUError)
	}
	var verified []string
	for _, v := range r.Bench.Verifications {
		require.Positive(t, v.Bytes[v.Requested], "%+v", v)
		verified = append(verified, v.Requested)
	}
	require.Equal(t, transports, verified)
}

// listKeys returns what kvctl ls prints for a namespace.
func (c *cluster) listKeys(t testing.TB, namespace string) string {
	t.Helper()
	out := c.kvctl(t, "-n", namespace, "ls")
	require.Zero(t, out.code, out.text())
	return out.stdout
}
