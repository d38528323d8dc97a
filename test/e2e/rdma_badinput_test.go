//go:build rdmaguest

package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestRDMABadInput checks that a node with --require-rdma explains why it cannot use RDMA.
func TestRDMABadInput(t *testing.T) {
	testutil.Slow(t)
	host := rxeAddrs(t)[4]
	start := func(args ...string) result {
		dir := tempDir(t)
		return command{bin: kvdBin, limit: waitTimeout, args: append([]string{
			"start", "--data-dir", filepath.Join(dir, "data"), "--listen", host + ":0", "--insecure",
			"--shards", "1", "--replication", "1", "--arena-size", "64MiB", "--max-region-size", "4MiB",
			"--min-free-disk", "16MiB",
			"--transports", "verbs,tcp", "--require-rdma",
		}, args...)}.run(t)
	}
	for name, tc := range map[string]struct {
		args  []string
		words []string
	}{
		"no such device":           {[]string{"--rdma-devices", "mlx5_7"}, []string{"mlx5_7", "rxe0"}},
		"GID index out of range":   {[]string{"--rdma-gid-index", "4095"}, []string{"4095", "1024"}},
		"P_Key without InfiniBand": {[]string{"--rdma-pkey", "0x8001"}, []string{"0x8001", "InfiniBand"}},
		"no such port":             {[]string{"--rdma-devices", "rxe0", "--rdma-port", "7"}, []string{"7"}},
	} {
		t.Run(name, func(t *testing.T) {
			r := start(tc.args...)
			require.NotZero(t, r.code, r.text())
			last := lastLine(r.stderr)
			for _, w := range tc.words {
				require.Contains(t, last, w)
			}
			require.Less(t, len(last), 700, "the error is too long")
		})
	}
	t.Run("memlock limit too low", func(t *testing.T) {
		limitMemlock(t, 8<<20) // The iWARP driver enforces the limit even for root.
		r := start("--rdma-devices", guestEnv(t, "KVD_GUEST_SIW"))
		require.NotZero(t, r.code, r.text())
		for _, words := range []string{"64 MiB arena", "RLIMIT_MEMLOCK is 8 MiB", "LimitMEMLOCK="} {
			require.Contains(t, lastLine(r.stderr), words)
		}
	})
}

// limitMemlock lowers RLIMIT_MEMLOCK for the test and its child processes.
func limitMemlock(t *testing.T, bytes uint64) {
	t.Helper()
	var old unix.Rlimit
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_MEMLOCK, &old))
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: bytes, Max: old.Max}))
	t.Cleanup(func() { require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &old)) })
}

// TestRDMAFallsBack checks that clients fall back to TCP when a node cannot use RDMA, that a client
// with lower RDMA limits than the node can connect, and that a client with a different memory
// layout version is rejected.
func TestRDMAFallsBack(t *testing.T) {
	testutil.Slow(t)
	addrs := rxeAddrs(t)
	t.Run("failed registration and missing GID", func(t *testing.T) {
		limitMemlock(t, 64<<10)
		c := newCluster(t, devcluster.Config{Nodes: 2, Hosts: addrs[4:6],
			Args: []string{"--transports", "verbs,tcp", "--tick", "200ms", "--replication", "1"},
			NodeArgs: map[uint64][]string{
				1: {"--rdma-devices", guestEnv(t, "KVD_GUEST_SIW")},
				2: {"--rdma-devices", guestEnv(t, "KVD_GUEST_RXE"), "--rdma-gid-index", "900"},
			}})
		cl := c.dial(t, overAuto)
		warmUp(t, cl, fill(t, cl, "other-ways", 16, 900))
		require.Zero(t, getsVia(cl.Stats(), "verbs"))
		require.NotZero(t, getsVia(cl.Stats(), "tcp"))
		require.Contains(t, c.logOf(t, 1), "RLIMIT_MEMLOCK is 64 KiB")
		require.Contains(t, c.logOf(t, 2), "GID index 900")
	})
	c := rdmaNodes(t)
	t.Run("lower READ depth and MTU", func(t *testing.T) {
		values := fill(t, c.dial(t, overAuto), "lesser", 4, 3000)
		cl := c.dial(t, func(cfg *core.Config) {
			overVerbs(cfg)
			cfg.Providers = []rdma.Provider{
				verbs.Provider{Devices: []string{guestEnv(t, "KVD_GUEST_RXE")}, MaxReadDepth: 1, MaxMTU: 256},
			}
		})
		warmUp(t, cl, values)
		require.NotZero(t, getsVia(cl.Stats(), "verbs"))
	})
	t.Run("layout version mismatch", func(t *testing.T) {
		_, err := rawSession{layout: layout.Version + 1}.open(t, c.Node(1).Address)
		require.Equal(t, codes.FailedPrecondition, status.Code(err), "%v", err)
		for _, version := range []uint32{layout.Version, layout.Version + 1} {
			require.ErrorContains(t, err, fmt.Sprintf(" %d", version))
		}
	})
}

func lastLine(text string) string {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	return lines[len(lines)-1]
}
