//go:build cgo && !rdmaguest

package verbs

import (
	"cmp"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

const fakeDevices = 8

// fakeState holds the faults and counters of testdata/fakeverbs.c, which describes them.
type fakeState struct {
	device [fakeDevices]struct {
		silent, unresolved, resolving, inFlight, peakInFlight atomic.Int64
	}
	retryMillis, rejectRelaxed       atomic.Int64
	relaxedBytes, strictBytes        atomic.Int64
	pkey, trafficClass, serviceLevel atomic.Int64
}

const fakeEnv = "KVD_FAKE_VERBS"

// TestFakeDevices runs its subtests on a fake libibverbs. It restarts the test binary, because the
// dynamic loader reads its search path only at startup.
func TestFakeDevices(t *testing.T) {
	if os.Getenv(fakeEnv) == "" {
		runWithFakeLibrary(t)
		return
	}
	file, err := os.OpenFile(os.Getenv(fakeEnv), os.O_RDWR, 0)
	require.NoError(t, err)
	defer func() { require.NoError(t, file.Close()) }()
	shared, err := unix.Mmap(int(file.Fd()), 0, int(unsafe.Sizeof(fakeState{})),
		unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	require.NoError(t, err)
	fake := (*fakeState)(unsafe.Pointer(unsafe.SliceData(shared)))
	for _, test := range fakeTests {
		clear(shared)
		fake.retryMillis.Store(20)
		t.Run(test.name, func(t *testing.T) { test.run(t, fake) })
		require.Zero(t, ibv.Live(), "%s leaked verbs objects", test.name)
	}
}

func runWithFakeLibrary(t *testing.T) {
	if !ibv.Status().Built {
		t.Skip(ibv.Status().BuildNote)
	}
	dir := t.TempDir()
	out, err := exec.Command(cmp.Or(os.Getenv("CC"), "cc"), "-Wall", "-shared", "-fPIC", "-pthread",
		"-o", filepath.Join(dir, "libibverbs.so.1"), "testdata/fakeverbs.c").CombinedOutput()
	require.NoError(t, err, "%s", out)
	state := filepath.Join(dir, "state")
	require.NoError(t, os.WriteFile(state, make([]byte, unsafe.Sizeof(fakeState{})), 0o600))

	cmd := exec.Command(os.Args[0], "-test.run=^TestFakeDevices$")
	for _, name := range []string{"test.short", "test.skip"} {
		cmd.Args = append(cmd.Args, "-"+name+"="+flag.Lookup(name).Value.String())
	}
	if deadline, ok := t.Deadline(); ok { // expire first, so that the right goroutines are printed
		cmd.Args = append(cmd.Args, "-test.timeout="+(time.Until(deadline)*9/10).String())
	}
	if testing.Verbose() {
		cmd.Args = append(cmd.Args, "-test.v")
	}
	cmd.Env = append(os.Environ(), "LD_LIBRARY_PATH="+dir, fakeEnv+"="+state)
	out, err = cmd.CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
}
