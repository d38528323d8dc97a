//go:build e2e

package mount

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestOpenerDecides(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	for _, tt := range []struct{ name, steps, want string }{
		{name: "killed", steps: "0 open replace; 0 write new; 0 kill SIGKILL", want: "old"},
		{name: "exits without closing", steps: "0 open replace; 0 write new; 0 exit", want: "new"},
		{name: "child killed", steps: "0 open replace; 0 write a; 0 fork 1; 1 write b; 1 kill SIGTERM; 0 exit", want: "ab"},
		{name: "child done first", steps: "0 open replace; 0 fork 1; 1 write a; 1 exit; 0 kill SIGKILL", want: "old"},
		{name: "outlived", steps: "0 open replace; 0 write a; 0 fork 1; 0 kill SIGKILL; 1 write b; 1 exit", want: "old"},
		{name: "outlived before any write", steps: "0 open edit; 0 fork 1; 0 kill SIGKILL; 1 write b; 1 exit", want: "bld"},
		{name: "edited", steps: "0 open edit; 0 write b; 0 kill SIGKILL", want: "old"},
		{name: "replacement committed", steps: "0 open replace; 0 write a; 0 sync; 0 write b; 0 kill SIGKILL", want: "ab"},
		{name: "also open for appending", steps: "0 open append; 0 open replace; 0 write a; 0 kill SIGKILL", want: "old"},
		{
			name:  "closed first",
			steps: "0 open edit; 0 fork 1; 0 close; 0 kill SIGKILL; 1 write b; 1 kill SIGKILL",
			want:  "bld",
		},
		{
			name:  "appended",
			steps: "0 open append; 0 write a; 0 fork 1; 0 kill SIGKILL; 1 write b; 1 kill SIGKILL",
			want:  "oldab",
		},
		{name: "own output", steps: "0 open replace; 0 redirect 2; 0 write why; 0 kill SIGKILL", want: "why"},
		{
			name:  "output of a child",
			steps: "0 open replace; 0 fork 1; 1 redirect 1; 1 write why; 0 kill SIGKILL; 1 exit",
			want:  "old",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			ns.put("f", "old")
			_, err := family{steps: strings.Split(tt.steps, "; ")}.run(m.path("f"))
			require.NoError(t, err)
			require.Equal(t, tt.want, ns.stored("f"))
			require.Equal(t, tt.want, readFile(t, m.path("f")))
		})
	}
}

func TestKilledShell(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	for _, tt := range []struct{ name, script, want string }{
		{name: "data file", script: `exec 3>f; printf partial >&3; kill -KILL $$`, want: "old"},
		{name: "streamed", script: `exec 3>f; printf %5000000s x >&3; kill -TERM $$`, want: "old"},
		{name: "output", script: `exec >f; printf why; kill -KILL $$`, want: "why"},
		{name: "output that is set aside", script: `exec >f; printf why; { kill -KILL $$; } >/dev/null`, want: "why"},
		{name: "output that has another descriptor", script: `exec 3>f; exec >&3; printf why; kill -KILL $$`, want: "why"},
		{name: "output that a child writes", script: `exec 3>f; exec >&3; env printf why; kill -KILL $$`, want: "why"},
		{name: "new file", script: `rm f; exec 3>f; printf why >&3; kill -KILL $$`, want: "why"},
		{
			name:   "monitor",
			script: `exec >f; printf result; sh -c 'printf " monitor"; kill -TERM $$' & wait`,
			want:   "result monitor",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for _, sh := range []string{"sh", "bash"} {
				ns.put("f", "old")
				cmd := exec.Command(sh, "-c", tt.script)
				cmd.Dir = m.dir
				_ = cmd.Run() // most scripts kill themselves
				require.Equal(t, tt.want, ns.stored("f"), sh)
			}
		})
	}
}

func TestDescriptorsIdentifyAnOutput(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	swapped := tempDir(t)
	shell(t, swapped, "cp $(which dd) tee; cp $(which tee) dd")
	const save = `import os, time; os.close(1); f = open("f", "wb", 0); f.write(b"new"); time.sleep(600)`
	for _, tt := range []struct{ name, command, want string }{
		{name: "dd", command: "dd bs=3 of=f", want: "new"}, // it makes the file its standard output
		{name: "dd named tee", command: swapped + "/tee bs=3 of=f", want: "new"},
		{name: "tee", command: "tee f", want: "old"},
		{name: "tee named dd", command: swapped + "/dd f", want: "old"},
		{name: "closed output", command: "python3 -ISc '" + save + "'", want: "old"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			ns.put("f", "old")
			cmd := exec.Command("sh", "-c", `cd "$0" && exec `+tt.command, m.dir)
			input, err := cmd.StdinPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			_, err = input.Write([]byte("new"))
			require.NoError(t, err)
			testutil.Eventually(t, "the program has written", func() bool {
				data, _ := os.ReadFile(m.path("f")) // the name may have been replaced meanwhile
				return string(data) == "new"
			})
			require.NoError(t, cmd.Process.Kill())
			require.ErrorContains(t, cmd.Wait(), "killed")
			require.Equal(t, tt.want, ns.stored("f"))
		})
	}
}

// Some kernels do not show the descriptors of a process while its exec closes files.
func TestExecOfOpenerDoesNotCommit(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "old")
	opener := exec.Command("python3", "-ISc", `if True:
		import os, sys
		f = open(sys.argv[1], "wb", 0)
		os.dup2(f.fileno(), 9)
		os.execlp("sh", "sh", "-c", "kill -KILL $$")`, ns.mount().path("f"))
	require.ErrorContains(t, opener.Run(), "killed")
	require.Equal(t, "old", ns.stored("f"))
}

// The writes of two openers cannot be separated, and those of the killed one must not be committed.
func TestKilledSecondOpenerFailsTheFirst(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	ns.put("f", "old")
	f := m.create("f", "parent")
	child := exec.Command("python3", "-ISc",
		`import os, sys; f = open(sys.argv[1], "r+b", 0); f.write(b"half"); os.kill(os.getpid(), 9)`, m.path("f"))
	require.ErrorContains(t, child.Run(), "killed")
	require.Contains(t, m.log(), "changes were not saved")
	require.ErrorIs(t, f.Close(), syscall.EIO)
	require.Equal(t, "old", ns.stored("f"))
}

func TestKilledLockHolderLeavesTheFileToItsOpener(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	ns.put("f", "old")
	f := m.create("f", "")
	child := exec.Command("python3", "-ISc",
		`import fcntl, os; fcntl.lockf(3, fcntl.LOCK_EX); os.write(3, b"new"); os.kill(os.getpid(), 9)`)
	child.ExtraFiles = []*os.File{f}
	require.ErrorContains(t, child.Run(), "killed")
	require.Equal(t, "old", ns.stored("f"))
	require.NoError(t, f.Close())
	require.Equal(t, "new", ns.stored("f"))
}

// A launcher opens a job's output and closes its own descriptor. The job then loses a worker.
func TestKilledWorkerOfLaunchedWriter(t *testing.T) {
	ns := newNamespace(t)
	out := ns.mount().create("out", "")
	job := exec.Command("sh", "-ec", `read start; printf job; sh -c 'printf " worker"; kill -KILL $$' || printf ' done'`)
	job.Stdout = out
	start, err := job.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, job.Start())
	require.NoError(t, out.Close())
	_, err = fmt.Fprintln(start)
	require.NoError(t, err)
	require.NoError(t, job.Wait())
	require.Equal(t, "job worker done", ns.stored("out"))
}

func TestKilledMount(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "old")
	spool := tempDir(t)
	m := ns.mount("--spool-dir", spool)
	f := m.create("f", random(5*mib))
	_, err := f.WriteAt([]byte("spooled"), 0)
	require.NoError(t, err)
	m.stop(syscall.SIGKILL)
	requireDisconnected(t, f.Close())
	require.Empty(t, shell(t, spool, "ls -A"))

	again := start(t, m.dir, nil, ns.name, ns.endpoints())
	require.Equal(t, "old", readFile(t, again.path("f")))
	require.Zero(t, again.stop(syscall.SIGTERM))
	require.NoError(t, syscall.Unmount(m.dir, 0))
	require.False(t, isMounted(t, m.dir))
}

func TestFullSpool(t *testing.T) {
	smallDisk := tempDir(t)
	require.NoError(t, syscall.Mount("tmpfs", smallDisk, "tmpfs", 0, "size=1m"))
	for _, limit := range []string{"--spool-size=1MiB", "--spool-dir=" + smallDisk} {
		ns := newNamespace(t)
		ns.put("f", "old")
		m := ns.mount(limit)
		f := m.create("f", "new")
		_, err := f.WriteAt([]byte(random(2*mib)), 100)
		require.ErrorIs(t, err, syscall.ENOSPC)
		require.ErrorIs(t, f.Close(), syscall.ENOSPC)
		require.Equal(t, "old", readFile(t, m.path("f")))

		f = m.create("f", "")
		_, err = f.WriteAt([]byte(random(mib/2)), 100)
		require.NoError(t, err, "the space was not released")
		require.NoError(t, f.Close())
	}
}

func TestRemovalOfAnOpenFileNeedsFreeSpace(t *testing.T) {
	smallDisk := tempDir(t)
	require.NoError(t, syscall.Mount("tmpfs", smallDisk, "tmpfs", 0, "size=8m"))
	m := newBucket(t).mount("", "--writable", "--spool-size=1MiB", "--spool-dir="+smallDisk)
	data := random(5 * mib)
	for _, name := range []string{"first", "second"} {
		writeFile(t, m.path(name), data)
	}
	first := m.open("first", os.O_RDONLY)
	second := m.open("second", os.O_RDONLY)
	require.NoError(t, syscall.Unlink(m.path("first")))
	require.ErrorIs(t, syscall.Unlink(m.path("second")), syscall.EBUSY)
	m.awaitLog("choose another --spool-dir")
	require.True(t, readFile(t, m.path("second")) == data)
	require.NoError(t, first.Close())
	require.NoError(t, second.Close())
}

func TestTokenWithoutWritePermission(t *testing.T) {
	c := sharedCluster(t)
	ns := c.namespace(t, admin.NamespaceSpec{})
	ns.put("f", "old")
	text, _, err := c.admin(t).CreateToken(t.Context(), admin.TokenSpec{
		Name:   ns.name,
		Grants: []admin.Grant{{Namespace: ns.name, Read: true}},
	})
	require.NoError(t, err)
	m := ns.mount("--token-file", tokenFile(t, text))
	require.Contains(t, m.log(), "mounting read-only")
	check := func() {
		_, err := os.Create(m.path("new"))
		require.ErrorIs(t, err, syscall.EROFS)
		require.Equal(t, "old", shell(t, m.dir, "exec 3<f; flock --shared 3; cat f"))
	}
	check()
	require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
	m.awaitLog("msg=resumed")
	check()
}

func TestRevokedToken(t *testing.T) {
	c := sharedCluster(t)
	ns := c.namespace(t, admin.NamespaceSpec{})
	ns.put("f", "old")
	text, token, err := c.admin(t).CreateToken(t.Context(), admin.TokenSpec{
		Name: "job", Grants: []admin.Grant{{Namespace: ns.name, Read: true, Write: true}},
	})
	require.NoError(t, err)
	m := ns.mount("--timeout=2s", "--token-file", tokenFile(t, text))
	f := m.create("f", random(3*mib))

	require.NoError(t, c.admin(t).RevokeToken(t.Context(), token.ID))
	require.ErrorIs(t, f.Close(), syscall.EIO)
	require.Equal(t, "old", ns.stored("f"))
	testutil.Eventually(t, "reads time out", func() bool {
		_, err := os.ReadFile(m.path("f"))
		return errors.Is(err, syscall.EIO)
	})
	require.Zero(t, m.stop(syscall.SIGTERM))
}

func TestLostCluster(t *testing.T) {
	testutil.Slow(t)
	c := ownCluster(t, 1, "--chunk-grace=1h") // which must not become the timeout of a write
	ns := c.namespace(t, admin.NamespaceSpec{})
	ns.put("small", "old")
	ns.put("large", "old")
	m := ns.mount("--timeout=1s")
	small := m.create("small", "new")
	large := m.create("large", random(3*mib+1))
	streaming := m.create("streaming", random(3*mib))

	require.NoError(t, c.Node(1).Kill())
	_, err := streaming.WriteString(random(48 * mib)) // more than a blob.Writer buffers
	require.ErrorIs(t, err, syscall.EIO)
	require.ErrorIs(t, small.Close(), syscall.EIO)
	require.ErrorIs(t, large.Close(), syscall.EIO)
	_, err = os.ReadFile(m.path("small"))
	require.ErrorIs(t, err, syscall.EIO)
	_, err = os.ReadDir(m.dir)
	require.ErrorIs(t, err, syscall.EIO)
	require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
	_, err = os.ReadDir(m.dir)
	require.ErrorIs(t, err, syscall.EIO, "the timeout applies while no process can serve")

	require.NoError(t, c.Node(1).Start())
	for _, name := range []string{"small", "large"} {
		testutil.Eventually(t, "the mount recovers", func() bool {
			data, _ := os.ReadFile(m.path(name))
			return string(data) == "old"
		})
	}
}

func TestNodeKilledDuringRead(t *testing.T) {
	c := ownCluster(t, 3)
	replicated := c.namespace(t, admin.NamespaceSpec{})
	cache := c.namespace(t, admin.NamespaceSpec{Origin: "files"})
	data := random(24 * mib)
	for i := range 20 {
		replicated.put(fmt.Sprint(i), data[:1000+i])
		writeFile(t, filepath.Join(c.origin, fmt.Sprint(i)), data[:1000+i])
	}
	replicated.put("large", data)
	writeFile(t, filepath.Join(c.origin, "large"), data)
	mounts := []*mounted{replicated.mount(), cache.mount(), cache.mount("--snapshot")}
	var files []*os.File
	for _, m := range mounts {
		f, err := os.Open(m.path("large"))
		require.NoError(t, err)
		defer func() { _ = f.Close() }()
		_, err = io.CopyN(io.Discard, f, mib)
		require.NoError(t, err)
		files = append(files, f)
	}

	require.NoError(t, c.Node(1).Kill())
	for i, m := range mounts {
		rest, err := io.ReadAll(files[i])
		require.NoError(t, err)
		requireSame(t, data[mib:], string(rest))
		for j := range 20 {
			requireSame(t, data[:1000+j], readFile(t, m.path(fmt.Sprint(j))))
		}
	}
}

func TestStop(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount("--stop-timeout=1m")
	f := m.create("tmp", "finished")
	require.NoError(t, m.cmd.Process.Signal(syscall.SIGTERM))
	m.awaitLog("waiting for programs")
	require.NoError(t, f.Close())
	require.NoError(t, os.Rename(m.path("tmp"), m.path("f")))
	require.Zero(t, m.stop(syscall.SIGTERM))

	m = ns.mount("--stop-timeout=100ms")
	f = m.create("f", "unfinished")
	log, err := os.OpenFile(m.path("log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	require.NoError(t, err)
	defer func() { _ = log.Close() }()
	_, err = log.WriteString("line")
	require.NoError(t, err)
	startJob(t, m.dir, "sh", "-c", "exec 3>&1 >out; printf output; echo >&3; read stop").awaitLines(1)
	require.Equal(t, 1, m.stop(syscall.SIGTERM))
	require.Equal(t, "line", ns.stored("log"))
	require.Equal(t, "output", ns.stored("out"))
	require.Contains(t, m.log(), `still open: ["f"]`)
	require.Error(t, f.Close())
	require.Equal(t, "finished", ns.stored("f"))
}

func TestBackground(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "value")
	dir := tempDir(t)
	mount := func(source, dir string, args ...string) (string, error) {
		if !strings.Contains(source, "://") {
			args = append(args, ns.endpoints())
		}
		cmd := kvdCommand(append([]string{"mount", source, dir, "--background"}, args...)...)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	refused := func(source, dir, message string, args ...string) {
		out, err := mount(source, dir, args...)
		require.Error(t, err)
		require.Contains(t, out, message)
	}
	refused("no-such-namespace", dir, "no-such-namespace")
	refused("file:///no/such/origin", dir, "file:///no/such/origin has no objects")
	refused("./data", dir, "file:///dir")
	refused("file://"+filepath.Dir(dir), dir, "would read from itself")
	refused(ns.name, dir+"/missing", "create the directory")
	refused(ns.name, dir, "inside the mount point", "--spool-dir", dir)
	t.Setenv("KVD_CACHE_DIR", dir+"/cache")
	refused("file://"+tempDir(t), dir, "inside the mount point", "--log-file", tempDir(t)+"/log")
	newHost(t)
	out, err := mount(ns.name, dir)
	require.NoError(t, err, out)
	require.Equal(t, "value", readFile(t, dir+"/f"))
	refused(ns.name, dir, "already mounted")
	shell(t, "/", "umount "+dir)

	withoutDevice := fmt.Sprintf("! unshare --mount sh -c 'mount -t tmpfs none /dev; %s mount %s %s'",
		kvdBin, ns.name, dir)
	require.Contains(t, shell(t, "/", withoutDevice), "modprobe fuse")
}

func TestUnprivilegedUser(t *testing.T) {
	// Give the user a device of its own, in case only root may open that of the host.
	devices := tempDir(t)
	shell(t, devices, "mount -t tmpfs none .; cd $PWD; mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse")
	defer func() { _ = syscall.Unmount("/dev/fuse", syscall.MNT_DETACH) }()

	const nobody = 65534
	user := &syscall.Credential{Uid: nobody, Gid: nobody}
	ns := newNamespace(t)
	dir := tempDir(t)
	require.NoError(t, os.Chown(dir, nobody, nobody))
	start(t, dir, user, ns.name, ns.endpoints()).stop(syscall.SIGKILL)
	m := start(t, dir, user, ns.name, ns.endpoints())
	const script = `sh -c 'exec >$0; echo mine; kill -9 $$' $0; sh -c 'exec 3>$0; echo partial >&3; kill -9 $$' $0; true`
	cmd := exec.Command("sh", "-c", script, m.path("f"))
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: user}
	require.NoError(t, cmd.Run())
	require.Equal(t, "mine\n", ns.stored("f"))
	m.crash()
	require.Zero(t, m.stop(syscall.SIGTERM))
	cmd = exec.Command("fusermount3", "-u", dir)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: user}
	require.NoError(t, cmd.Run())
	require.False(t, isMounted(t, dir))
}
