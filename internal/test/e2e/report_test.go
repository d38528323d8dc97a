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
	"github.com/kvd-io/kvd/internal/ops/report"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

func readReport(t *testing.T, file string) (text string, r report.Report) {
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
	out := c.kvctl(t, "report", "--duration", "500ms", "--file", file)
	require.Zero(t, out.code, out.text())
	require.Contains(t, out.stdout, "all correct")

	text, r := readReport(t, file)
	require.Len(t, r.Hosts[0].Bench.Results, 3)
	require.True(t, r.Hosts[0].Doctor.Cluster.Token)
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
		out := kvctl(t, nil, "report", "--hosts", strings.Join(hosts, ","), "--launcher", launcher,
			"--duration", "500ms", "--file", file)
		left, err := os.ReadDir(scratch)
		require.NoError(t, err)
		require.Empty(t, left, "the nodes must be removed")
		return out
	}

	out := examine(nodeAddress(t), nodeAddress(t))
	require.Zero(t, out.code, out.text())
	_, r := readReport(t, file)
	require.Len(t, r.Hosts, 2)
	for _, h := range r.Hosts {
		require.Len(t, h.Bench.Results, 2)
		require.Positive(t, h.Reads.Count)
	}

	out = examine(nodeAddress(t), "unreachable")
	require.Equal(t, 9, out.code)
	require.Contains(t, out.stdout, "run a node on unreachable: exit status 255: no route to host")
}
