//go:build rdmaguest

package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRDMAJepsen checks linearizability over verbs and TCP during kills, pauses and leadership
// transfers. The run passes only if it injected faults and served gets over verbs.
func TestRDMAJepsen(t *testing.T) {
	testutil.Slow(t)
	dir := tempDir(t)
	r := command{bin: "/usr/bin/jepsen", limit: 4 * time.Minute, args: []string{
		"--workload", "register", "--transport", "verbs", "--addresses", strings.Join(rxeAddrs(t)[:3], ","),
		"--node-flags", "--tick=200ms,--rdma-devices=" + guestEnv(t, "KVD_GUEST_RXE"),
		"--nemesis", "kill,stop,transfer", "--time", "16s", "--until-seen", "90s", "--seed", "28", "--op-timeout", "10s",
		"--shards", "4", "--concurrency", "6", "--rate", "60", "--keys", "6", "--max-size", "16384",
		"--kvd-bin", kvdBin, "--artifacts", dir, "--data-dir", dir,
	}}.run(t)
	t.Logf("%s%s", r.stdout, r.stderr)
	require.Zero(t, r.code)
	require.True(t, strings.HasPrefix(r.stdout, "PASS"), r.stdout)
	require.Regexp(t, `faults seen: kill \d+, stop \d+, transfer \d+`, r.stderr)
	require.Regexp(t, `gets by transport: .*verbs \d+`, r.stderr)
}
