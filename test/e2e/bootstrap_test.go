//go:build e2e

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestForeignDirectory checks that a node rejects the data directory of another cluster.
func TestForeignDirectory(t *testing.T) {
	testutil.Slow(t)
	alone := newCluster(t, devcluster.Config{Nodes: 1})
	require.NoError(t, alone.Kill())
	args := append(withoutFlag(alone.Node(1).Args(), "--join"), "--join", sharedNodes(t).Node(1).Address)
	command{bin: kvdBin, args: args}.run(t).startFailed(t, 3, "belongs to cluster", "--join")
}

// TestCopiedDirectory checks that a process started from a copy of a running node's directory is
// rejected without disturbing the cluster.
func TestCopiedDirectory(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t, devcluster.Config{})
	values := fill(t, c.dial(t, nil), "copied", 20, 100)
	n := c.Node(1)
	require.NoError(t, n.Kill())
	dir := copyOf(t, n.DataDir)
	c.restart(t, 1) // Peers must accept node 1 even if they still think its old process is alive.
	own := freeAddr(t)
	args := withFlags(n.Args(), "--data-dir", dir, "--listen", own, "--tcp-listen", "127.0.0.1:0",
		"--gossip-listen", "off", "--http-listen", "off")
	r := command{bin: kvdBin, args: args, limit: 2 * waitTimeout}.run(t)
	r.startFailed(t, 3, "node 1 is already running", "is a copy")
	checkValues(t, c.dial(t, nil), values)
	fill(t, c.dial(t, nil), "beside", 20, 100)
	require.NotContains(t, c.logOf(t, 1), "already running")
}

// TestBootstrapTimeout checks that a node that cannot form a cluster exits and names the cause.
func TestBootstrapTimeout(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	dir, other := tempDir(t), freeAddr(t)
	command{bin: kvdBin, args: []string{
		"start", "--data-dir", filepath.Join(dir, "data"), "--listen", "127.0.0.1:0", "--shm-dir", filepath.Join(dir, "shm"),
		"--join", other, "--bootstrap-expect", "2", "--bootstrap-timeout", "1s",
	}}.run(t).startFailed(t, 3, other)
}

func TestDialWrongCluster(t *testing.T) {
	c := sharedNodes(t)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	cfg := c.config(c.jobToken)
	cfg.ClusterID = strings.Repeat("0", 32)
	_, err := core.Dial(ctx, cfg)
	require.ErrorIs(t, err, kvd.ErrWrongCluster)
}

func copyOf(t testing.TB, dir string) string {
	t.Helper()
	to := filepath.Join(tempDir(t), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}
