//go:build rdmaguest

package verbs

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// runf is like run for a command line without quoting.
func runf(t *testing.T, format string, args ...any) {
	t.Helper()
	argv := strings.Fields(fmt.Sprintf(format, args...))
	run(t, argv[0], argv[1:]...)
}

// A namespace is a thread in a network namespace of its own.
type namespace struct {
	thread int
	calls  chan func()
}

func newNamespace(t *testing.T) namespace {
	ns := namespace{calls: make(chan func())}
	entered := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the namespace ends with this goroutine
		ns.thread = unix.Gettid()
		entered <- unix.Unshare(unix.CLONE_NEWNET)
		for call := range ns.calls {
			call()
		}
	}()
	t.Cleanup(func() { close(ns.calls) })
	require.NoError(t, <-entered)
	return ns
}

// do runs f in the namespace, as it does the programs that f starts.
func (ns namespace) do(f func()) {
	done := make(chan struct{})
	ns.calls <- func() {
		defer close(done)
		f()
	}
	<-done
}

// Containers that share a device see each other's GIDs, and each must choose its own.
func TestNetworkNamespaces(t *testing.T) {
	const containers = 3
	address := func(i int) string { return fmt.Sprint("10.77.0.", 100+i) }
	var namespaces []namespace
	for i := range containers {
		ns := newNamespace(t)
		runf(t, "ip link add link roce0 name pod%d type macvlan mode bridge", i)
		runf(t, "ip link set pod%d netns %d", i, ns.thread)
		ns.do(func() {
			runf(t, "ip link set pod%d up", i)
			runf(t, "ip addr add %s/24 dev pod%d", address(i), i)
		})
		defer ns.do(func() { runf(t, "ip link del pod%d", i) })
		namespaces = append(namespaces, ns)
	}
	for i, ns := range namespaces {
		var report Report
		testutil.Eventually(t, "the kernel to add the GID", func() bool {
			ns.do(func() { report = rxe().Discover() })
			return strings.Contains(fmt.Sprint(report.Devices), address(i))
		})
		require.Len(t, report.Rails, 1)
		require.Contains(t, report.Rails[0], "("+address(i)+",")
	}
}

// newCable connects two new devices, cable0 and cable1, and returns a function that makes the cable
// drop or carry the packets of cable0. Packets within one device cannot be dropped.
func newCable(t *testing.T) (setDropping func(bool)) {
	// Both ends are local, so the kernel must be made to send through the cable.
	runf(t, "ip rule add pref 100 lookup local")
	runf(t, "ip rule del pref 0")
	runf(t, "ip rule add pref 20 iif lo to 10.99.0.0/24 lookup 200")
	runf(t, "ip link add end0 type veth peer name end1")
	t.Cleanup(func() {
		runf(t, "ip link del end0")
		runf(t, "ip rule del pref 20")
		runf(t, "ip rule add pref 0 lookup local")
		runf(t, "ip rule del pref 100")
	})
	for end := range 2 {
		require.NoError(t, os.WriteFile(fmt.Sprintf("/proc/sys/net/ipv4/conf/end%d/accept_local", end), []byte("1"), 0))
		runf(t, "ip link set end%d address 02:00:00:00:00:0%d up", end, end)
		runf(t, "ip addr add 10.99.0.%d/24 dev end%d", end+1, end)
		runf(t, "ip route append 10.99.0.0/24 dev end%d src 10.99.0.%d table 200", end, end+1)
		runf(t, "rdma link add cable%d type rxe netdev end%d", end, end)
		t.Cleanup(func() { runf(t, "rdma link delete cable%d", end) })
	}
	runf(t, "ip neigh replace 10.99.0.1 lladdr 02:00:00:00:00:00 dev end1")
	setDropping = func(drop bool) {
		mac := "02:00:00:00:00:01"
		if drop {
			mac = "02:ff:ff:ff:ff:ff"
		}
		runf(t, "ip neigh replace 10.99.0.2 lladdr %s dev end0", mac)
	}
	setDropping(false)
	return setDropping
}

// The device's retransmissions carry a READ through an outage that is shorter than ReadTimeout.
func TestShortOutage(t *testing.T) {
	// The command that ends the outage adds a few tenths of a second on an emulated CPU.
	const outage = 700 * time.Millisecond
	setDropping := newCable(t)
	p := newPair(t, Provider{Devices: []string{"cable1"}}, Provider{Devices: []string{"cable0"}}, 64<<10)
	c, _ := p.connect()
	dst := make([]byte, 4096)
	require.NoError(t, p.read(c, dst, 8))

	setDropping(true)
	b := &rdma.Batch{Reads: []rdma.Read{{Region: pairRegion, Dst: dst}}}
	b.Reset()
	c.Post(b)
	require.False(t, b.Wait(t.Context(), outage), "the READ ended during the outage")
	setDropping(false)
	require.True(t, b.Wait(t.Context(), waitTimeout))
	require.NoError(t, b.Err())
	require.Equal(t, p.mem.Bytes()[:len(dst)], dst)
}
