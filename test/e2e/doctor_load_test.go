//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func readReport[R any](t *testing.T, file string) (text string, r R) {
	t.Helper()
	encoded, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(encoded, &r))
	return string(encoded), r
}

// nodeAddress returns an address whose port and the next two are free.
func nodeAddress(t *testing.T) string {
	for {
		free, err := ports.Take("127.0.0.1", 3)
		require.NoError(t, err)
		if free[1] == free[0]+1 && free[2] == free[0]+2 {
			return fmt.Sprint("127.0.0.1:", free[0])
		}
	}
}

func TestReportOnClusterHasNoSecrets(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	require.Zero(t, c.kvctl(t, "put", "private-key", "private-value").code)
	file := filepath.Join(tempDir(t), "report.json")
	out := c.kvctl(t, "doctor", "--load-test", "--duration", "500ms", "--file", file)
	require.Zero(t, out.code, out.text())
	require.Contains(t, out.stdout, "0 wrong and 0 stale")

	text, r := readReport[doctor.Report](t, file)
	require.Len(t, r.Network.Results, 3)
	require.True(t, r.Cluster.Token)
	for _, secret := range []string{c.creds.RootToken, "PRIVATE KEY", "private-"} {
		require.NotContains(t, text, secret)
	}
	require.NotContains(t, c.kvctl(t, "ls").stdout, ".kvctl")
}

func TestReportOnHosts(t *testing.T) {
	testutil.Slow(t)
	// The launcher runs the program here, with the settings of another cluster, after a login message.
	scratch := tempDir(t)
	launcher := filepath.Join(tempDir(t), "launcher")
	script := fmt.Sprintf(`#!/bin/sh
[ "$1" != unreachable ] || { echo "no route to host" >&2; exit 255; }
shift
echo Welcome
TMPDIR=%s KVD_CREDENTIALS=/missing KVD_TOKEN_FILE=/missing exec "$@"
`, scratch)
	require.NoError(t, os.WriteFile(launcher, []byte(script), 0o755))
	file := filepath.Join(tempDir(t), "report.json")
	examine := func(hosts ...string) result {
		out := kvctl(t, nil, "doctor", "--hosts", strings.Join(hosts, ","), "--launcher", launcher,
			"--duration", "500ms", "--file", file)
		left, err := os.ReadDir(scratch)
		require.NoError(t, err)
		require.Empty(t, left, "the nodes must be removed")
		return out
	}

	out := examine(nodeAddress(t), nodeAddress(t))
	require.Zero(t, out.code, out.text())
	_, r := readReport[doctor.SiteReport](t, file)
	require.Len(t, r.Hosts, 2)
	for _, h := range r.Hosts {
		require.Len(t, h.Network.Results, 2)
		require.Positive(t, h.Reads.Count)
	}

	out = examine(nodeAddress(t), "unreachable")
	require.Equal(t, 9, out.code)
	require.Contains(t, out.stdout,
		"run a node on unreachable: "+launcher+" unreachable sh: exit status 255: no route to host")
}

func TestLoadTestWithoutRDMA(t *testing.T) {
	c := newCluster(t, devcluster.Config{})
	for i, step := range []struct{ transport, says string }{
		{"shm", "through shared memory"}, {"tcp", "over TCP, not RDMA"},
	} {
		out, report := c.loadTest(t, "--transport", step.transport)
		require.Zero(t, out.code, out.text())
		require.Contains(t, out.stdout, step.says)
		require.Equal(t, i == 0, report.Network.Written > 0, "only an empty namespace needs test values")
		require.Len(t, report.Network.Results, 3)
		for _, r := range report.Network.Results {
			require.Equal(t, step.transport, r.Transport)
			require.Positive(t, r.P50)
			require.Positive(t, r.BitsPerSecond)
		}
	}

	c.kvctl(t, "doctor", "--load-test", "--nodes", "7").failed(t, 3, "node 7")

	require.NoError(t, c.Node(3).Kill())
	out, report := c.loadTest(t, "--nodes", "1,3")
	require.Equal(t, 9, out.code)
	require.Empty(t, report.Network.Results[0].Error)
	require.NotEmpty(t, report.Network.Results[1].Error)
}
