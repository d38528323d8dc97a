// Package fakeverbs lets unmodified programs run their verbs code on a machine without RDMA, and
// without privileges. It builds a stand-in for libibverbs whose queue pairs reach other processes.
//
// A fabric is a set of imaginary hosts. A process belongs to a host if it is started with that
// host's environment, and then sees the host's devices, which are named fake0, fake1 and so on.
// Each port is plugged into a numbered network, and reaches only the ports of its link type there.
//
//	fabric := fakeverbs.New(t)
//	host := fabric.AddHost(fakeverbs.Port{Network: 0}, fakeverbs.Port{Network: 1, Down: true})
//	cmd.Env = append(os.Environ(), host.Env()...)
//	...
//	host.SetActive(1, true)
//
// The library checks what decides whether a real request succeeds: the state of both ports, LIDs,
// GIDs, partitions, protection domains, keys and bounds. It imitates no vendor and no iWARP, and has
// no entries in sysfs. Requests execute when they are posted, and in order unless Device.Reorders is
// set. One that goes unanswered is never retransmitted, so packet loss needs Soft-RoCE (make test-rdma).
//
// A READ uses process_vm_readv, so the processes of a fabric must belong to one user and one PID
// namespace. They may be killed at any time, but one that is stopped can block the others.
//
// The devices count READs, bytes and their own CPU time, so a test does not have to believe what
// kvd reports about itself.
//
// # Rejected alternatives
//
// A fake behind a Go interface would skip the C wrappers, and release builds could not use it. A thread
// in each process that serves READs would spend the node's CPU time, which a device does not. Without the
// hardware, a vendor's limits and timings would be guesses that tests then enforce. A huge page does not
// count as one page of a budget, because results would depend on the settings of the test machine.
//
// Reconsider these devices if CI gets RDMA hardware.
package fakeverbs

import (
	"cmp"
	_ "embed"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// These variables tell the library where it runs. They lack the prefix KVD_, because kvd start warns
// about such variables if it does not know them.
const (
	fabricEnv = "FAKEVERBS_FABRIC"
	hostEnv   = "FAKEVERBS_HOST"
)

const libraryName = "libibverbs.so.1"

// The source is in testdata because the go command would otherwise compile it into this package.
//
//go:embed testdata/libibverbs.c
var source string

// compile returns the library. It compiles it once for all tests of a process.
var compile = sync.OnceValues(func() ([]byte, error) {
	dir, err := os.MkdirTemp("", "fakeverbs-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	library := filepath.Join(dir, libraryName)
	args := []string{"-Wall", "-shared", "-fPIC", "-pthread", "-o", library}
	for name, value := range map[string]uintptr{
		"MAX_HOSTS":           maxHosts,
		"MAX_DEVICES":         maxDevices,
		"MAX_PORTS":           maxPorts,
		"MAX_GIDS":            maxGIDs,
		"MAX_PKEYS":           maxPKeys,
		"HOST_BYTES":          unsafe.Sizeof(hostState{}),
		"PAGE_BYTES":          PageBytes,
		"VENDOR_ERROR":        VendorError,
		"BOUNCE_REGION_BYTES": BounceRegionBytes,
	} {
		args = append(args, fmt.Sprintf("-D%s=%d", name, value))
	}
	if err := runCompiler(source, args...); err != nil {
		return nil, fmt.Errorf("compile the fake libibverbs: %w", err)
	}
	return os.ReadFile(library)
})

// findHeaders fails without the headers of rdma-core. The library is compiled against them and not
// against the declarations in package ibv, so that the two cannot share a mistake.
var findHeaders = sync.OnceValue(func() error {
	return runCompiler("#include <infiniband/verbs.h>", "-fsyntax-only")
})

func runCompiler(source string, flags ...string) error {
	cc := strings.Fields(cmp.Or(os.Getenv("CC"), "cc"))
	cmd := exec.Command(cc[0], slices.Concat(cc[1:], flags, []string{"-x", "c", "-"})...)
	cmd.Stdin = strings.NewReader(source)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}

// TB is the part of testing.TB that a fabric needs. A program can implement it too.
type TB interface {
	require.TestingT
	Helper()
	Cleanup(func())
	Skip(args ...any)
}

// A Fabric is a set of hosts. Its methods and those of its hosts fail the test on any error.
type Fabric struct {
	t     TB
	dir   string
	hosts *[maxHosts]hostState
	added int
}

// New returns a fabric without hosts, which lasts until the test ends. It skips the test if this
// build has no verbs transport, or the host lacks the headers of rdma-core.
func New(t TB) *Fabric {
	t.Helper()
	if status := ibv.Status(); !status.Built {
		t.Skip(status.BuildNote)
	}
	if err := findHeaders(); err != nil {
		t.Skip("the fake devices require libibverbs-dev: ", err)
	}
	library, err := compile()
	require.NoError(t, err)
	// Unlike t.TempDir, this directory can be opened to a user who is not the test's.
	dir, err := os.MkdirTemp("", "fakeverbs-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	require.NoError(t, os.Chmod(dir, 0o777))
	for name, content := range map[string][]byte{
		libraryName: library,
		"hosts":     make([]byte, unsafe.Sizeof([maxHosts]hostState{})),
		"objects":   nil,
	} {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, content, 0o600))
		require.NoError(t, os.Chmod(path, 0o666))
	}
	return open(t, dir)
}

func open(t TB, dir string) *Fabric {
	file, err := os.OpenFile(filepath.Join(dir, "hosts"), os.O_RDWR, 0)
	require.NoError(t, err)
	defer func() { require.NoError(t, file.Close()) }()
	size := int(unsafe.Sizeof([maxHosts]hostState{}))
	shared, err := unix.Mmap(int(file.Fd()), 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, unix.Munmap(shared)) })
	return &Fabric{t: t, dir: dir, hosts: (*[maxHosts]hostState)(unsafe.Pointer(unsafe.SliceData(shared)))}
}

// AddHost adds a host with the given ports.
func (f *Fabric) AddHost(ports ...Port) *Host {
	require.Less(f.t, f.added, maxHosts, "too many hosts")
	h := &Host{Fabric: f, index: f.added, state: &f.hosts[f.added]}
	f.added++
	h.Reset(ports...)
	return h
}

// Env returns the NAME=VALUE pairs that put a process and its descendants on h.
func (h *Host) Env() []string {
	searchPath := h.Fabric.dir
	if inherited := os.Getenv("LD_LIBRARY_PATH"); inherited != "" {
		searchPath += ":" + inherited
	}
	return []string{
		"LD_LIBRARY_PATH=" + searchPath,
		fabricEnv + "=" + h.Fabric.dir,
		hostEnv + "=" + strconv.Itoa(h.index),
	}
}

// Run calls test in a process that is itself on a host, which has no ports until Host.Reset.
//
// The dynamic loader reads its search path only at startup, so Run starts the test binary again,
// and there runs only t. Whatever t does before it calls Run thus happens twice.
func Run(t *testing.T, test func(*Host)) {
	t.Helper()
	if dir := os.Getenv(fabricEnv); dir != "" {
		test(open(t, dir).AddHost())
		return
	}
	cmd := exec.Command(os.Args[0], "-test.v", "-test.run="+runPattern(t))
	for _, name := range []string{"test.short", "test.skip"} {
		cmd.Args = append(cmd.Args, "-"+name+"="+flag.Lookup(name).Value.String())
	}
	if deadline, ok := t.Deadline(); ok { // The child expires first, so that its goroutines are printed.
		cmd.Args = append(cmd.Args, "-test.timeout="+(time.Until(deadline)*9/10).String())
	}
	cmd.Env = append(os.Environ(), New(t).AddHost().Env()...)
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
}

// runPattern returns the value of -test.run that selects t, and those of its subtests that the
// flag selects in this process.
func runPattern(t *testing.T) string {
	var levels []string
	for name := range strings.SplitSeq(t.Name(), "/") {
		levels = append(levels, "^"+regexp.QuoteMeta(name)+"$")
	}
	selected := flag.Lookup("test.run").Value.String()
	if given := strings.SplitN(selected, "/", len(levels)+1); len(given) > len(levels) {
		levels = append(levels, given[len(levels)])
	}
	return strings.Join(levels, "/")
}
