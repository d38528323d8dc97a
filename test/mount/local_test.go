//go:build e2e

package mount

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testenv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// tryLocal runs kvd or kvctl without a cluster, and returns all of its output.
func tryLocal(program string, args ...string) (string, error) {
	cmd := exec.Command(program, args...)
	cmd.Env = kvdCommand().Env
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func runLocal(t *testing.T, program string, args ...string) string {
	t.Helper()
	out, err := tryLocal(program, args...)
	require.NoError(t, err, out)
	return out
}

func refusedLocal(t *testing.T, program string, args ...string) string {
	t.Helper()
	out, err := tryLocal(program, args...)
	require.Error(t, err, out)
	return out
}

func localRoot(t testing.TB) string {
	root, err := localcache.Root()
	require.NoError(t, err)
	return root
}

var cacheProcess = regexp.MustCompile(`process (\d+), limited`)

// cachePIDs returns the processes of the caches that are running.
func cachePIDs(t *testing.T) (pids []int) {
	for _, match := range cacheProcess.FindAllStringSubmatch(runLocal(t, kvdBin, "status"), -1) {
		pid, err := strconv.Atoi(match[1])
		require.NoError(t, err)
		pids = append(pids, pid)
	}
	return pids
}

// stopCaches signals the caches that are running, and waits until they have ended.
func stopCaches(t *testing.T, signal syscall.Signal) {
	for _, pid := range cachePIDs(t) {
		require.NoError(t, syscall.Kill(pid, signal))
		awaitExit(t, pid)
	}
}

func awaitExit(t *testing.T, pid int) {
	testutil.Eventually(t, "the process has ended", func() bool {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		return err != nil || regexp.MustCompile(`(?s)State:\tZ.*Threads:\t1\n`).Match(status)
	})
}

// smallVolume returns a directory that any user can write up to size bytes to.
func smallVolume(t *testing.T, size int) string {
	dir := tempDir(t)
	require.NoError(t, syscall.Mount("none", dir, "tmpfs", 0, fmt.Sprint("size=", size)))
	t.Cleanup(func() {
		_ = os.RemoveAll(dir) // which ends a cache's process
		_ = syscall.Unmount(dir, syscall.MNT_DETACH)
	})
	return dir
}

func fill(t *testing.T, dir string) {
	shell(t, dir, "! cat /dev/zero >>filler")
}

func TestFrontEndsShareTheLocalCache(t *testing.T) {
	b := newBucket(t)
	b.Put("set/a", []byte(random(3*mib)))
	b.Put("set/b", []byte("b"))
	url := b.url("/set")
	runLocal(t, kvctlBin, "warm", url)
	runLocal(t, kvctlBin, "-n", url, "tag", "v1")
	gets := b.server.Counts().Gets
	b.Put("set/added", nil)

	tagged := b.mount("/set", "--revision=v1")
	current := b.mount("/set")
	require.Equal(t, "a\nb\n", shell(t, tagged.dir, "ls"))
	requireSame(t, random(3*mib), readFile(t, tagged.path("a")))
	requireSame(t, random(3*mib), readFile(t, current.path("a")))
	require.Equal(t, gets, b.server.Counts().Gets)

	// Other credentials need no second process.
	t.Setenv("AWS_ACCESS_KEY_ID", "other")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "other")
	require.Equal(t, "b", runLocal(t, kvctlBin, "get", "s3://bucket/set/b?endpoint="+b.server.URL))
	require.Len(t, cachePIDs(t), 1)

	status := runLocal(t, kvdBin, "status")
	require.Regexp(t, tagged.dir+` +s3://bucket/set\n`, status)
	require.Regexp(t, `s3://bucket/ +3.0 MiB`, status)
	require.Regexp(t, `used by mount \S+:`+current.dir, status)
	runLocal(t, kvdBin, "unmount", tagged.dir)
	if !testing.Short() {
		require.Contains(t, refusedLocal(t, kvdBin, "clean"), current.dir)
	}
	runLocal(t, kvdBin, "unmount", current.dir+"/")
	runLocal(t, kvdBin, "clean")
	require.Empty(t, localcache.Entries(localRoot(t), ""))
}

func TestRevisionFileOutlivesTheCache(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("set/train/a", []byte("a"))
	files := []string{filepath.Join(t.TempDir(), "data.rev"), b.url("/runs/data.rev")}
	for _, file := range files {
		runLocal(t, kvctlBin, "revisions", b.url("/set"), "--save", file)
	}
	runLocal(t, kvdBin, "clean")
	b.Put("set/train/added", nil)

	for _, file := range files {
		require.Equal(t, "a\n", shell(t, b.mount("/set/train", "--revision", file).dir, "ls"))
		require.Equal(t, "a", runLocal(t, kvctlBin, "get", b.url("/set/train/a"), "--revision", file))
		require.Equal(t, "added    train/added\n", runLocal(t, kvctlBin, "diff", b.url("/set"), file))
		require.Contains(t, refusedLocal(t, kvctlBin, "ls", b.url("/runs"), "--revision", file), "outside")
	}
}

func TestRemediesOfTagWork(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("set/a", []byte("a"))
	b.Put("set/sub/b", []byte("b"))
	url := b.url("/set")
	command := regexp.MustCompile(`run kvctl -n '(\S+)' (tag --delete \w+)`)
	followRemedy := func() {
		out := refusedLocal(t, kvctlBin, "tag", url, "v1")
		remedy := command.FindStringSubmatch(out)
		require.NotNil(t, remedy, out)
		runLocal(t, kvctlBin, append([]string{"-n", remedy[1]}, strings.Fields(remedy[2])...)...)
		runLocal(t, kvctlBin, "tag", url, "v1")
	}

	runLocal(t, kvctlBin, "warm", b.url("/set/sub"))
	runLocal(t, kvctlBin, "tag", b.url("/set/sub"), "part")
	runLocal(t, kvctlBin, "tag", url, "v1") // although only a part is listed
	require.Equal(t, "a", runLocal(t, kvctlBin, "get", b.url("/set/a"), "--revision=v1"))

	b.Put("set/added", nil)
	followRemedy() // the tag exists
}

func TestStalledBucketSuggestsARevision(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("set/a", []byte("text"))
	url := b.url("/set")
	runLocal(t, kvctlBin, "warm", url)
	b.server.SetFaults(s3test.Faults{Failure: s3test.Stall})
	defer b.server.SetFaults(s3test.Faults{})
	remedy := "kvctl revisions '" + url
	require.Contains(t, refusedLocal(t, kvctlBin, "-n", url, "get", "a", "--timeout=3s"), remedy)
	require.Contains(t, refusedLocal(t, kvdBin, "mount", url, tempDir(t), "--timeout=2s"), remedy)

	waiting := kvdCommand("mount", url, tempDir(t), "--background")
	stderr, err := waiting.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, waiting.Start())
	lines := bufio.NewScanner(stderr)
	require.True(t, lines.Scan())
	require.Contains(t, lines.Text(), "waiting for a listing of s3://bucket/set; ")
	require.Contains(t, lines.Text(), remedy)
	require.NoError(t, waiting.Process.Signal(syscall.SIGTERM))
	signaled := time.Now()
	require.True(t, lines.Scan())
	require.Contains(t, lines.Text(), "interrupted")
	require.Error(t, waiting.Wait())
	require.Less(t, time.Since(signaled), 30*time.Second, "the mount has waited for its timeout")

	revision := regexp.MustCompile(`[0-9a-f]{16}`).FindString(runLocal(t, kvctlBin, "revisions", url))
	require.Equal(t, "text", runLocal(t, kvctlBin, "get", b.url("/set/a"), "--revision", revision))
	require.Equal(t, "text", readFile(t, b.mount("/set", "--revision", revision).path("a")))
}

func TestReadsContinueIfTheLocalCacheIsLost(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	for _, key := range []string{"warm", "cold", "later"} {
		b.Put(key, []byte(key))
	}
	m := b.mount("", "--snapshot")
	require.Equal(t, "warm", readFile(t, m.path("warm")))
	stopCaches(t, syscall.SIGKILL)
	require.Equal(t, "cold", readFile(t, m.path("cold")))

	writable := b.mount("/runs", "--writable")
	pid := cachePIDs(t)[0]
	require.NoError(t, os.RemoveAll(os.Getenv("KVD_CACHE_DIR")))
	awaitExit(t, pid)
	require.Equal(t, "later", readFile(t, m.path("later")))
	writeFile(t, writable.path("model"), "weights")
	require.Equal(t, "weights", b.objects()["runs/model"])
}

func TestIdleLocalCacheStops(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("file", []byte("text"))
	runLocal(t, kvctlBin, "warm", b.url(""))
	require.Eventually(t, func() bool { return len(cachePIDs(t)) == 0 }, 3*time.Minute, time.Second)
	require.Regexp(t, `not running\s+s3://bucket/ `, runLocal(t, kvdBin, "status"))
}

func TestDamagedLocalCacheStartsAfresh(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("file", []byte("text"))
	for _, damage := range []string{"-name '*.log' -delete", "-name 'MANIFEST*' -delete", "-name '*.json' -delete",
		"-type f -exec truncate -s 7 {} +"} {
		require.Contains(t, runLocal(t, kvctlBin, "-n", b.url(""), "get", "file"), "text")
		stopCaches(t, syscall.SIGTERM)
		shell(t, localRoot(t), "find cache-*/data "+damage)
	}
	require.Contains(t, runLocal(t, kvctlBin, "-n", b.url(""), "get", "file"), "text")
}

// limitMemory makes the programs that the test starts believe that their cgroup has a limit, in either version.
func limitMemory(t *testing.T, bytes int) {
	const root = "/sys/fs/cgroup"
	require.NoError(t, syscall.Mount("none", root, "tmpfs", 0, ""))
	t.Cleanup(func() { _ = syscall.Unmount(root, syscall.MNT_DETACH) })
	for line := range strings.Lines(readFile(t, "/proc/self/cgroup")) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		for _, path := range []string{"", fields[2]} { // a container has only its own cgroup mounted
			for _, name := range []string{"memory.max", "memory.limit_in_bytes"} {
				writeFile(t, filepath.Join(root, fields[1], path, name), fmt.Sprint(bytes))
			}
		}
	}
}

// residentBytes returns the memory of processes, without the pages of files.
func residentBytes(t *testing.T, pids []int) (total int) {
	resident := regexp.MustCompile(`Rss(?:Anon|Shmem):\s+(\d+) kB`)
	for _, pid := range pids {
		for _, match := range resident.FindAllStringSubmatch(readFile(t, fmt.Sprintf("/proc/%d/status", pid)), -1) {
			kib, err := strconv.Atoi(match[1])
			require.NoError(t, err)
			total += kib << 10
		}
	}
	return total
}

// atAnotherEndpoint returns the same objects behind a new server.
func (b *bucket) atAnotherEndpoint() *bucket {
	other := *b
	other.server = s3test.Start(map[string]s3test.Bucket{"bucket": b.Memory})
	b.t.Cleanup(other.server.Close)
	return &other
}

func TestNodesShareTheMemoryBudget(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("set/large", []byte(random(200*mib)))
	limitMemory(t, 1024*mib)
	limits := func() (found []string) {
		pattern := regexp.MustCompile(`limited to (\d+) MiB of memory`)
		for _, match := range pattern.FindAllStringSubmatch(runLocal(t, kvdBin, "status"), -1) {
			found = append(found, match[1])
		}
		return found
	}
	read := func() { shell(t, b.atAnotherEndpoint().mount("/set").dir, "cat large >/dev/null") }
	read()
	require.Equal(t, []string{"512"}, limits())
	read()
	read()
	writer := b.mount("/out", "--writable")
	require.Equal(t, []string{"171", "171", "171"}, limits())
	shell(t, writer.dir, "head -c 200M /dev/zero >large")

	pids := append(cachePIDs(t), writer.server())
	require.Eventually(t, func() bool { return residentBytes(t, pids) <= 512*mib }, 3*time.Minute, time.Second)
}

func TestMisspelledURLsLeaveNothing(t *testing.T) {
	b := newBucket(t)
	b.Put("set/a", nil)
	for _, url := range []string{b.url("/typo"), "file:///no/such/directory", b.url("/set") + "&regoin=x", "s4://bucket"} {
		refusedLocal(t, kvdBin, "mount", url, tempDir(t), "--background")
	}
	refusedLocal(t, kvdBin, "mount", b.server.BucketURL("typo"), tempDir(t), "--background", "--writable")
	testutil.Eventually(t, "no file is left", func() bool {
		files, err := exec.Command("find", filepath.Dir(os.Getenv("KVD_CACHE_DIR")), "!", "-type", "d").Output()
		return err == nil && len(files) == 0
	})
}

func TestNewCacheKeepsATagOfAnID(t *testing.T) {
	b := newBucket(t)
	b.Put("set/a", []byte("sample"))
	tagged := runLocal(t, kvctlBin, "tag", b.url("/set"), "v1")
	id := regexp.MustCompile(`[0-9a-f]{16}`).FindString(tagged)
	stopCaches(t, syscall.SIGTERM)
	runLocal(t, kvdBin, "clean")

	// This reads no object.
	runLocal(t, kvctlBin, "tag", b.url("/set"), "v1", id)
	stopCaches(t, syscall.SIGTERM)
	require.Contains(t, runLocal(t, kvctlBin, "-n", b.url("/set"), "get", "a", "--revision=v1"), "sample")
}

func TestLocalCacheOnAFullVolume(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("large", []byte(random(100*mib)))
	volume := smallVolume(t, 400*mib)
	t.Setenv("KVD_CACHE_DIR", volume)
	t.Setenv("KVD_CACHE_SIZE", "200MiB")
	runLocal(t, kvctlBin, "warm", b.url(""))
	runLocal(t, kvctlBin, "-n", b.url(""), "tag", "v1")
	stopCaches(t, syscall.SIGTERM)

	// The cache gives up its bytes to start, and keeps its tags.
	fill(t, volume)
	m := b.mount("", "--revision=v1")
	fill(t, volume)
	requireSame(t, random(100*mib), readFile(t, m.path("large")))
	runLocal(t, kvdBin, "unmount", m.dir)
	stopCaches(t, syscall.SIGKILL)

	fill(t, volume)
	require.Contains(t, refusedLocal(t, kvdBin, "mount", b.url(""), m.dir), "set KVD_CACHE_DIR")
	require.Contains(t, refusedLocal(t, kvdBin, "mount", b.url(""), m.dir, "--background"), "set KVD_CACHE_DIR")
	runLocal(t, kvdBin, "clean")
}

func TestCachesShareTheDiskBudget(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	for i := range 12 {
		b.Put(fmt.Sprint(i), []byte(random(4*mib+i)))
	}
	t.Setenv("KVD_CACHE_SIZE", "80MiB")
	for range 2 {
		stopCaches(t, syscall.SIGTERM)
		runLocal(t, kvctlBin, "warm", b.atAnotherEndpoint().url(""))
	}
	testutil.Eventually(t, "the stopped cache is evicted", func() bool {
		var total int
		out, err := exec.Command("du", "-sB1", localRoot(t)).Output()
		if err != nil {
			return false // du fails if a file is evicted while it counts.
		}
		_, err = fmt.Sscan(string(out), &total)
		return err == nil && total > 40*mib && total <= 80*mib
	})
}

// inContainer runs a script as an unprivileged user, with its own host name, mounts and processes. All of those are
// killed when it ends. It sees volume at a path of its own, and has its local cache there.
func inContainer(t *testing.T, volume, script string) string {
	t.Helper()
	dir := tempDir(t)
	const setup = `hostname "c${KVD_CACHE_DIR##*/}"; mount --bind "$0" "$KVD_CACHE_DIR"; exec "$@"`
	cmd := exec.Command("unshare", "--uts", "--pid", "--fork", "--mount-proc", "sh", "-ec", setup, volume,
		"setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "sh", "-ec", script)
	cmd.Env = testenv.Minimal("PATH="+workDir+":"+os.Getenv("PATH"),
		"KVD_CACHE_DIR="+dir, "KVD_CACHE_SIZE=128MiB")
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

func TestSuccessiveContainersShareOneCache(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("large", []byte(random(100*mib)))
	volume := smallVolume(t, 1024*mib)
	used := func() (bytes int) {
		_, err := fmt.Sscan(shell(t, volume, "du -sB1"), &bytes)
		require.NoError(t, err)
		return bytes
	}
	warm := fmt.Sprintf("kvctl warm '%s'", b.url(""))
	inContainer(t, volume, warm)
	gets := b.server.Counts().Gets
	for range 3 {
		inContainer(t, volume, warm)
		require.LessOrEqual(t, used(), 128*mib)
	}
	require.Less(t, b.server.Counts().Gets, gets+gets/2, "a cache that is killed loses only its last chunks")
	inContainer(t, volume, "kvd clean")
	require.Zero(t, used())
}

func TestContainerJoinsARunningCache(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("key", []byte("object"))
	dir := tempDir(t)
	writeFile(t, dir+"/key", "file")
	m := newSharedMachine(t)
	for url, want := range map[string]string{b.url(""): "object", "file://" + dir: "file"} {
		kvctl := fmt.Sprintf("kvctl -n '%s' ", url)
		m.run("a", kvctl+"warm; "+kvctl+"tag v1")
		require.Equal(t, want, inContainer(t, m.scratch["a"], kvctl+"get key --revision=v1 2>/dev/null"))
	}

	// A process with other mounts cannot read a directory for the container.
	m.run("a", "kvd mount file://"+dir+" 1 --background")
	status := inContainer(t, m.scratch["a"], "kvctl get file://"+dir+"/key; kvd status")
	require.Equal(t, 2, strings.Count(status, "for file://, process"), status)
}

func TestKvctlWritesWithoutACluster(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	runLocal(t, kvctlBin, "-n", b.url("/runs"), "put", "a", "1")
	require.Equal(t, map[string]string{"runs/a": "1"}, b.objects())
	b.server.SetFaults(s3test.Faults{ReadOnly: true})
	refusedLocal(t, kvctlBin, "-n", b.url("/runs"), "put", "a", "refused")
	b.server.SetFaults(s3test.Faults{})
	runLocal(t, kvctlBin, "-n", b.url("/runs"), "mv", "a", "b")
	require.Equal(t, map[string]string{"runs/b": "1"}, b.objects())
	require.NotRegexp(t, `(?m)^\d+$`, runLocal(t, kvctlBin, "-n", b.url("/runs"), "del", "b"))

	// A directory may be deleted and created again.
	dir := tempDir(t)
	for range 2 {
		shell(t, "/", "rm -r "+dir+"; mkdir "+dir)
		runLocal(t, kvctlBin, "put", "file://"+dir+"/a", "1")
		refusedLocal(t, kvctlBin, "del", "file://"+dir+"/typo/a")
		require.NoDirExists(t, dir+"/typo")
		require.Equal(t, "1", readFile(t, dir+"/a"))
	}
}

// A sharedMachine runs scripts as an unprivileged user, on hosts that differ in their names and scratch space.
type sharedMachine struct {
	t       *testing.T
	home    string
	scratch map[string]string // by host
}

func newSharedMachine(t *testing.T) *sharedMachine {
	if _, err := exec.LookPath("fusermount3"); err != nil {
		t.Skip("needs fuse3")
	}
	device := filepath.Join(smallVolume(t, mib), "fuse")
	shell(t, "/", fmt.Sprintf("mknod -m 666 %s c 10 229; mount --bind %[1]s /dev/fuse", device))
	t.Cleanup(func() { _ = syscall.Unmount("/dev/fuse", syscall.MNT_DETACH) })
	m := &sharedMachine{t: t, home: smallVolume(t, 256*mib), scratch: map[string]string{}}
	for _, host := range []string{"a", "b"} {
		m.scratch[host] = smallVolume(t, 1024*mib)
	}
	return m
}

// try runs a script in a new directory, which has the mount points 1 and 2.
func (m *sharedMachine) try(host, script string) (string, error) {
	const nobody = "65534"
	dir := tempDir(m.t)
	shell(m.t, dir, "mkdir 1 2; chown -R "+nobody+" .")
	cmd := exec.Command("unshare", "--uts", "sh", "-ec", `hostname "$0"; exec "$@"`, host,
		"setpriv", "--reuid", nobody, "--regid", nobody, "--clear-groups", "bash", "-ec", script)
	cmd.Dir = dir
	cmd.Env = testenv.Minimal("PATH="+workDir+":"+os.Getenv("PATH"),
		"HOME="+m.home, "KVD_CACHE_DIR="+m.scratch[host])
	m.t.Cleanup(func() { _ = exec.Command("umount", "-l", dir+"/1", dir+"/2").Run() })
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (m *sharedMachine) run(host, script string) string {
	m.t.Helper()
	out, err := m.try(host, script)
	require.NoError(m.t, err, out)
	return out
}

func TestUnprivilegedUserWithASharedHome(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("set/a", []byte("sample"))
	m := newSharedMachine(t)
	mounts := func(mode string) string {
		return fmt.Sprintf("kvd mount '%s' 1 --background; kvd mount '%s' 2 --background %s; cp 1/a 2/$(hostname)$RANDOM; ",
			b.url("/set"), b.url("/runs"), mode)
	}
	const unmount = "kvd unmount 1; kvd unmount 2"

	m.run("a", mounts("--writable"))
	m.run("a", mounts("--writable")+unmount)
	m.run("b", mounts("--writable")+unmount)
	require.Len(t, b.objects(), 4)

	fill(t, m.home)
	m.run("b", mounts("--writable")+unmount)

	require.NoError(t, syscall.Mount("", m.home, "", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
	m.run("b", mounts("--writable")+unmount)
	m.home = "/no/such/home"
	m.run("b", mounts("--writable")+unmount)
	require.Len(t, b.objects(), 7)
}

func TestOtherUsersCannotTakeOverTheLocalCache(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	b.Put("a", nil)
	m := newSharedMachine(t)
	list := fmt.Sprintf("kvctl ls '%s'", b.url(""))
	shell(t, m.scratch["a"], "mkdir -m 777 kvd-cache-65534")
	shell(t, m.scratch["b"], "mkdir -m 700 own; chown 65534 own; ln -s own kvd-cache-65534")
	for _, host := range []string{"a", "b"} {
		out, err := m.try(host, list)
		require.Error(t, err)
		require.Contains(t, out, "set KVD_CACHE_DIR")
	}

	// Nor can they reach a cache that is running.
	t.Setenv("KVD_CACHE_DIR", m.scratch["a"])
	runLocal(t, kvctlBin, "ls", b.url(""))
	m.run("a", "! test -e "+localcache.Entries(localRoot(t), localcache.CachePrefix)[0]+"/"+localcache.NodeSocket)
}
