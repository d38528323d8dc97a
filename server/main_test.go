package server

import (
	"context"
	"flag"
	"fmt"
	"net"
	"os"
	"runtime"
	"strconv"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/test/memnet"
	"github.com/kvd-io/kvd/test/testutil"
)

func TestMain(m *testing.M) {
	// Clusters mostly wait for timers, so run two tests per core unless -parallel overrides it.
	if err := flag.Set("test.parallel", strconv.Itoa(2*runtime.GOMAXPROCS(0))); err != nil {
		fmt.Fprintln(os.Stderr, "failed to set test parallelism:", err)
		os.Exit(2)
	}
	flag.Parse()
	if testing.Short() {
		// These tests start about a thousand nodes, whose files would take a fifth of the time on a disk.
		testutil.KeepTempDirsInMemory()
	}
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction(shm.LivenessWordGoroutine))
}

// virtualNet is the network of the running virtual test. It is nil in other tests.
var virtualNet *memnet.Network

// virtual runs f in a testing/synctest bubble in which clusters use in-memory connections. Time
// advances only when all goroutines are idle, so timeouts cost no real time and a busy machine
// cannot trigger an election.
//
// The test must not be parallel, and f must not call t.Run or open sockets (gossip, RDMA
// providers). Clients need testDial as their dialer. A goroutine that waits for a mutex stops the
// clock.
func virtual(t *testing.T, f func(t *testing.T)) {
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

// testDial connects to addr on the network of the running test.
func testDial(ctx context.Context, addr string) (net.Conn, error) {
	if virtualNet != nil {
		return virtualNet.Dial(ctx, addr)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", addr)
}

func freeAddrs(t testing.TB, n int) (addrs []string) {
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

// noSyncFS skips file syncs and the zero-filling of log segments. Neither is observable unless the
// machine crashes, and a sync that stalls on a busy disk would trigger an election.
type noSyncFS struct{ vfs.FS }

func (fs noSyncFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if c == "kvd-wal-prepare" {
		return nil, vfs.ErrUnsupported
	}
	return noSync(fs.FS.Create(name, c))
}

func (fs noSyncFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return noSync(fs.FS.ReuseForWrite(from, to, c))
}

func (fs noSyncFS) OpenDir(name string) (vfs.File, error) { return noSync(fs.FS.OpenDir(name)) }

type noSyncFile struct{ vfs.File }

func noSync(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return noSyncFile{f}, nil
}

func (noSyncFile) Sync() error                { return nil }
func (noSyncFile) SyncData() error            { return nil }
func (noSyncFile) SyncTo(int64) (bool, error) { return true, nil }
