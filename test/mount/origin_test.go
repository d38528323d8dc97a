//go:build e2e

package mount

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Programs take a failed lookup for a missing file, so it must wait while credentials are renewed.
func TestCallsWaitForExpiredCredentials(t *testing.T) {
	testutil.Slow(t)
	keys := []string{"a/1", "b/2", "last.ckpt", "private/3"}
	check := func(t *testing.T, m *mounted, server *s3test.Server, kvctl kvctlFunc) {
		server.SetFaults(s3test.Faults{DenyPrefix: "private/"})
		_, err := os.ReadDir(m.path("private"))
		require.ErrorIs(t, err, syscall.EACCES)

		server.SetFaults(s3test.Faults{Failure: s3test.Expired})
		var found strings.Builder
		walk := exec.Command("bash", "-c", `cd "$0" && test -e last.ckpt && find * -type f | sort`, m.dir)
		walk.Stdout = &found
		require.NoError(t, walk.Start())
		testutil.Eventually(t, "health names the cause", func() bool {
			out, _ := kvctl("cluster", "health") // its status is not zero
			return strings.Contains(out+m.log(), "ExpiredToken")
		})
		server.SetFaults(s3test.Faults{})
		require.NoError(t, walk.Wait())
		require.Equal(t, keys, strings.Fields(found.String()))
	}
	withEachBucketMount(t, keys, check)
}

type kvctlFunc func(args ...string) (string, error)

// withEachBucketMount calls check for each way to mount a bucket that has the given keys.
func withEachBucketMount(t *testing.T, keys []string, check func(*testing.T, *mounted, *s3test.Server, kvctlFunc)) {
	t.Run("cluster", func(t *testing.T) {
		b := newBucketFixture(t, keys...)
		ns := b.startCluster().namespace(t, admin.NamespaceSpec{Origin: "s3://bucket"})
		check(t, ns.mount(), b.server, ns.run)
	})
	for name, args := range map[string][]string{"URL": nil, "URL and writable": {"--writable"}} {
		t.Run(name, func(t *testing.T) {
			b := newBucket(t)
			for _, key := range keys {
				b.Put(key, nil)
			}
			m := b.mount("", args...)
			check(t, m, b.server, m.kvctl)
		})
	}
}

// Python's searches ignore errors, so each must wait. None of them has been made before.
func TestSearchesOutlastFaults(t *testing.T) {
	testutil.Slow(t)
	const search = `if True:
		import concurrent.futures, glob, os, sys
		top = sys.argv[1]
		with concurrent.futures.ThreadPoolExecutor() as threads:
			exists = threads.submit(os.path.exists, top + "/a/file")
			matches = threads.submit(glob.glob, top + "/*/file")
			directories = threads.submit(list, os.walk(top))
		print(exists.result(), len(matches.result()), len(directories.result()))`
	var keys []string
	for _, failure := range s3test.ReadFailures {
		keys = append(keys, string(failure)+"/a/file", string(failure)+"/b/file")
	}
	check := func(t *testing.T, m *mounted, server *s3test.Server, _ kvctlFunc) {
		for _, failure := range s3test.ReadFailures {
			duration := time.Second
			if failure == s3test.Denied || failure == s3test.NoBucket {
				duration = 7 * time.Second // longer than a node's own retries
			}
			server.SetFaults(s3test.Faults{Failure: failure})
			time.AfterFunc(duration, func() { server.SetFaults(s3test.Faults{}) })
			out, err := exec.Command("python3", "-c", search, m.path(string(failure))).CombinedOutput()
			require.NoError(t, err, "%s", out)
			require.Equal(t, "True 2 3\n", string(out), failure)
		}
	}
	withEachBucketMount(t, keys, check)
}

func TestResumeWaitsForExpiredCredentials(t *testing.T) {
	testutil.Slow(t)
	b := newBucketFixture(t, "run/first.ckpt")
	ns := b.namespace()
	m := ns.mount("--max-age=1ns")
	shell(t, m.dir, "echo old >run/last.ckpt")
	b.flushed(ns)
	b.Put("run/last.ckpt", []byte("new\n"))
	b.Put("run/outside.ckpt", nil)
	for command, want := range map[string]string{
		"cat run/last.ckpt": "new\n",
		"ls run":            "first.ckpt\nlast.ckpt\noutside.ckpt\n",
	} {
		b.server.SetFaults(s3test.Faults{Failure: s3test.Expired})
		time.AfterFunc(3*time.Second, func() { b.server.SetFaults(s3test.Faults{}) })
		require.Equal(t, want, shell(t, m.dir, command))
	}
}

func TestFirstUseOfURLWaitsForExpiredCredentials(t *testing.T) {
	testutil.Slow(t)
	b := newBucketFixture(t, "used/1", "data/1", "out/1")
	c := b.startCluster()
	c.namespace(t, admin.NamespaceSpec{Origin: "s3://bucket/used"})

	b.server.SetFaults(s3test.Faults{Failure: s3test.Expired})
	// The fault outlasts the retries of one check of an origin.
	renewal := time.AfterFunc(5*time.Second, func() { b.server.SetFaults(s3test.Faults{}) })
	defer renewal.Stop()
	var dials errgroup.Group
	for url, writable := range map[string]bool{"s3://bucket/data": false, "s3://bucket/out": true} {
		cfg := c.config()
		cfg.Namespace = url
		cfg.Writable = writable
		dials.Go(func() error {
			sdk, err := core.Dial(t.Context(), cfg)
			if err != nil {
				return err
			}
			return sdk.Close()
		})
	}
	require.NoError(t, dials.Wait())
}

// linkedTree returns a directory whose entries are links to files beside it, as in the Hub's cache.
func linkedTree(t *testing.T, parent string) (url string) {
	newHost(t)
	shell(t, parent, `mkdir -p blobs/class snapshot/links; echo a >blobs/a; echo b >blobs/class/b; echo c >snapshot/c
		ln -s ../../blobs/a snapshot/links/a; ln -s "$PWD/blobs/class" snapshot/class`)
	return "file://" + parent + "/snapshot"
}

func TestLinksThatLeaveTheURL(t *testing.T) {
	const readAll = "find . -type f | sort | xargs cat"
	requireConfined := func(t *testing.T, m *mounted) {
		require.Equal(t, "c\n", shell(t, m.dir, readAll))
		require.Contains(t, m.log(), `\"links/a\": invalid key: a symbolic link`)
		require.NoFileExists(t, m.path("links/a"))
		require.NoFileExists(t, m.path("class/b"))
	}
	t.Run("own user", func(t *testing.T) {
		parent := tempDir(t)
		url := linkedTree(t, parent)
		point := tempDir(t)
		require.NoError(t, os.Symlink(point, parent+"/snapshot/mount"))
		m := start(t, point, nil, url, "--writable")
		require.Equal(t, "c\nb\na\n", shell(t, m.dir, readAll))
		require.Contains(t, m.log(), "in a kvd mount")

		require.Error(t, os.WriteFile(m.path("class/b"), nil, 0o644))
		require.Error(t, os.Remove(m.path("class/b")))
		writeFile(t, m.path("links/a"), "new\n")
		require.Equal(t, "a\nb\nnew\n", shell(t, parent, "cat blobs/a blobs/class/b snapshot/links/a"))
	})
	t.Run("other users", func(t *testing.T) {
		requireConfined(t, start(t, tempDir(t), nil, linkedTree(t, tempDir(t)), "--allow-other"))
	})
	t.Run("cluster", func(t *testing.T) {
		c := ownCluster(t, 1)
		linkedTree(t, c.origin)
		ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/snapshot"})
		requireConfined(t, ns.mount())
		requireConfined(t, ns.mount("--snapshot", "--skip-invalid"))
		require.Contains(t, ns.mustRun(t, "ls", "links/"), `"links/a"`)
		require.Contains(t, ns.mustRun(t, "dump", "", tempDir(t), "--skip-invalid"), "skipped 2 names")

		point := tempDir(t)
		t.Cleanup(func() { _ = syscall.Unmount(point, syscall.MNT_DETACH) })
		out, err := kvdCommand("mount", ns.name, point, ns.endpoints(),
			"--snapshot", "--skip-invalid", "--background").CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Regexp(t, "warning: .*hiding names.* count=2 ", string(out))
	})
	t.Run("private cluster", func(t *testing.T) {
		c := ownCluster(t, 1, "--auth=off")
		linkedTree(t, c.origin)
		ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/snapshot", Writable: true})
		m := ns.mount()
		require.Equal(t, "c\nb\na\n", shell(t, m.dir, readAll))

		for _, name := range []string{"class/b", "class/new"} {
			require.ErrorIs(t, os.WriteFile(m.path(name), []byte("new"), 0o644), syscall.EPERM, name)
		}
		require.ErrorIs(t, os.Mkdir(m.path("class/dir"), 0o755), syscall.EPERM)
		require.ErrorIs(t, os.Remove(m.path("class/b")), syscall.EPERM)
		for _, size := range []int{1, 3 * mib} {
			_, err := ns.Put(t.Context(), []byte("class/dir/new"), make([]byte, size))
			require.ErrorContains(t, err, "only for reading")
		}
		ns.mustRun(t, "cp", "class/b", "copy")
		shell(t, m.dir, "rm links/a; mkdir links/a; echo new >links/a/file")
		ns.mustRun(t, "flush")
		require.Equal(t, "b\nb\nnew\n", shell(t, c.origin, "cat blobs/class/* snapshot/copy snapshot/links/a/file"))

		forOthers := kvdCommand("mount", ns.name, tempDir(t), ns.endpoints(), "--allow-other", "--background")
		out, err := forOthers.CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), "other users could read any file")
		c.namespace(t, admin.NamespaceSpec{}).mount("--allow-other") // has no links to follow
	})
}

func TestNoDeleteThroughLink(t *testing.T) {
	const setup = `mkdir step10; echo weights >step10/model; ln -s step10 latest; ln -s "$PWD/step10" absolute
		mkdir parent; echo line >parent/log; ln -s ../step10 parent/linked`
	check := func(t *testing.T, dir string, m *mounted, flush func()) {
		require.ErrorIs(t, os.RemoveAll(m.path("latest")), syscall.EPERM)
		require.ErrorIs(t, os.RemoveAll(m.path("absolute")), syscall.EPERM)
		require.Contains(t, m.log(), "never deletes")
		for _, source := range []string{"latest", "absolute", "latest/model", "parent"} {
			require.ErrorIs(t, syscall.Rename(m.path(source), m.path("prev")), syscall.EPERM, source)
		}
		flush()
		require.Equal(t, "absolute\nlatest\nparent\nstep10\n", shell(t, dir, "ls"))
		require.Equal(t, "linked\nlog\n", shell(t, dir, "ls parent"))
		require.Regexp(t, "failed to rename.*never deletes", m.log())
		require.NotContains(t, m.log(), "partly renamed")
		shell(t, m.dir, "echo new >latest/new; mkdir latest/dir; echo later >later")
		flush()
		require.Equal(t, "weights\nnew\nlater\n", shell(t, dir, "cat step10/model step10/new later"))
		require.NoError(t, os.Remove(m.path("step10/model")))
		flush()
		require.NoFileExists(t, dir+"/step10/model")
	}
	t.Run("URL", func(t *testing.T) {
		newHost(t)
		dir := tempDir(t)
		shell(t, dir, setup)
		check(t, dir, start(t, tempDir(t), nil, "file://"+dir, "--writable"), func() {})
	})
	t.Run("cluster", func(t *testing.T) {
		c := ownCluster(t, 1)
		shell(t, c.origin, "mkdir run; cd run; "+setup)
		ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/run", Writable: true})
		check(t, c.origin+"/run", ns.mount(), func() { ns.mustRun(t, "flush") })
	})
}

func TestRenameLeavesNoSkippedNameBehind(t *testing.T) {
	newHost(t)
	dir := tempDir(t)
	shell(t, dir, "mkdir -p run/logs; echo weights >run/model; ln -s gone run/logs/latest")
	m := start(t, tempDir(t), nil, "file://"+dir, "--writable")
	require.ErrorIs(t, syscall.Rename(m.path("run"), m.path("done")), syscall.EIO)
	require.Contains(t, m.log(), "run/logs/latest")
	require.Equal(t, "run\nrun/logs\nrun/logs/latest\nrun/model\n", shell(t, dir, "find * | sort"))
}

func TestPrefixMoveLeavesNoSkippedNameBehind(t *testing.T) {
	c := ownCluster(t, 1)
	shell(t, c.origin, "mkdir -p runs/run/logs; echo weights >runs/run/model; ln -s gone runs/run/logs/latest")
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/runs", Writable: true})
	m := ns.mount()
	out, err := ns.run("mv", "--prefix", "run/", "done/")
	require.Error(t, err)
	require.Contains(t, out, "run/logs/latest")
	require.ErrorIs(t, syscall.Rename(m.path("run"), m.path("done")), syscall.EIO)
	require.Equal(t, []string{"run/model"}, ns.keys())

	shell(t, c.origin, "rm -r runs/run/logs")
	ns.mustRun(t, "mv", "--prefix", "run/", "done/")
	require.Equal(t, []string{"done/model"}, ns.keys())
}

func TestDirectoryKeepsModes(t *testing.T) {
	check := func(t *testing.T, dir string, mount func() (m *mounted, flush func())) {
		shell(t, dir, `for f in written appended saved moved twice; do echo old >$f; done; : >empty; chmod 600 *
			printf '#!/bin/sh\necho ran\n' >script; chmod 750 script; mkdir -m 700 dir; mkdir dir/empty; : >dir/f`)
		m, flush := mount()
		require.Equal(t, "ran\n", shell(t, m.dir, `echo new >written; echo more >>appended; echo new >tmp; mv tmp saved
			mv moved moved2; mv empty empty2; echo new >twice; mv twice twice2; mv script script2; ./script2
			mv dir dir2`))
		flush()
		require.Equal(t,
			"appended 600\ndir2 700\nempty2 600\nmoved2 600\nsaved 600\nscript2 750\ntwice2 600\nwritten 600\n",
			shell(t, dir, "stat -c '%n %a' *"))
	}
	t.Run("URL", func(t *testing.T) {
		newHost(t)
		dir := tempDir(t)
		check(t, dir, func() (*mounted, func()) {
			return start(t, tempDir(t), nil, "file://"+dir, "--writable", "--file-mode=0755"), func() {}
		})
	})
	t.Run("cluster", func(t *testing.T) {
		c := ownCluster(t, 1)
		require.NoError(t, os.Mkdir(c.origin+"/modes", 0o755))
		check(t, c.origin+"/modes", func() (*mounted, func()) {
			ns := c.namespace(t, admin.NamespaceSpec{Origin: "files/modes", Writable: true})
			return ns.mount("--file-mode=0755"), func() { ns.mustRun(t, "flush") }
		})
	})
}
