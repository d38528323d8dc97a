//go:build e2e

package mount

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// shortMaxAge is the --max-age of mounts whose tests wait for it to pass.
const shortMaxAge = 20 * time.Millisecond

// outlastMaxAge waits for shortMaxAge, which the kernel rounds up to ticks of at most 10 ms.
func outlastMaxAge() { time.Sleep(shortMaxAge + 20*time.Millisecond) }

// A bucket is an S3 bucket that tests can read and change behind the back of a mount.
type bucket struct {
	*s3test.Memory
	t      testing.TB
	server *s3test.Server
}

func newBucket(t testing.TB) *bucket {
	b := &bucket{Memory: &s3test.Memory{}, t: t}
	b.server = s3test.Start(map[string]s3test.Bucket{"bucket": b.Memory})
	t.Cleanup(b.server.Close)
	newHost(t)
	return b
}

// url returns the URL of a path that is empty or starts with a slash.
func (b *bucket) url(path string) string {
	return strings.Replace(b.server.BucketURL("bucket"), "?", path+"?", 1)
}

func (b *bucket) mount(path string, args ...string) *mounted {
	args = append([]string{"--max-age", shortMaxAge.String()}, args...)
	return start(b.t, tempDir(b.t), nil, b.url(path), args...)
}

// objects returns the contents by key, without kvd's own objects and directory markers.
func (b *bucket) objects() map[string]string {
	objects := map[string]string{}
	for o := range b.List("") {
		if !strings.Contains(o.Key, ".kvd-") && !strings.HasSuffix(o.Key, "/") {
			objects[o.Key] = string(o.Bytes())
		}
	}
	return objects
}

// kvctl runs a command for the URL of a mount that has no cluster, on the mount's host.
func (m *mounted) kvctl(args ...string) (output string, err error) {
	cmd := exec.Command(kvctlBin, append([]string{"-n", m.cmd.Args[2]}, args...)...)
	cmd.Env = m.cmd.Env
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestURLMountInsideANamespace(t *testing.T) {
	c := ownCluster(t, 1)
	t.Setenv("KVD_ENDPOINTS", c.Endpoints()[0])
	url := "file://" + c.origin + "/set"
	kvctl := func(args ...string) string {
		out, err := exec.Command(kvctlBin, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	writeFile(t, c.origin+"/set/train/0", "old")
	writeFile(t, c.origin+"/set/val/0", "old")
	kvctl("namespace", "create", url+"/train")
	kvctl("warm", url+"/train")
	writeFile(t, c.origin+"/set/train/0", "newer")
	kvctl("ls", url)
	require.Equal(t, "newer", readFile(t, start(t, tempDir(t), nil, url+"/train", "--snapshot").path("0")))
	require.Equal(t, "old", readFile(t, start(t, tempDir(t), nil, url+"/val").path("0")))

	for _, flag := range []string{"--snapshot=false", "--snapshot"} {
		out, err := exec.Command(kvdBin, "mount", url+"/typo", tempDir(t), flag).CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), url+"/typo has no objects")
	}
}

func TestURLMountUsesTheCluster(t *testing.T) {
	c := ownCluster(t, 1)
	t.Setenv("KVD_ENDPOINTS", c.Endpoints()[0])
	url := "file://" + c.origin + "/runs"
	writeFile(t, c.origin+"/runs/1/config", "old")
	all := start(t, tempDir(t), nil, url, "--writable")
	writeFile(t, all.path("1/model"), "weights")
	require.Equal(t, "config\nmodel\n", shell(t, start(t, tempDir(t), nil, url+"/1/").dir, "ls"))
	require.NotContains(t, all.log(), "local cache")
	out, err := exec.Command(kvctlBin, "flush", url+"/1").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Equal(t, "weights", readFile(t, c.origin+"/runs/1/model"))

	refused := func(url string) string {
		out, err := kvdCommand("mount", url, tempDir(t)).CombinedOutput()
		require.Error(t, err)
		return string(out)
	}
	around := start(t, tempDir(t), nil, "file://"+c.origin)
	require.FileExists(t, around.path("README"))
	require.DirExists(t, around.dir)
	require.Equal(t, "old", readFile(t, around.path("runs/1/config")))
	require.NoFileExists(t, around.path("runs/1/next"))
	writeFile(t, all.path("1/next"), "weights")
	require.Equal(t, "weights", readFile(t, around.path("runs/1/next")))
	require.Equal(t, "config\nmodel\nnext\n", shell(t, around.dir, "ls runs/1"))
	require.NoError(t, c.Kill())
	require.Contains(t, refused(url), "check the endpoints")
}

func TestBackgroundMountAnnouncesTheLocalCache(t *testing.T) {
	dir := tempDir(t)
	b := newBucket(t)
	out, err := kvdCommand("mount", b.url(""), dir, "--background").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH))
	require.Contains(t, string(out), "using the local cache")
}

func TestURLMountsTakeTurns(t *testing.T) {
	testutil.Slow(t)
	b := newBucket(t)
	first := b.mount("", "--writable")
	second := b.mount("", "--writable")
	b.server.SetFaults(s3test.Faults{Latency: 20 * time.Millisecond}) // a close that did not wait would show
	shell(t, first.dir, "mkdir step-1; echo 1 >step-1/model; echo 1 >tmp; mv tmp latest; echo 1 >>log")
	require.Equal(t, map[string]string{"step-1/model": "1\n", "latest": "1\n", "log": "1\n"}, b.objects())
	b.server.SetFaults(s3test.Faults{})

	shell(t, first.dir, "mkdir step-2")
	shell(t, second.dir, "echo 2 >step-2/model; echo 2 >latest; echo 2 >tmp; rm -r step-1; echo 2 >>log")
	shell(t, second.dir, "mkdir empty; ln -s step-2 link")
	outlastMaxAge()
	require.Equal(t, "2\n", shell(t, first.dir, "cat link/model; rm link; rmdir empty"))
	require.Equal(t, "latest log step-2 tmp\n2\n2\n1\n2\n", shell(t, first.dir, "echo *; cat latest tmp log"))

	shell(t, first.dir, "echo 3 >latest")
	require.Zero(t, first.stop(syscall.SIGTERM))
	outlastMaxAge()
	shell(t, second.dir, "echo 4 >latest")
	first = b.mount("", "--writable")
	require.Equal(t, "4\n", shell(t, first.dir, "cat latest; echo 5 >latest"))
	require.Equal(t, "5\n", b.objects()["latest"])
}

func TestURLMountReportsRefusals(t *testing.T) {
	b := newBucket(t)
	b.Put("dir/model", []byte("old"))
	m := b.mount("", "--writable")

	b.server.SetFaults(s3test.Faults{ReadOnly: true})
	require.ErrorIs(t, os.WriteFile(m.path("dir/model"), []byte("new"), 0o644), syscall.EACCES)
	require.ErrorIs(t, os.Remove(m.path("dir/model")), syscall.EACCES)
	b.server.SetFaults(s3test.Faults{Full: true}) // which would let the source of a rename be deleted
	require.ErrorIs(t, os.Rename(m.path("dir/model"), m.path("moved")), syscall.ENOSPC)
	b.server.SetFaults(s3test.Faults{})

	// Another host gets there while the file is open.
	for name, c := range map[string]struct {
		flags int
		want  error
	}{
		"lock": {flags: os.O_CREATE | os.O_EXCL, want: syscall.EEXIST},
		"log":  {flags: os.O_APPEND, want: syscall.ESTALE},
		"part": {flags: 0, want: syscall.ESTALE},
	} {
		if c.flags&os.O_CREATE == 0 {
			writeFile(t, m.path(name), "first")
		}
		f, err := os.OpenFile(m.path(name), os.O_WRONLY|c.flags, 0o644)
		require.NoError(t, err)
		_, err = f.WriteString("ours")
		require.NoError(t, err)
		b.Put(name, []byte("theirs"))
		require.ErrorIs(t, f.Close(), c.want, name)
	}

	// The failed calls have no effect, and block nothing.
	outlastMaxAge()
	require.Equal(t, "oldtheirstheirs", shell(t, m.dir, "cat dir/model lock log; test ! -e moved; echo 1 >next"))
	want := map[string]string{"dir/model": "old", "lock": "theirs", "log": "theirs", "part": "theirs", "next": "1\n"}
	require.Equal(t, want, b.objects())
	require.NotContains(t, m.log(), "kvctl", "a discarded change needs no remedy")
	require.NotContains(t, m.log(), "msg=audit")
}

// A change must not derive from a cached version that another host has replaced or removed.
func TestURLMountChangesTheCurrentVersion(t *testing.T) {
	b := newBucket(t)
	m := b.mount("", "--writable", "--max-age=1h")
	want := map[string]string{}
	// The mount knows a file either because it has written it, or because it has read it.
	for _, dir := range []string{"written", "read"} {
		key := func(name string) string { return dir + "/" + name }
		path := func(name string) string { return m.path(key(name)) }
		names := []string{"file", "removed", "dir/file", "gone/file", "link.rclonelink", "cut", "log"}
		if dir == "written" {
			shell(t, m.dir, "mkdir -p written/dir written/gone; cd written; ln -s old link; "+
				"for f in file removed dir/file gone/file cut log; do printf old >$f; done")
		} else {
			for _, name := range names {
				b.Put(key(name), []byte("old"))
			}
		}
		shell(t, path(""), "cat file removed dir/file gone/file cut log; readlink link")
		for _, name := range names {
			b.Put(key(name), []byte("newer"))
		}
		b.Put(key("log"), []byte("old,theirs"))
		b.Delete(key("removed"))
		b.Delete(key("gone/file"))
		b.Delete(key("gone/"))

		for _, name := range []string{"file", "dir", "link"} {
			require.NoError(t, syscall.Rename(path(name), path(name+"2")), key(name))
		}
		for _, name := range []string{"removed", "gone"} {
			require.ErrorIs(t, syscall.Rename(path(name), path(name+"2")), syscall.ENOENT, key(name))
		}
		require.NoError(t, os.Truncate(path("cut"), 2), key("cut"))
		shell(t, path(""), "printf ,ours >>log")
		want[key("file2")] = "newer"
		want[key("dir2/file")] = "newer"
		want[key("link2.rclonelink")] = "newer"
		want[key("cut")] = "ne"
		want[key("log")] = "old,theirs,ours"
		require.Equal(t, want, b.objects())
	}
}

func TestRenameKeepsAConcurrentWrite(t *testing.T) {
	b := newBucket(t)
	m := b.mount("", "--writable", "--max-age=1h")
	shell(t, m.dir, "mkdir dir; printf old >dir/file; printf old >file")
	b.server.SetFaults(s3test.Faults{Latency: 50 * time.Millisecond}) // separates the copy from the delete
	renameAndRewrite := func(name, rest string) error {
		renamed := make(chan error, 1)
		go func() { renamed <- syscall.Rename(m.path(name), m.path(name+"2")) }()
		require.Eventually(t, func() bool { return b.objects()[name+"2"+rest] != "" }, time.Minute, time.Millisecond)
		b.Put(name+rest, []byte("newer"))
		return <-renamed
	}
	require.NoError(t, renameAndRewrite("file", ""))
	require.NotContains(t, m.log(), "WARN")
	// A rewritten file may be a completion marker, so it stops the rename of its directory.
	require.ErrorIs(t, renameAndRewrite("dir", "/file"), syscall.EIO)
	require.Contains(t, m.log(), "stop its writer, and try again")
	want := map[string]string{"file": "newer", "file2": "old", "dir/file": "newer", "dir2/file": "old"}
	require.Equal(t, want, b.objects())
}

func TestURLMountsAreConsistentFromCloseToOpen(t *testing.T) {
	b := newBucket(t)
	var hosts [2]*mounted
	for i := range hosts {
		hosts[i] = b.mount("", "--writable", "--max-age=1h")
	}
	var log string
	for step := range 4 {
		saver := hosts[step%2]
		loader := hosts[(step+1)%2]
		name := fmt.Sprint("step-", step)
		require.NoFileExists(t, loader.path(name))
		shell(t, saver.dir, "s="+name+"; printf $s >$s; printf $s >latest; ln -sfn $s link; printf $s >>log")
		log += name
		require.Equal(t, name+name+name+log, shell(t, loader.dir, "cat "+name+" latest link log"))

		shell(t, saver.dir, "set -C; : >lock")
		require.FileExists(t, loader.path("lock"))
		require.NoError(t, os.Remove(saver.path("lock")))
		_, err := os.ReadFile(loader.path("lock"))
		require.ErrorIs(t, err, syscall.ENOENT)
	}

	// Appends that collide are repeated, which is no cause for alarm.
	var appends errgroup.Group
	for _, m := range hosts {
		appends.Go(func() error {
			return exec.Command("sh", "-ec", "for i in 1 2 3; do printf x >>"+m.path("log")+"; done").Run()
		})
	}
	require.NoError(t, appends.Wait())
	require.Equal(t, log+"xxxxxx", b.objects()["log"])
	require.NotContains(t, hosts[0].log()+hosts[1].log(), "WARN")
}

func TestLocalLocksCoverNamesAndNeedNoRequests(t *testing.T) {
	b := newBucket(t)
	b.Put("lock", []byte("old"))
	m := b.mount("", "--writable", "--local-locks")
	holder := m.locked("lock")
	b.Put("lock", []byte("replaced"))
	outlastMaxAge()
	rival := m.open("lock", os.O_RDWR)
	require.Equal(t, "replaced", readRest(t, rival))
	_, err := holder.WriteString("unfinished")
	require.NoError(t, err)

	b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	defer b.server.SetFaults(s3test.Faults{})
	outlastMaxAge()
	require.ErrorIs(t, flock(rival, syscall.LOCK_EX|syscall.LOCK_NB), syscall.EAGAIN)
	require.NoError(t, flock(holder, syscall.LOCK_UN))
	require.NoError(t, flock(rival, syscall.LOCK_EX|syscall.LOCK_NB))
}

func TestFailedWriteNeverReplacesANewerObject(t *testing.T) {
	b := newBucket(t)
	m := b.mount("", "--writable", "--timeout=2s")
	// fail opens a file, and returns a channel for the result of closing it during an outage.
	fail := func(name string) <-chan error {
		writeFile(t, m.path(name), "old")
		f := m.create(name, "failed")
		b.server.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
		closed := make(chan error, 1)
		go func() { closed <- f.Close() }()
		return closed
	}
	requireKept := func(name string) {
		b.Put(name, []byte("newer"))
		b.server.SetFaults(s3test.Faults{})
		testutil.Eventually(t, "a later write", func() bool { return os.WriteFile(m.path("later"), nil, 0o644) == nil })
		require.Equal(t, "newer", b.objects()[name])
		require.Equal(t, "newer", readFile(t, m.path(name)))
	}

	require.ErrorIs(t, <-fail("timed-out"), syscall.EIO)
	requireKept("timed-out")

	closed := fail("crashed")
	failed := b.server.Counts().Failed
	testutil.Eventually(t, "the write is being retried", func() bool { return b.server.Counts().Failed > failed })
	m.crash()
	require.Error(t, <-closed)
	requireKept("crashed")
}

func TestURLOfDemandingBucket(t *testing.T) {
	b := newBucket(t)
	b.Put("old", []byte("old"))
	b.server.SetFaults(s3test.Faults{RequesterPays: true, Encryption: "aws:kms", RejectConditions: true})
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	url := "s3://bucket?endpoint=" + b.server.URL
	for _, missing := range []string{"requester_pays=true", "sse=aws:kms"} {
		out, err := kvdCommand("mount", url, tempDir(t), "--writable").CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), missing)
		url += "&" + missing
	}
	m := start(t, tempDir(t), nil, url, "--writable")
	shell(t, m.dir, "mv old renamed; echo -n 1 > new; echo -n 2 >> new")
	require.Equal(t, map[string]string{"renamed": "old", "new": "12"}, b.objects())
	m.awaitLog("rejects conditional writes")
}
