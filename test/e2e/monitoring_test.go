//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

const monitoringDir = moduleRoot + "/deploy/monitoring/"

func TestMonitoringAlerts(t *testing.T) {
	promtool := needProgram(t, "promtool", "prometheus")
	for _, args := range [][]string{
		{"check", "config", monitoringDir + "prometheus.yml"},
		{"test", "rules", monitoringDir + "alerts_test.yml"},
	} {
		r := command{bin: promtool, args: args}.run(t)
		require.Zero(t, r.code, r.text())
	}
}

// TestMonitoringDashboard checks that every query returns data, with the labels that its legend
// uses, from a Prometheus server that scrapes a loaded cluster.
func TestMonitoringDashboard(t *testing.T) {
	binary := needProgram(t, "prometheus", "prometheus")
	c := newDatasetCluster(t)
	prometheus := startPrometheus(t, binary, c)
	readDataset(t, c, "rpc", "grpc", 20*time.Millisecond)
	_, err := readDataset(t, c, "reader", "tcp", 20*time.Millisecond).Warm(t.Context(), nil, kvd.WarmOptions{})
	require.NoError(t, err)
	checkValues(t, c.dial(t, overTransport("grpc")), fill(t, c.dial(t, nil), "written", 10, 100))
	createEvictingNamespace(t, c)
	require.NotZero(t, c.kvctl(t, "get", "-n", "features", "absent").code)

	var dashboard struct {
		Panels []struct {
			Targets []struct{ Expr, LegendFormat string }
		}
	}
	require.NoError(t, json.Unmarshal([]byte(readFile(t, monitoringDir+"dashboard.json")), &dashboard))
	require.NotEmpty(t, dashboard.Panels)
	variables := strings.NewReplacer("$job", "kvd", "$namespace", ".+", "$__rate_interval", "1m")
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			labels := awaitSeries(t, prometheus, variables.Replace(target.Expr))
			for _, m := range regexp.MustCompile(`{{(\w+)}}`).FindAllStringSubmatch(target.LegendFormat, -1) {
				assert.Contains(t, labels, m[1], target.Expr)
			}
		}
	}

	awaitSeries(t, prometheus, `absent(ALERTS{severity="critical"})`)
	require.NoError(t, c.Node(2).Kill())
	require.NoError(t, c.Node(3).Kill())
	awaitSeries(t, prometheus, `count(ALERTS{alertname="KvdNodeDown"}) == 2`)
	awaitSeries(t, prometheus, `ALERTS{alertname="KvdShardsWithoutLeader"}`)
}

func createEvictingNamespace(t *testing.T, c *cluster) {
	r := c.kvctl(t, "namespace", "create", "features", "--evict", "--storage-quota=1GiB")
	require.Zero(t, r.code, r.text())
}

// Each kvctl get is a process that exits before its first periodic report.
func TestHitRateOfShortLivedClients(t *testing.T) {
	c := newDatasetCluster(t)
	createEvictingNamespace(t, c)
	require.Zero(t, c.kvctl(t, "put", "-n", "features", "key", "value").code)
	for _, key := range []string{"key", "key", "key", "absent"} {
		r := c.kvctl(t, "get", "-n", "features", key)
		require.Equal(t, key == "key", r.code == 0, r.text())
	}
	require.Contains(t, c.kvctl(t, "namespace", "ls").text(), "hits 75% of 4 gets")
	require.Regexp(t, `"hits": ?3,\s*"misses": ?1,\s*"evictions": ?0`, c.kvctl(t, "namespace", "ls", "-o", "json").text())
}

// startPrometheus starts a server that scrapes c and evaluates the alerts, and returns its URL.
func startPrometheus(t testing.TB, binary string, c *cluster) string {
	var targets []string
	for _, n := range c.Nodes() {
		u, err := url.Parse(n.Metrics)
		require.NoError(t, err)
		targets = append(targets, u.Host)
	}
	rules, err := filepath.Abs(monitoringDir + "alerts.yml")
	require.NoError(t, err)
	config, err := json.Marshal(object{
		"global":     object{"scrape_interval": "1s", "evaluation_interval": "1s"},
		"rule_files": []string{rules},
		"scrape_configs": []object{{
			"job_name":       "kvd",
			"scheme":         "https",
			"tls_config":     object{"ca_file": c.creds.CAFile()},
			"static_configs": []object{{"targets": targets}},
		}},
	})
	require.NoError(t, err)
	dir, addr := tempDir(t), freeAddr(t)
	file := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(file, config, 0o600))
	startHelper(t, exec.Command(binary, "--config.file", file, "--storage.tsdb.path", dir, "--web.listen-address", addr))
	return "http://" + addr
}

// awaitSeries waits until a query has a result and returns the labels of its first series.
func awaitSeries(t testing.TB, prometheus, query string) map[string]string {
	t.Helper()
	var body struct {
		Error string
		Data  struct {
			Result []struct{ Metric map[string]string }
		}
	}
	await(t, query, func() error {
		resp, err := http.PostForm(prometheus+"/api/v1/query", url.Values{"query": {query}})
		if err != nil {
			return err
		}
		defer func() { _ = resp.Body.Close() }()
		if err := json.NewDecoder(resp.Body).Decode(&body); err != nil || len(body.Data.Result) > 0 {
			return err
		}
		return fmt.Errorf("no data: %s %s", resp.Status, body.Error)
	})
	return body.Data.Result[0].Metric
}
