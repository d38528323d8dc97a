package server_test

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/promstats"
	"github.com/kvd-io/kvd/server/servertest"
)

// Metrics can be gathered from a running node and from a stopped one.
func TestMetrics(t *testing.T) {
	t.Parallel()
	c := servertest.Start(t, 1, 2)
	_, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	n := c.Nodes[0]
	names := func() (all []string) {
		families, err := n.Metrics.Gather()
		require.NoError(t, err)
		for _, f := range families {
			all = append(all, f.GetName())
		}
		return all
	}
	require.Subset(t, names(), []string{
		"kvd_shard_is_leader", "kvd_arena_used_bytes", "kvd_rpc_total",
		"kvd_log_sync_seconds", "kvd_sessions", "kvd_read_only",
	})
	require.Positive(t, servertest.Metric(t, n, "kvd_rpc_total", ""))
	c.Stop()
	require.NotContains(t, names(), "kvd_shard_is_leader")
	require.NotContains(t, names(), "kvd_namespace_stored_bytes")
}

const metricsReference = `<!-- Generated from the metric definitions by "make generate". Do not edit. -->

# Metrics

A metric with labels may be absent until it has a sample.

## Server

A node serves these metrics in the Prometheus text format, along with the standard Go runtime and
process metrics. See [kvd start](kvd.md#kvd-start) for the listen address. Gossip metrics are present
only if gossip is enabled.

%s
## Client

One-sided reads bypass the server's CPU, so only clients can count them. To export these metrics,
register the collector from the [clientprom](../../client/clientprom) package.

%s`

func TestReferenceMetrics(t *testing.T) {
	t.Parallel()
	const path = "../docs/reference/metrics.md"
	c := servertest.Start(t, 1, 1, servertest.EnableGossip)
	n := c.Nodes[0]
	cl, err := core.Dial(servertest.Context(t), core.Config{Config: kvd.Config{
		Endpoints: []string{n.Address()},
		Logger:    servertest.Logger(t),
	}})
	require.NoError(t, err)
	defer func() { require.NoError(t, cl.Close()) }()
	clientRegistry := prometheus.NewRegistry()
	clientRegistry.MustRegister(promstats.Collector(cl.Stats))

	want := fmt.Sprintf(metricsReference, metricsTable(t, n.Metrics), metricsTable(t, clientRegistry))
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
	}
	got, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the reference is stale; rerun with KVD_UPDATE_DOCS=1")
}

// descPattern extracts the name, quoted help and labels from a prometheus.Desc, which exposes them
// only through its String method.
var descPattern = regexp.MustCompile(`fqName: "(\w+)", help: ("(?:[^"\\]|\\.)*"),.* variableLabels: \{(.*?)\}`)

// metricsTable renders the kvd metrics in r as a Markdown table. It uses descriptors because Gather
// omits vectors without samples.
func metricsTable(t *testing.T, r *prometheus.Registry) string {
	families, err := r.Gather()
	require.NoError(t, err)
	for _, f := range families {
		if name := f.GetName(); strings.HasPrefix(name, "kvd_") {
			require.Equal(t, strings.ToLower(f.GetType().String()), metricType(name), "type of %s", name)
		}
	}

	descs := make(chan *prometheus.Desc)
	go func() {
		defer close(descs)
		r.Describe(descs)
	}()
	var rows []string
	for d := range descs {
		m := descPattern.FindStringSubmatch(d.String())
		require.NotNil(t, m, "cannot parse %v", d)
		name, labels := m[1], strings.ReplaceAll(m[3], ",", ", ")
		if !strings.HasPrefix(name, "kvd_") {
			continue
		}
		help, err := strconv.Unquote(m[2])
		require.NoError(t, err)
		rows = append(rows, fmt.Sprintf("| `%s` | %s | %s | %s |\n", name, metricType(name), labels, help))
	}
	slices.Sort(rows)
	rows = slices.Compact(rows) // a collector may repeat a descriptor
	return "| Name | Type | Labels | Description |\n| --- | --- | --- | --- |\n" + strings.Join(rows, "")
}

// secondsGauge matches the names of gauges whose unit is seconds.
var secondsGauge = regexp.MustCompile(`_(age|blocked|timestamp)_seconds$`)

// metricType infers a metric's type from its name, since descriptors do not include the type.
// metricsTable checks this convention for every metric that has samples.
func metricType(name string) string {
	switch {
	case strings.HasSuffix(name, "_total"):
		return "counter"
	case secondsGauge.MatchString(name):
		return "gauge"
	case strings.HasSuffix(name, "_seconds"):
		return "histogram"
	}
	return "gauge"
}
