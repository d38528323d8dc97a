//go:build rdmaguest

package doctor

import (
	"bytes"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// These tests run in the VM that test/framework/tools/rdmaguest starts. It has a software RoCE device
// (rxe0) and a software iWARP device (siw0).

func ip(t *testing.T, args ...string) {
	t.Helper()
	out, err := exec.Command("/usr/sbin/ip", args...).CombinedOutput()
	require.NoError(t, err, "ip %v: %s", args, out)
}

func rxeOnly() verbs.Provider { return verbs.Provider{Devices: []string{"rxe0"}} }

func TestGuestDevices(t *testing.T) {
	r := Inspect("v", verbs.Provider{}, Requirements{RequireRDMA: true, ArenaBytes: 64 << 20})
	require.True(t, r.RDMA.Usable, r.RDMA.Verdict)
	require.ElementsMatch(t, []string{"rxe0", "siw0"}, r.Host.Devices)
	require.True(t, loaded(r.Host, "ib_uverbs"))
	require.True(t, loaded(r.Host, "rdma_ucm"))
	require.NotEmpty(t, r.Host.DeviceFiles)
	var out bytes.Buffer
	r.Print(&out)
	for _, words := range []string{"rxe0", "siw0", "libibverbs.so.1", "10.77.0.1"} {
		require.Contains(t, out.String(), words)
	}
	t.Log("\n" + out.String())
	for _, f := range r.Findings {
		require.Equal(t, Notice, f.Level, "%+v", f)
	}
}

// A required RDMA device is reported as a problem while its interface is down.
func TestGuestPortDown(t *testing.T) {
	netdev := os.Getenv("KVD_GUEST_RXE_NETDEV")
	require.NotEmpty(t, netdev, "KVD_GUEST_RXE_NETDEV is not set; run this test with make test-rdma")
	require.True(t, Inspect("v", rxeOnly(), Requirements{}).Healthy)
	ip(t, "link", "set", netdev, "down")
	defer ip(t, "link", "set", netdev, "up")
	r := await(t, func(r Report) bool { return !r.Healthy })
	require.False(t, r.RDMA.Usable)
	require.Equal(t, Problem, r.Findings[0].Level)
	require.Contains(t, r.Findings[0].Message, "down")
	ip(t, "link", "set", netdev, "up")
	await(t, func(r Report) bool { return r.Healthy && r.RDMA.Usable })
}

func await(t *testing.T, ok func(Report) bool) (r Report) {
	t.Helper()
	testutil.Eventually(t, "the port state to change", func() bool {
		r = Inspect("v", rxeOnly(), Requirements{RequireRDMA: true})
		return ok(r)
	})
	return r
}

// An unknown device name and a low memlock limit are reported as problems. iWARP enforces the limit
// even for root.
func TestGuestProblems(t *testing.T) {
	r := Inspect("v", verbs.Provider{Devices: []string{"mlx5_0"}}, Requirements{})
	require.False(t, r.Healthy)
	require.Contains(t, r.Findings[0].Message, "mlx5_0")

	var before unix.Rlimit
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_MEMLOCK, &before))
	low := before
	low.Cur = 8 << 20
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &low))
	defer func() { require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &before)) }()
	r = Inspect("v", verbs.Provider{Devices: []string{"siw0"}}, Requirements{ArenaBytes: 64 << 20})
	require.False(t, r.Healthy)
	require.Equal(t, "memory", r.Findings[0].Area)
	require.Contains(t, r.Findings[0].Message, "8.0 MiB")
	require.Contains(t, r.Findings[0].Message, "64 MiB are needed")
}
