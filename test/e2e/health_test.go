//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// relayWarning matches what kvctl prints if a node starts to listen between refusing a direct connection
// and the attempt through another node.
var relayWarning = regexp.MustCompile(`(?m)^kvctl: warning: cannot reach some nodes directly;.*\n`)

// health runs kvctl cluster health and checks that its exit code, report and stderr agree.
func (c *cluster) health(t testing.TB, args ...string) (health.Report, result) {
	t.Helper()
	r := c.kvctl(t, append([]string{"-o", "json", "cluster", "health"}, args...)...)
	var report health.Report
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &report), "%s", r.text())
	require.Equal(t, map[health.Verdict]int{health.Healthy: 0, health.Degraded: 10, health.Unavailable: 5}[report.Verdict],
		r.code, r.text())
	stderr := relayWarning.ReplaceAllString(r.stderr, "")
	if report.Verdict == health.Healthy {
		require.Empty(t, stderr)
	} else {
		require.True(t, strings.HasPrefix(stderr, "kvctl: "+string(report.Verdict)+": "), stderr)
		require.Contains(t, stderr, report.Reasons[0].Text)
		require.Equal(t, 1, strings.Count(stderr, "\n"), stderr)
	}
	return report, r
}

// awaitHealth waits for a report with the given verdict, number of serving shards and reason codes.
func (c *cluster) awaitHealth(
	t testing.TB, verdict health.Verdict, serving int, codes ...health.Code,
) (report health.Report) {
	t.Helper()
	await(t, fmt.Sprintf("verdict %s with reasons %v", verdict, codes), func() error {
		var r result
		if report, r = c.health(t); report.Verdict != verdict || report.Serving != serving {
			return fmt.Errorf("%s", r.text())
		}
		for _, code := range codes {
			if !slices.ContainsFunc(report.Reasons, func(x health.Reason) bool { return x.Code == code }) {
				return fmt.Errorf("health report lacks reason %s: %s", code, r.text())
			}
		}
		return nil
	})
	return report
}

func reasonOf(t testing.TB, r health.Report, code health.Code) health.Reason {
	t.Helper()
	i := slices.IndexFunc(r.Reasons, func(x health.Reason) bool { return x.Code == code })
	require.GreaterOrEqual(t, i, 0, "reasons %v do not include %s", r.Reasons, code)
	return r.Reasons[i]
}

// TestClusterHealth checks the health report as nodes are killed, restarted and paused.
func TestClusterHealth(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	awaitHealthy := func() {
		t.Helper()
		r := c.awaitHealth(t, health.Healthy, shards)
		require.Equal(t, []int{3, 3, 3, shards}, []int{r.Nodes, r.Reachable, r.Gossiping, r.Shards})
		for _, x := range r.Reasons {
			require.Equal(t, health.Info, x.Level)
		}
	}
	awaitHealthy()
	table := func(code int) (r result) {
		t.Helper()
		await(t, fmt.Sprintf("table output with exit code %d", code), func() error {
			// An election can briefly change the verdict.
			if r = c.kvctl(t, "cluster", "health"); r.code != code {
				return fmt.Errorf("exit code %d: %s", r.code, r.text())
			}
			return nil
		})
		return r
	}
	require.Contains(t, table(0).stdout,
		fmt.Sprintf("healthy: 3 of 3 nodes reachable, %d of %d shards serving\n", shards, shards))

	// With gossip enabled, the wide member table has a GOSSIP column.
	await(t, "gossip reports all nodes alive", func() error {
		members := c.kvctl(t, "cluster", "members", "-o", "wide")
		require.Zero(t, members.code, members.text())
		require.Contains(t, members.stdout, "GOSSIP")
		if n := strings.Count(members.stdout, "alive since "); n != 3 {
			return fmt.Errorf("%d nodes are alive:\n%s", n, members.stdout)
		}
		return nil
	})

	require.NoError(t, c.Node(3).Kill())
	r := c.awaitHealth(t, health.Degraded, shards, health.NodeUnreachable, health.QuorumAtRisk)
	unreachable := reasonOf(t, r, health.NodeUnreachable)
	require.Equal(t, []uint64{3}, unreachable.Nodes)
	require.Contains(t, unreachable.Text, fmt.Sprintf("node 3 at %s", c.Node(3).Address))
	require.Regexp(t, "gossip status: |last seen by the cluster", unreachable.Text)
	atRisk := reasonOf(t, r, health.QuorumAtRisk)
	require.Equal(t, []uint64{3}, atRisk.Nodes)
	require.Equal(t, []int{3, 2, shards}, []int{r.Nodes, r.Reachable, r.Shards})
	degraded := table(10).stdout
	require.Contains(t, degraded, "degraded: 2 of 3 nodes reachable")
	require.Contains(t, degraded, string(health.NodeUnreachable))

	require.NoError(t, c.Node(2).Kill())
	r = c.awaitHealth(t, health.Unavailable, 0, health.NoQuorum)
	quorum := reasonOf(t, r, health.NoQuorum)
	require.Equal(t, []uint64{2, 3}, quorum.Nodes)
	require.Contains(t, quorum.Text, "start nodes 2, 3")
	require.Equal(t, []int{3, 1}, []int{r.Nodes, r.Reachable})

	require.NoError(t, c.Node(1).Kill())
	r = c.awaitHealth(t, health.Unavailable, 0, health.ClusterUnreachable)
	require.Equal(t, []int{3, 0}, []int{r.Nodes, r.Reachable})

	c.restartAll(t)
	awaitHealthy()

	// A paused node accepts connections but never responds.
	require.NoError(t, c.Node(2).Signal(syscall.SIGSTOP))
	r = c.awaitHealth(t, health.Degraded, shards, health.NodeUnreachable)
	require.Equal(t, []uint64{2}, reasonOf(t, r, health.NodeUnreachable).Nodes)
	require.Contains(t, reasonOf(t, r, health.NodeUnreachable).Text, "did not respond in time")
	_, hung := c.health(t, "--connect-timeout", "1s")
	t.Logf("health check with a paused node and a 1s connect timeout took %v", hung.took)
	// Open connections to the paused node must not refresh its last-seen time.
	await(t, "node 2 was last seen at least 3s ago", func() error {
		members := c.kvctl(t, "-o", "json", "cluster", "members")
		var rows []struct {
			Node       uint64
			Live       bool
			LastSeenMs *uint64 `json:"last_seen_ms"`
		}
		err := json.Unmarshal([]byte(members.stdout), &rows)
		if err != nil || len(rows) != 3 || rows[1].LastSeenMs == nil || *rows[1].LastSeenMs < 3000 {
			return fmt.Errorf("unexpected member list (%v): %s", err, members.text())
		}
		t.Logf("paused node 2: live %t, last seen %d ms ago; node 3: last seen %d ms ago",
			rows[1].Live, *rows[1].LastSeenMs, *rows[2].LastSeenMs)
		return nil
	})
	require.NoError(t, c.Node(2).Signal(syscall.SIGCONT))
	awaitHealthy()
}
