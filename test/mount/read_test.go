//go:build e2e

package mount

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestOpenFileKeepsItsVersion(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount("--max-age=1h")
	old := random(5 * mib)
	ns.put("f", old)
	f, err := os.Open(m.path("f"))
	require.NoError(t, err)
	defer func() { _ = f.Close() }()
	mapped, err := syscall.Mmap(int(f.Fd()), 0, len(old), syscall.PROT_READ, syscall.MAP_SHARED)
	require.NoError(t, err)
	defer func() { _ = syscall.Munmap(mapped) }()
	require.Equal(t, old[0], mapped[0])

	ns.put("f", random(6*mib))
	requireSame(t, random(6*mib), readFile(t, m.path("f")))
	requireSame(t, old, string(mapped))

	_, err = ns.Delete(t.Context(), []byte("f"))
	require.NoError(t, err)
	_, err = os.Open(m.path("f"))
	require.ErrorIs(t, err, syscall.ENOENT)
	rest, err := io.ReadAll(f)
	require.NoError(t, err)
	requireSame(t, old, string(rest))
}

func TestOpenDuringOverwrites(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	version := func(i int64) string { return strings.Repeat(fmt.Sprintf("%8d", i), 1000+int(i%7)) }
	ns.put("f", version(0))
	var acknowledged atomic.Int64
	var readers sync.WaitGroup
	const last = 200
	for range 3 {
		readers.Go(func() {
			for oldest := int64(0); oldest < last; oldest = acknowledged.Load() {
				data, err := os.ReadFile(m.path("f"))
				var got int64
				_, _ = fmt.Sscan(string(data), &got)
				if !assert.NoError(t, err) ||
					!assert.True(t, got >= oldest && string(data) == version(got), "read %d after %d", got, oldest) {
					return
				}
			}
		})
	}
	for i := range int64(last) {
		ns.put("f", version(i+1))
		acknowledged.Store(i + 1)
	}
	readers.Wait()
}

func TestOpenDuringLocalReplacement(t *testing.T) {
	m := newNamespace(t).mount()
	replace := func(i int) {
		writeFile(t, m.path("tmp"), fmt.Sprint(i))
		require.NoError(t, os.Rename(m.path("tmp"), m.path("f")))
	}
	// O_PATH stands in for an open that has found the name but has not reached the mount yet.
	replace(0)
	found, err := unix.Open(m.path("f"), unix.O_PATH, 0)
	require.NoError(t, err)
	defer func() { _ = unix.Close(found) }()
	replace(1)
	_, err = os.Open(fmt.Sprint("/proc/self/fd/", found))
	require.ErrorIs(t, err, syscall.ESTALE, "the open must be repeated, since reads would fail")

	var done atomic.Bool
	var reader sync.WaitGroup
	defer reader.Wait()
	defer done.Store(true)
	reader.Go(func() {
		for !done.Load() {
			data, err := os.ReadFile(m.path("f"))
			if !assert.NoError(t, err) || !assert.NotEmpty(t, data) {
				return
			}
		}
	})
	for i := range 50 {
		replace(i)
	}
}

func TestNamesThatAreNotPaths(t *testing.T) {
	ns := newNamespace(t)
	for _, key := range []string{
		"a", "a.txt", "a/hidden", "b//c", "b/./c", "b/../c", "b/ok", "b/nul\x00", "/abs", "c/", strings.Repeat("n", 256),
	} {
		ns.put(key, "x")
	}
	m := ns.mount()
	require.Equal(t, "a f\na.kvd-dir d\na.kvd-dir/hidden f\na.txt f\nb d\nb/ok f\nc d\n", describeTree(t, m.dir))
	require.Contains(t, m.log(), "hiding names")
	_, err := os.Stat(m.path("a/hidden"))
	require.ErrorIs(t, err, syscall.ENOTDIR)

	sub := start(t, tempDir(t), nil, ns.name+"/a", ns.endpoints(), "--read-only")
	require.Equal(t, "x", readFile(t, sub.path("hidden")))
	require.ErrorIs(t, os.Remove(sub.path("hidden")), syscall.EROFS)
}

func TestRevision(t *testing.T) {
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files"})
	origin := filepath.Join(c.origin, ns.name)
	writeFile(t, origin+"/d/large", random(3*mib))
	writeFile(t, origin+"/d/cached", "old")
	writeFile(t, origin+"/d/lost", "old")
	fixed := start(t, tempDir(t), nil, ns.name+"/"+ns.name, ns.endpoints(), "--snapshot")
	live := start(t, tempDir(t), nil, ns.name+"/"+ns.name, ns.endpoints(), "--max-age", shortMaxAge.String())
	require.Equal(t, "old", readFile(t, live.path("d/cached")))

	writeFile(t, origin+"/d/cached", "newer")
	writeFile(t, origin+"/d/lost", "newer")
	writeFile(t, origin+"/added", "newer")
	outlastMaxAge()

	require.Equal(t, "newer", readFile(t, live.path("d/cached")))
	require.Equal(t, "newer", readFile(t, live.path("added")))
	require.ErrorIs(t, os.WriteFile(live.path("new"), nil, 0o644), syscall.EROFS)
	require.Equal(t, "d\n", shell(t, fixed.dir, "ls"))
	require.Equal(t, "old", readFile(t, fixed.path("d/cached")))
	requireSame(t, random(3*mib), readFile(t, fixed.path("d/large")))
	_, err := os.ReadFile(fixed.path("d/lost"))
	require.ErrorIs(t, err, syscall.ESTALE)

	// A prefix that the revision does not list, or only in part, is not a smaller dataset.
	revision, err := ns.At(t.Context(), "", core.ForPrefix([]byte(ns.name+"/")))
	require.NoError(t, err)
	for _, source := range []string{ns.name + "/unlisted", ns.name} {
		unlisted := kvdCommand("mount", source, tempDir(t), ns.endpoints(),
			"--revision", revision.Revision(), "--background")
		out, err := unlisted.CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), "not listed")
	}

	// The kernel serves what it has seen of a revision without the mount's process.
	fixed.pauseHost()
	require.Equal(t, "old", shell(t, "/", "timeout -s KILL 30 dd status=none if="+fixed.path("d/cached")))
}

func TestLocalCacheOutlivesItsMounts(t *testing.T) {
	bucket := &s3test.Memory{}
	bucket.Put("dir/large", []byte(random(3*mib)))
	origin := s3test.Start(map[string]s3test.Bucket{"b": bucket})
	defer origin.Close()
	newHost(t)
	mount := func(args ...string) *mounted {
		return start(t, tempDir(t), nil, origin.BucketURL("b"), args...)
	}
	m := mount("--snapshot")
	requireSame(t, random(3*mib), readFile(t, m.path("dir/large")))
	require.Zero(t, m.stop(syscall.SIGTERM))

	gets := origin.Counts().Gets
	bucket.Put("added", nil)
	m = mount("--snapshot")
	require.Equal(t, "added\ndir\n", shell(t, m.dir, "ls"))
	requireSame(t, random(3*mib), readFile(t, m.path("dir/large")))
	require.Equal(t, gets, origin.Counts().Gets)
	require.NoError(t, syscall.Unmount(m.dir, 0))

	bucket.Put("later", nil)
	m = mount()
	require.Equal(t, "added\ndir\nlater\n", shell(t, m.dir, "ls"))
	requireSame(t, random(3*mib), readFile(t, m.path("dir/large")))
}

func TestStatusPageShowsMount(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	testutil.Eventually(t, "the status page names the mount", func() bool {
		resp, err := creds.HTTPClient().Get(ns.cluster.Node(1).StatusPage() + "api/status")
		require.NoError(t, err)
		defer func() { _ = resp.Body.Close() }()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return strings.Contains(string(body), ":"+m.dir)
	})
}

// TestMemoryIsBounded walks far more names than the mount may keep. Set KVD_MOUNT_NAMES for more.
func TestMemoryIsBounded(t *testing.T) {
	testutil.Slow(t)
	names := 1_000_000
	_, _ = fmt.Sscan(os.Getenv("KVD_MOUNT_NAMES"), &names)
	origin := s3test.Start(map[string]s3test.Bucket{"b": s3test.Generated{Count: names, PerDir: 2500, Size: 10}})
	defer origin.Close()
	ns := ownCluster(t, 1, "--store="+origin.BucketURL("b")).namespace(t, admin.NamespaceSpec{Origin: "s3://b"})
	listing, err := ns.Listing(t.Context(), nil) // this can take longer than a mount is given to start
	require.NoError(t, err)
	m := ns.mount("--revision", listing.Revision(), "--max-inodes=100000")
	require.Equal(t, fmt.Sprintln(names), shell(t, m.dir, "find . -type f | wc -l"))

	var peakKiB int
	_, err = fmt.Sscan(shell(t, "/", fmt.Sprintf("awk '/VmHWM/ { print $2 }' /proc/%d/status", m.server())), &peakKiB)
	require.NoError(t, err)
	t.Logf("peak memory for %d names: %d MiB", names, peakKiB>>10)
	// The peak includes the pages of the index that the mount has read from the node's shared memory,
	// 35 bytes per name, and 50 MiB of the program itself. Keeping a name would take over 200 bytes.
	require.Less(t, peakKiB<<10, 200*mib+names*60)
}
