//go:build e2e

package e2e

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

func TestKvctlWaitAndAdd(t *testing.T) {
	c := sharedNodes(t)
	// The timeout may expire while kvctl connects, and it would then ask whether a key with a slash is a URL.
	// It would also warn of a fallback, unless there is none.
	const key = "coordinate-counter"
	c.kvctl(t, "wait", key, "--timeout=200ms", "--transport=grpc").failed(t, 5)
	require.Equal(t, "5\n", c.kvctl(t, "add", key, "5").text())
	require.Equal(t, "-2\n", c.kvctl(t, "add", key, "--", "-7").text())
	version := c.kvctl(t, "put", key, "text").stdout
	c.kvctl(t, "add", key, "1").failed(t, 2, "integer")
	require.Equal(t, version, c.kvctl(t, "wait", key).text())
	require.Zero(t, c.kvctl(t, "del", key).code)
	require.Equal(t, "0\n", c.kvctl(t, "wait", key, "--version", strings.TrimSpace(version)).text())
}

func TestKvctlLock(t *testing.T) {
	c := sharedNodes(t)
	const key = "coordinate/lock"
	previous := 0
	for code := range 2 {
		r := c.kvctl(t, "lock", key, "--no-wait", "--", "sh", "-c", fmt.Sprint("printf $FENCING_TOKEN; exit ", 42*code))
		require.Equal(t, 42*code, r.code, r.stderr)
		token, err := strconv.Atoi(r.stdout)
		require.NoError(t, err)
		require.Greater(t, token, previous)
		previous = token
	}
	require.Equal(t, 4, c.kvctl(t, "lock", key, "--", kvctlBin, "lock", key, "--no-wait", "--", "true").code)
	require.Equal(t, 143, c.kvctl(t, "lock", key, "--", "sh", "-c", "kill -INT $PPID; exec sleep 600").code)
}

func TestKilledKvctlLockLeavesNoProcess(t *testing.T) {
	// The command waits for kvctl to have two children. Its output ends only when sleep has died.
	const script = `sleep 600 &
		until [ "$(grep -sl "^PPid:.$PPID$" /proc/[0-9]*/status | wc -l)" = 2 ]; do sleep 0.1; done
		kill -KILL $PPID; wait`
	require.NotZero(t, sharedNodes(t).kvctl(t, "lock", "coordinate/killed", "--", "sh", "-c", script).code)
}

func TestKvctlLockStopsItsCommand(t *testing.T) {
	t.Parallel()
	c := newCluster(t, devcluster.Config{Nodes: 1, Args: []string{"--lock-ttl=2s"}})
	// The output ends only when the command's child has died too.
	script := fmt.Sprintf("trap '' TERM; kill -STOP %d; sleep 600 & wait", c.Node(1).PID())
	r := c.kvctl(t, "lock", "leader", "--", "sh", "-c", script)
	require.NoError(t, c.Kill())
	require.Equal(t, 4, r.code, r.stderr)
}
