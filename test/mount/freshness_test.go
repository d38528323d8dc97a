//go:build e2e

package mount

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A bucketSite is where a job uses a bucket: in a cluster, or on a host without one. Its methods take a path
// in the bucket that is empty or starts with a slash.
type bucketSite struct {
	*bucket
	cluster *cluster // nil if there is none
}

func (b *bucket) inCluster() bucketSite {
	return bucketSite{b, ownCluster(b.t, 1, "--store="+b.url(""))}
}

func (b *bucket) withoutCluster() bucketSite { return bucketSite{bucket: b} }

// forEachSite runs test on a new bucket, with and without a cluster.
func forEachSite(t *testing.T, test func(t *testing.T, s bucketSite)) {
	t.Run("cluster", func(t *testing.T) { test(t, newBucket(t).inCluster()) })
	t.Run("local cache", func(t *testing.T) { test(t, newBucket(t).withoutCluster()) })
}

// source returns the URL of a path, followed by the flags that select the bucketSite.
func (s bucketSite) source(path string) []string {
	if s.cluster == nil {
		return []string{s.url(path)}
	}
	return []string{"s3://bucket" + path, "--endpoints=" + s.cluster.Endpoints()[0]}
}

func (s bucketSite) mount(path string, args ...string) *mounted {
	source := s.source(path)
	return start(s.t, tempDir(s.t), nil, source[0], append(source[1:], args...)...)
}

func (s bucketSite) kvctl(command, path string) {
	args := append([]string{command}, s.source(path)...)
	cmd := exec.Command(kvctlBin, args...)
	cmd.Env = kvdCommand(args...).Env
	out, err := cmd.CombinedOutput()
	require.NoError(s.t, err, "%s", out)
}

// flush waits until the bucket has what was written.
func (s bucketSite) flush(path string) {
	if s.cluster != nil {
		s.kvctl("flush", path)
	}
}

// putFiles stores the objects set/0, set/1 and so on.
func (b *bucket) putFiles(count int, contents string) {
	for i := range count {
		b.Put(fmt.Sprint("set/", i), []byte(contents))
	}
}

func TestJobMovesIntoAndOutOfACluster(t *testing.T) {
	b := newBucket(t)
	b.Put("proj/README", nil)
	inside := b.inCluster()
	outside := b.withoutCluster()
	inside.kvctl("ls", "/proj/")

	const dir = "/proj/runs/a"
	var want string
	for step, s := range []bucketSite{outside, inside, outside, inside} {
		m := s.mount(dir, "--writable", "--max-age=1h")
		require.Equal(t, want, shell(t, m.dir, "ls | xargs -r grep -H ."), "step %d", step)
		shell(t, m.dir, fmt.Sprintf("rm -f state-*; for f in model state-%d latest; do echo %[1]d >$f; done", step))
		s.flush(dir)
		require.NoError(t, syscall.Unmount(m.dir, syscall.MNT_DETACH))
		want = fmt.Sprintf("latest:%d\nmodel:%[1]d\nstate-%[1]d:%[1]d\n", step)
	}
}

func TestNewMountSeesTheBucket(t *testing.T) {
	forEachSite(t, func(t *testing.T, s bucketSite) {
		for _, flag := range []string{"--read-only", "--snapshot", "--writable"} {
			s.putFiles(20, "old")
			shell(t, s.mount("/set", flag, "--max-age=1h").dir, "cat {0..9}")
			s.putFiles(20, flag)
			require.Equal(t, strings.Repeat(flag, 20), shell(t, s.mount("/set", flag, "--max-age=1h").dir, "cat {0..19}"))
		}
	})
}

func TestMountFollowsTheBucket(t *testing.T) {
	forEachSite(t, func(t *testing.T, s bucketSite) {
		for _, key := range []string{"same", "changed", "removed", "dir/removed"} {
			s.Put(key, []byte("old"))
		}
		m := s.mount("", "--max-age", shortMaxAge.String())
		require.Equal(t, "oldoldoldold", shell(t, m.dir, "cat same changed removed dir/removed; test ! -e added"))
		s.kvctl("warm", "") // its listing must not freeze the mount

		s.Put("changed", []byte("new"))
		s.Put("added", []byte("new"))
		s.Delete("removed")
		s.Delete("dir/removed")
		outlastMaxAge()
		require.Equal(t, "newnew", shell(t, m.dir, "cat changed added; test ! -e removed; test ! -e dir"))
		require.Equal(t, "added\nchanged\nsame\n", shell(t, m.dir, "ls"))
		require.Zero(t, m.stop(syscall.SIGTERM))

		s.Put("changed", []byte("newer"))
		m = s.mount("/", "--max-age=1h")
		require.Equal(t, "newer", readFile(t, m.path("changed")))
		gets := s.server.Counts().Gets
		require.Equal(t, "old", readFile(t, m.path("same")))
		require.Equal(t, gets, s.server.Counts().Gets, "an unchanged object stays cached")

		// A listing overrides what the mount may still believe.
		s.Put("changed", []byte("newest"))
		time.Sleep(time.Second) // for which a read-only mount reuses a listing
		require.Equal(t, "newest", shell(t, m.dir, "ls -l >/dev/null; cat changed"))
	})
}

func TestWritableMountConfirmsEachOpen(t *testing.T) {
	forEachSite(t, func(t *testing.T, s bucketSite) {
		s.Put("run/read", []byte("old"))
		m := s.mount("/run", "--writable", "--max-age=1h")
		shell(t, m.dir, "printf old | tee written removed")
		s.flush("/run")
		require.Equal(t, "oldoldold", shell(t, m.dir, "cat *"))

		s.Put("run/read", []byte("new"))
		s.Put("run/written", []byte("new"))
		s.Delete("run/removed")
		require.Equal(t, "newnew", shell(t, m.dir, "cat read written; ! cat removed 2>/dev/null"))
	})
}

// The kernel must not keep a version for the whole maximum age if the client has had it for most of that.
func TestKernelAndClientShareTheMaxAge(t *testing.T) {
	testutil.Slow(t)
	forEachSite(t, func(t *testing.T, s bucketSite) {
		const maxAge = 4 * time.Second
		s.Put("file", []byte("old"))
		m := s.mount("", "--max-age", maxAge.String()) // lists the file, without telling the kernel
		s.Put("file", []byte("longer"))
		time.Sleep(maxAge / 2)
		require.FileExists(t, m.path("file"))
		time.Sleep(maxAge / 2)
		require.Equal(t, "6\n", shell(t, m.dir, "stat -c %s file"))
	})
}

func TestReadingListedFilesCostsOnlyTheListing(t *testing.T) {
	forEachSite(t, func(t *testing.T, s bucketSite) {
		const files = 1100 // more than a page
		s.putFiles(files, "x")
		s.kvctl("warm", "/set")
		m := s.mount("/set", "--max-age=1h")
		before := s.server.Counts()
		names := shell(t, m.dir, "echo *")
		listed := s.server.Counts()
		require.Equal(t, before.Gets+before.Heads, listed.Gets+listed.Heads)
		require.Equal(t, strings.Repeat("x", files), shell(t, m.dir, "cat "+names))
		require.Equal(t, listed.Requests(), s.server.Counts().Requests())
	})
}

// failFor makes the bucket misbehave for some time from now.
func (b *bucket) failFor(d time.Duration, faults s3test.Faults) {
	b.server.SetFaults(faults)
	time.AfterFunc(d, func() { b.server.SetFaults(s3test.Faults{}) })
}

func TestReaderWaitsThroughAnOutage(t *testing.T) {
	testutil.Slow(t)
	forEachSite(t, func(t *testing.T, s bucketSite) {
		s.Put("latest", []byte("1"))
		m := s.mount("", "--max-age", shortMaxAge.String())
		require.Equal(t, "1", shell(t, m.dir, "cat latest"))
		s.Put("latest", []byte("2"))
		s.failFor(6*time.Second, s3test.Faults{Failure: s3test.Unavailable})
		outlastMaxAge()
		require.Equal(t, "2", readFile(t, m.path("latest")))
	})
}

func TestResumeFindsTheNewestCheckpoint(t *testing.T) {
	testutil.Slow(t)
	for name, faults := range map[string]s3test.Faults{
		"slow": {Latency: 1500 * time.Millisecond},
		"down": {Failure: s3test.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			s := newBucket(t).inCluster()
			m := s.mount("/run", "--writable")
			shell(t, m.dir, "echo 100 | tee checkpoint-100 >last")
			s.flush("/run")
			const resume = "echo *; cat last"
			require.Equal(t, "checkpoint-100 last\n100\n", shell(t, m.dir, resume))

			s.Put("run/checkpoint-900", []byte("900\n"))
			s.Put("run/last", []byte("900\n"))
			time.Sleep(2 * time.Second) // the maximum age
			s.failFor(6*time.Second, faults)
			require.Equal(t, "checkpoint-100 checkpoint-900 last\n900\n", shell(t, m.dir, resume))

			// A job that starts again waits too, although it has a file that awaits upload.
			s.server.SetFaults(s3test.Faults{ReadOnly: true})
			shell(t, m.dir, "echo 901 >last")
			s.failFor(4*time.Second, faults)
			restarted := s.mount("/run", "--writable")
			require.Equal(t, "checkpoint-100 checkpoint-900 last\n901\n", shell(t, restarted.dir, resume))
		})
	}
}

func TestFirstOpenAfterAnOverwrite(t *testing.T) {
	forEachSite(t, func(t *testing.T, s bucketSite) {
		contents := map[string]string{"small": "new", "large": strings.Repeat("n", 3<<20)}
		for key, value := range contents {
			s.Put(key, make([]byte, len(value)+1))
		}
		m := s.mount("", "--max-age=1h")
		shell(t, m.dir, "ls -l")
		for key, value := range contents {
			s.Put(key, []byte(value))
			require.True(t, readFile(t, m.path(key)) == value, "the contents of %s", key)
		}
	})
}

// Each new file begins with the lookup of a name that is missing, which one listing answers for many files.
func TestNewFilesShareListings(t *testing.T) {
	testutil.Slow(t)
	s := newBucket(t).inCluster()
	m := s.mount("/run", "--writable")
	const files = 1000
	before := s.server.Counts()
	began := time.Now()
	shell(t, m.dir, fmt.Sprintf("mkdir step; for i in {1..%d}; do echo $i >step/$i; done", files))
	took := time.Since(began)
	s.flush("/run")
	after := s.server.Counts()
	t.Logf("%d requests in %v: from %+v to %+v", after.Requests()-before.Requests(), took, before, after)
	require.Less(t, int(after.Lists-before.Lists), files/10)
}
