package lint

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// observedByTests lists the metrics that exist because a test has no other way to see what
// a node did.
var observedByTests = []string{
	"kvd_cache_reads_total",
	"kvd_snapshot_sent_bytes_total",
	"kvd_snapshot_throttled_seconds_total",
	"kvd_snapshots_resumed_total",
	"kvd_snapshots_sent_total",
	"kvd_transport_queries_total",
	"kvd_transport_reads_total",
}

// TestMetricsAreUsed checks that each metric of the server is on the dashboard or the status page, in
// an alert or in a guide.
func TestMetricsAreUsed(t *testing.T) {
	used := readSources(t, "deploy/monitoring", "internal/ops/status", "docs/using", "docs/operating")
	defined := regexp.MustCompile(`"(kvd_\w+)"`).FindAllStringSubmatch(readSources(t, "server"), -1)
	require.NotEmpty(t, defined)
	for _, match := range defined {
		name := match[1]
		assert.True(t, strings.Contains(used, name) || slices.Contains(observedByTests, name),
			"no operator is shown %s: add it to the dashboard, an alert or a guide, or delete it", name)
	}
}

// Every metric that the monitoring files use must exist. An alert on a misspelled metric could pass
// its unit test and yet never fire.
func TestUsedMetricsExist(t *testing.T) {
	reference := readSources(t, "docs/reference/metrics.md")
	for _, file := range []string{
		"deploy/monitoring/alerts.yml", "deploy/monitoring/dashboard.json",
		"internal/ops/status/view.go", "internal/ops/status/ranks.go",
	} {
		for _, name := range regexp.MustCompile(`\bkvd_\w+`).FindAllString(readSources(t, file), -1) {
			known := strings.Contains(reference, "`"+strings.TrimSuffix(name, "_bucket")+"`")
			assert.True(t, known, "%s uses the unknown metric %s", file, name)
		}
	}
}

// readSources concatenates the files below dirs, except tests.
func readSources(t *testing.T, dirs ...string) string {
	root := os.DirFS("../..")
	var all strings.Builder
	for _, dir := range dirs {
		require.NoError(t, fs.WalkDir(root, dir, func(file string, entry fs.DirEntry, err error) error {
			if err != nil || entry.IsDir() || strings.Contains(file, "_test.") {
				return err
			}
			content, err := fs.ReadFile(root, file)
			all.Write(content)
			return err
		}))
	}
	return all.String()
}
