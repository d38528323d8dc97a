//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRollingRestart checks that no request fails while nodes are gracefully restarted one at a
// time.
func TestRollingRestart(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	l := startLoad(t, "roll", c.dial(t, nil), c.dial(t, overTransport("tcp")))
	values := fill(t, c.dial(t, nil), "still", 60, 700)
	readers := []*core.Client{c.dial(t, overTransport("shm")), c.dial(t, overTransport("tcp"))}
	stop := keepReading(t, values, readers...)
	l.awaitProgress(t)
	for _, n := range c.Nodes() {
		ctx, cancel := withTimeout(stopTimeout)
		took := timed(func() { require.NoError(t, n.Stop(ctx)) }) // Stop fails on a nonzero exit status.
		cancel()
		require.Contains(t, n.LogTail(10), "leadership transfer finished")
		require.Contains(t, n.LogTail(10), "stopped")
		l.awaitProgress(t)
		c.restart(t, n.ID)
		l.awaitProgress(t)
		t.Logf("node %d stopped in %v", n.ID, took.Round(time.Millisecond))
	}
	gets := stop()
	l.pause()
	require.Empty(t, l.errors(), "a put failed during a rolling restart")
	l.verify(t, c.dial(t, nil))
	t.Logf("%d gets and %d puts, none failed", gets, l.acked.Load())
}

// TestFullRestart checks that data survives a graceful restart of the whole cluster.
func TestFullRestart(t *testing.T) {
	c := newCluster(t, devcluster.Config{})
	old := c.dial(t, nil)
	values := fill(t, old, "full", 200, 2000)
	ctx, cancel := withTimeout(stopTimeout)
	defer cancel()
	require.NoError(t, c.Stop(ctx))
	c.restartAll(t)
	checkValues(t, c.dial(t, nil), values)
	checkValues(t, old, values) // The existing client reconnects automatically.
	warmUp(t, old, values)
}

// TestLockedDirectory checks that a second process cannot open a data directory that is in use.
func TestLockedDirectory(t *testing.T) {
	c := sharedNodes(t)
	n := c.Node(2)
	r := command{bin: kvdBin, args: withFlags(n.Args(), "--listen", freeAddr(t),
		"--tcp-listen", "127.0.0.1:0", "--gossip-listen", "off", "--http-listen", "off")}.run(t)
	r.startFailed(t, 4, n.DataDir, "is locked by process", fmt.Sprint(n.PID()))
	checkValues(t, c.dial(t, nil), fill(t, c.dial(t, nil), "locked", 4, 100))
}

// withFlags returns a copy of args with the given name and value pairs replacing existing flags.
func withFlags(args []string, pairs ...string) []string {
	out := slices.Clone(args)
	for i := 0; i < len(pairs); i += 2 {
		out = withoutFlag(out, pairs[i])
		out = append(out, pairs[i], pairs[i+1])
	}
	return out
}

func withoutFlag(args []string, name string) []string {
	var out []string
	for i := 0; i < len(args); i++ {
		switch {
		case args[i] == name:
			i++
		case len(args[i]) > len(name) && args[i][:len(name)+1] == name+"=":
		default:
			out = append(out, args[i])
		}
	}
	return out
}

func freeAddr(t testing.TB) string {
	t.Helper()
	addrs, err := ports.TakeAddrs("127.0.0.1", 1)
	require.NoError(t, err)
	return addrs[0]
}
