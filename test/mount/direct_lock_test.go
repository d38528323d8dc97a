//go:build e2e

package mount

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// runLocks runs a function of testdata/locks.py, and returns its result.
func runLocks(t testing.TB, program string, dirs ...string) string {
	t.Helper()
	cmd := exec.Command(python, append([]string{"testdata/locks.py", program}, dirs...)...)
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	require.NoError(t, err)
	return string(out)
}

// mountHosts mounts a URL for writing on two hosts, with the default maximum age.
func mountHosts(t *testing.T, url string) (a, b *mounted) {
	mount := func() *mounted {
		newHost(t)
		return start(t, tempDir(t), nil, url, "--writable")
	}
	return mount(), mount()
}

func (b *bucket) hiddenKeys() []string {
	return slices.DeleteFunc(b.Keys(""), func(key string) bool { return !strings.Contains(key, ".kvd-") })
}

func TestLibrariesLockBetweenHostsWithoutACluster(t *testing.T) {
	testutil.Slow(t)
	for program, want := range map[string]string{"counter": "20", "soft_counter": "20", "database": "20", "hdf5": "12"} {
		t.Run(program+"/bucket", func(t *testing.T) {
			store := newBucket(t)
			store.server.SetFaults(s3test.Faults{Latency: 5 * time.Millisecond})
			a, b := mountHosts(t, store.url(""))
			require.Equal(t, want, runLocks(t, program, a.dir, b.dir))
			testutil.Eventually(t, "the leases are removed", func() bool { return len(store.hiddenKeys()) == 0 })
		})
		t.Run(program+"/directory", func(t *testing.T) {
			dir := tempDir(t)
			a, b := mountHosts(t, "file://"+dir)
			require.Equal(t, want, runLocks(t, program, a.dir, b.dir))
			runLocal(t, kvdBin, "unmount", a.dir)
			runLocal(t, kvdBin, "unmount", b.dir)
			require.NotContains(t, shell(t, dir, "ls -A"), ".kvd-")
		})
	}
}

func TestTwoHostsBuildOneDatasetsCacheWithoutACluster(t *testing.T) {
	testutil.Slow(t)
	a, b := mountHosts(t, newBucket(t).url(""))
	out, err := exec.Command(python, "testdata/hosts.py", "datasets_cache", tempDir(t), a.dir, b.dir, "5").CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func TestTransactionsShareOneLease(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	var leaseWrites atomic.Int64
	b.Watch(func(key string) {
		if strings.Contains(key, "lease") {
			leaseWrites.Add(1)
		}
	})
	require.Equal(t, "100", runLocks(t, "transactions", b.mount("", "--writable").dir))
	require.Less(t, leaseWrites.Load(), int64(50))
}

func TestLockWithoutAClusterShowsOtherHostsChanges(t *testing.T) {
	b := newBucket(t)
	for _, name := range []string{"replaced", "removed", "grown"} {
		b.Put("dir/"+name, []byte("old"))
	}
	m := b.mount("", "--writable", "--max-age=1h")
	workingDir := m.open("dir", os.O_RDONLY)
	grown := m.open("dir/grown", os.O_RDONLY)
	readGrown := func() string {
		data, err := io.ReadAll(grown)
		require.NoError(t, err)
		return string(data)
	}
	sizes := func() string { return shell(t, m.path("dir"), "stat -c %s replaced; test -e removed || echo gone") }
	require.Equal(t, "old", readGrown())
	require.Equal(t, "3\n", sizes())
	b.Put("dir/replaced", []byte("other"))
	b.Delete("dir/removed")
	b.Put("dir/grown", []byte("older"))

	m.locked("lock")
	path, err := os.Readlink(fmt.Sprint("/proc/self/fd/", workingDir.Fd()))
	require.NoError(t, err)
	require.Equal(t, m.path("dir"), path, "getcwd would fail")
	require.Equal(t, "er", readGrown())
	require.Equal(t, "5\ngone\n", sizes())
}

func TestLocksMeetInNestedURLs(t *testing.T) {
	b := newBucket(t)
	b.Put("runs/42/lock", nil)
	outer := b.mount("", "--writable")
	inner := b.mount("/runs/42", "--writable")
	holder := outer.locked("runs/42/lock")
	rival := inner.open("lock", os.O_RDONLY)
	require.ErrorIs(t, flock(rival, unix.LOCK_SH|unix.LOCK_NB), unix.EAGAIN)
	require.NotEmpty(t, b.hiddenKeys())
	require.Equal(t, "lock\n", shell(t, b.mount("/runs/42", "--snapshot").dir, "ls -A"))
	require.Equal(t, "lock\n", shell(t, inner.dir, "ls -A"))

	require.NoError(t, holder.Close())
	require.NoError(t, flock(rival, unix.LOCK_EX|unix.LOCK_NB), "the holder's lease is no reason to refuse")
}

func TestLeasesKeepNoDirectory(t *testing.T) {
	b := newBucket(t)
	for _, url := range []string{b.url(""), "file://" + tempDir(t)} {
		m := start(t, tempDir(t), nil, url, "--writable")
		require.Empty(t, shell(t, m.dir, "mkdir -p a/b; flock a/b/lock true; mv a c; ls -A | grep -vx c || true"), url)
		shell(t, m.dir, "flock c/b/lock rm -r c")
		testutil.Eventually(t, "the directory is gone", func() bool { return shell(t, m.dir, "ls -A") == "" })
	}
}

func TestPausedHolderWithoutAClusterCannotWrite(t *testing.T) {
	testutil.Slow(t)
	store := newBucket(t)
	store.Put("data", []byte("old"))
	store.Put("kept", []byte("old"))
	a, b := mountHosts(t, store.url(""))
	holder := a.locked("lock")
	data := a.create("data", "stale")

	a.pauseHost()
	nextHolder := b.locked("lock")
	writeFile(t, b.path("data"), "new")
	require.NoError(t, nextHolder.Close())
	a.signalHost(syscall.SIGCONT)

	require.ErrorIs(t, data.Close(), syscall.EIO)
	require.ErrorIs(t, syscall.Unlink(a.path("kept")), syscall.EIO)
	require.ErrorIs(t, flock(holder, unix.LOCK_UN), syscall.EIO)
	require.Equal(t, map[string]string{"data": "new", "kept": "old", "lock": ""}, store.objects())
	a.locked("lock")
	writeFile(t, a.path("data"), "recovered")
}

func TestLocksInABucketWithoutConditions(t *testing.T) {
	testutil.Slow(t)
	for _, faults := range []s3test.Faults{{IgnoreConditions: true}, {RejectConditions: true}} {
		t.Run(fmt.Sprint("rejects=", faults.RejectConditions), func(t *testing.T) {
			b := newBucket(t)
			b.server.SetFaults(faults)
			m := b.mount("", "--writable")
			require.Equal(t, "ENOLCK", runLocks(t, "refused", m.dir))
			m.awaitLog("--local-locks")
			require.NoError(t, flock(m.open("lock", os.O_RDWR|os.O_CREATE), unix.LOCK_SH), "there is no writer to exclude")

			local := b.mount("", "--writable", "--local-locks")
			require.Equal(t, "20", runLocks(t, "counter", local.dir, local.dir))
		})
	}
}

// BenchmarkLocksWithoutACluster compares leases with local locks, in a bucket that delays each request.
func BenchmarkLocksWithoutACluster(b *testing.B) {
	for name, args := range map[string][]string{"leases": {"--writable"}, "local": {"--writable", "--local-locks"}} {
		b.Run(name, func(b *testing.B) {
			store := newBucket(b)
			m := start(b, tempDir(b), nil, store.url(""), args...)
			store.server.SetFaults(s3test.Faults{Latency: 30 * time.Millisecond})
			for line := range strings.Lines(runLocks(b, "timings", m.dir)) {
				var operation string
				var ms float64
				_, err := fmt.Sscan(line, &operation, &ms)
				require.NoError(b, err)
				b.ReportMetric(ms, "ms/"+operation)
			}
		})
	}
}
