package servertest

import (
	"context"
	"flag"
	"net"
	"runtime"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Main is the TestMain of a package whose tests start clusters. It fails the run if a goroutine
// outlives the tests.
func Main(m *testing.M) {
	// Clusters mostly wait for timers, so run two tests per core unless -parallel overrides it.
	if err := flag.Set("test.parallel", strconv.Itoa(2*runtime.GOMAXPROCS(0))); err != nil {
		panic(err)
	}
	flag.Parse()
	if testing.Short() {
		// On a disk, the nodes' files would take a fifth of the tests' time.
		testutil.KeepTempDirsInMemory()
	}
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction(shm.LivenessWordGoroutine))
}

// virtualNet is the network of the running virtual test. It is nil in other tests.
var virtualNet *memnet.Network

// Virtual runs f in a testing/synctest bubble in which clusters use in-memory connections. Time
// advances only when all goroutines are idle, so timeouts cost no real time and a busy machine
// cannot trigger an election.
//
// The test must not be parallel, and f must not call t.Run or open sockets (gossip, RDMA
// providers). Clients need [Dial] as their dialer. A goroutine that waits for a mutex stops the
// clock.
func Virtual(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	// Pebble keeps channels in sync.Pools, and a channel cannot be shared between a synctest bubble
	// and the code outside it. Virtual tests therefore run alone, and two garbage collections empty
	// the pools before and after each.
	t.Setenv("KVD_TEST_VIRTUAL", "1") // Setenv panics if the test is parallel, which enforces this
	switchTo := func(n *memnet.Network) {
		virtualNet = n
		runtime.GC()
		runtime.GC()
	}
	switchTo(&memnet.Network{})
	defer switchTo(nil)
	testutil.Bubble(t, f)
}

// Network returns the network of the running virtual test, or nil in other tests.
func Network() *memnet.Network { return virtualNet }

// Dial connects to addr on the network of the running test.
func Dial(ctx context.Context, addr string) (net.Conn, error) {
	if virtualNet != nil {
		return virtualNet.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

// FreeAddrs returns n unused addresses on the network of the running test.
func FreeAddrs(t testing.TB, n int) (addrs []string) {
	if virtualNet != nil {
		for range n {
			addrs = append(addrs, virtualNet.FreeAddr())
		}
		return addrs
	}
	addrs, err := ports.TakeAddrs("127.0.0.1", n)
	require.NoError(t, err)
	return addrs
}
