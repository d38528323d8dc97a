//go:build e2e

package mount

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var servingPID = regexp.MustCompile(`serving_pid=(\d+)`)

// server returns the ID of the latest process that has begun to serve the mount.
func (m *mounted) server() int {
	all := servingPID.FindAllStringSubmatch(m.log(), -1)
	pid, err := strconv.Atoi(all[len(all)-1][1])
	require.NoError(m.t, err)
	return pid
}

func (m *mounted) awaitServerAfter(old int) {
	testutil.Eventually(m.t, "another process serves the mount", func() bool { return m.server() != old })
}

// crash kills the serving process and waits for the next.
func (m *mounted) crash() {
	old := m.server()
	require.NoError(m.t, syscall.Kill(old, syscall.SIGKILL))
	m.awaitServerAfter(old)
}

// pause suspends a process, and waits until that has taken effect. The signal goes to one thread, and until that thread
// gets a CPU, the others keep serving.
func pause(t testing.TB, pid int) {
	t.Helper()
	require.NoError(t, syscall.Kill(pid, syscall.SIGSTOP))
	process, err := procfs.NewProc(pid)
	require.NoError(t, err)
	testutil.Eventually(t, "the process has stopped", func() bool {
		stat, err := process.Stat()
		require.NoError(t, err)
		return stat.State == "T"
	})
}

// reload asks for a planned restart and waits for it.
func (m *mounted) reload() {
	old := m.server()
	require.NoError(m.t, m.cmd.Process.Signal(syscall.SIGHUP))
	m.awaitServerAfter(old)
}

// again runs the command of a mount that has ended.
func (m *mounted) again() *mounted { return start(m.t, m.dir, nil, m.cmd.Args[2], m.cmd.Args[4:]...) }

// A job is a program that uses a mount.
type job struct {
	t      *testing.T
	cmd    *exec.Cmd
	input  io.WriteCloser
	lines  atomic.Int64
	last   atomic.Value // the latest line of output
	errors strings.Builder
	exited chan struct{}
}

func startJob(t *testing.T, dir string, args ...string) *job {
	j := &job{t: t, cmd: exec.Command(args[0], args[1:]...), exited: make(chan struct{})}
	j.cmd.Dir = dir
	j.cmd.Stderr = &j.errors
	output, err := j.cmd.StdoutPipe()
	require.NoError(t, err)
	j.input, err = j.cmd.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, j.cmd.Start())
	go func() {
		for lines := bufio.NewScanner(output); lines.Scan(); {
			j.last.Store(lines.Text())
			j.lines.Add(1)
		}
		_ = j.cmd.Wait() // finish checks the exit code
		close(j.exited)
	}()
	t.Cleanup(func() { _ = j.cmd.Process.Kill() })
	return j
}

func startScript(t *testing.T, dir, name string, args ...string) *job {
	script, err := filepath.Abs(filepath.Join("testdata", name))
	require.NoError(t, err)
	return startJob(t, dir, append([]string{"python3", script}, args...)...)
}

func (j *job) hasExited() bool {
	select {
	case <-j.exited:
		return true
	default:
		return false
	}
}

func (j *job) requireRunning() {
	if j.hasExited() {
		j.t.Fatalf("the job has ended: %v\n%v\n%s", j.cmd.ProcessState, j.last.Load(), &j.errors)
	}
}

func (j *job) awaitLines(count int64) {
	testutil.Eventually(j.t, "the job makes progress", func() bool {
		j.requireRunning()
		return j.lines.Load() >= count
	})
}

func (j *job) resume() { require.NoError(j.t, j.input.Close()) }

// finish waits for the job to succeed, and returns its last line.
func (j *job) finish() any {
	_ = j.input.Close() // it may be closed
	testutil.Eventually(j.t, "the job ends", j.hasExited)
	require.True(j.t, j.cmd.ProcessState.Success(), "%v\n%s", j.cmd.ProcessState, &j.errors)
	return j.last.Load()
}

// outlast gives the calls of a job time to fail, if they were going to.
func (m *mounted) outlast() {
	if testing.Short() {
		time.Sleep(500 * time.Millisecond)
		return
	}
	const message = "calls are waiting"
	before := strings.Count(m.log(), message)
	testutil.Eventually(m.t, message, func() bool { return strings.Count(m.log(), message) > before })
}

func TestReaderSurvivesKills(t *testing.T) {
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files"})
	origin := filepath.Join(c.origin, ns.name)
	writeFile(t, origin+"/a/b/large", random(5*mib))
	writeFile(t, origin+"/a/b/mapped", random(3*mib))
	for i := range 50 {
		writeFile(t, fmt.Sprint(origin, "/a/b/", i), random(1000+i))
	}
	source := ns.name + "/" + ns.name
	for _, tt := range []struct {
		name         string
		kills, short int
		args         []string
	}{
		{name: "head", kills: 20, short: 3, args: []string{source, ns.endpoints()}},
		{name: "revision", kills: 100, short: 10, args: []string{source, ns.endpoints(), "--snapshot"}},
		{name: "URL", kills: 20, short: 2, args: []string{"file://" + origin, "--snapshot"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := start(t, tempDir(t), nil, tt.args[0], tt.args[1:]...)
			reader := startScript(t, m.path("a/b"), "reader.py", origin+"/a/b")
			if testing.Short() {
				tt.kills = tt.short
			}
			for range tt.kills {
				reader.awaitLines(reader.lines.Load() + 2)
				m.crash()
			}
			reader.awaitLines(reader.lines.Load() + 2)
			m.reload()
			reader.awaitLines(reader.lines.Load() + 2)
			reader.finish()
			require.NoError(t, syscall.Unmount(m.dir, 0))
			<-m.exited
			require.Zero(t, m.cmd.ProcessState.ExitCode())
		})
	}
}

// walkedKeys has a directory that takes the kernel several requests to list.
func walkedKeys() (keys []string) {
	for i := range 1200 {
		keys = append(keys, fmt.Sprintf("wide/%0100d", i))
	}
	for i := range 20 {
		keys = append(keys, fmt.Sprintf("wide/d%d/f", i))
	}
	return keys
}

func startWalk(t *testing.T, m *mounted) *job {
	walk := startScript(t, "/", "walk.py", m.dir)
	walk.awaitLines(1)
	return walk
}

const allWalked = "1220 1220"

func TestWalkSeesAllFiles(t *testing.T) {
	bucket := &s3test.Memory{}
	for _, key := range walkedKeys() {
		bucket.Put(key, []byte("x"))
	}
	origin := s3test.Start(map[string]s3test.Bucket{"b": bucket})
	defer origin.Close()
	c := ownCluster(t, 1, "--store="+origin.BucketURL("b"))
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "s3://b"})

	t.Run("crash", func(t *testing.T) {
		m := ns.mount()
		walk := startWalk(t, m)
		m.crash()
		require.Equal(t, allWalked, walk.finish())
	})
	t.Run("stop", func(t *testing.T) {
		testutil.Slow(t)
		m := ns.mount("--stop-timeout=1m")
		walk := startWalk(t, m)
		// The mount stays for as long as calls arrive, and here one is waiting.
		origin.SetFaults(s3test.Faults{Latency: 100 * time.Millisecond})
		defer origin.SetFaults(s3test.Faults{})
		walk.resume()
		_, err := os.ReadDir(m.dir)
		require.NoError(t, err)
		require.Zero(t, m.stop(syscall.SIGTERM))
		require.Equal(t, allWalked, walk.finish())
	})
	t.Run("outage of the cluster, and a crash", func(t *testing.T) {
		m := ns.mount()
		walk := startWalk(t, m)
		require.NoError(t, c.Node(1).Kill())
		walk.resume()
		m.outlast()
		require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
		m.awaitLog("failed to resume")
		walk.requireRunning()
		require.NoError(t, c.Node(1).Start())
		require.Equal(t, allWalked, walk.finish())
	})
	t.Run("outage of a URL, and a crash", func(t *testing.T) {
		m := start(t, tempDir(t), nil, origin.BucketURL("b"))
		walk := startWalk(t, m)
		origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
		walk.resume()
		m.outlast()
		require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
		m.outlast()
		walk.requireRunning()
		origin.SetFaults(s3test.Faults{})
		require.Equal(t, allWalked, walk.finish())
	})
}

func TestListingContinuesInChangedDirectory(t *testing.T) {
	ns := newNamespace(t)
	var want []string
	for i := range 300 {
		want = append(want, fmt.Sprintf("%0200d", i))
		ns.put(want[i], "")
	}
	m := ns.mount()
	dir, err := os.Open(m.dir)
	require.NoError(t, err)
	defer func() { _ = dir.Close() }()
	first, err := dir.Readdirnames(10)
	require.NoError(t, err)
	for _, name := range first {
		_, err := ns.Delete(t.Context(), []byte(name))
		require.NoError(t, err)
	}
	m.crash()
	rest, err := dir.Readdirnames(0)
	require.NoError(t, err)
	require.Equal(t, want, append(first, rest...))
}

// A killed process does not exit while one of its threads waits for a lock in the kernel.
func TestCrashDuringInvalidation(t *testing.T) {
	testutil.Slow(t)
	origin := s3test.Start(map[string]s3test.Bucket{"b": &s3test.Memory{}})
	defer origin.Close()
	m := start(t, tempDir(t), nil, origin.BucketURL("b"), "--writable")
	writeFile(t, m.path("f"), "old")
	writer := startJob(t, m.dir, "bash", "-c", `exec 3>f; echo partial >&3; echo; read _; kill -KILL $$`)
	writer.awaitLines(1)
	origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	lookup := startJob(t, m.dir, "bash", "-c", `stat absent 2>&1 || true`)
	m.outlast()
	writer.resume()
	testutil.Eventually(t, "the writer ends", writer.hasExited)
	old := m.server()
	testutil.Eventually(t, "a thread waits for the directory", func() bool {
		return strings.Contains(shell(t, "/", fmt.Sprintf("cat /proc/%d/task/*/stat || true", old)), ") D ")
	})

	require.NoError(t, syscall.Kill(old, syscall.SIGKILL))
	origin.SetFaults(s3test.Faults{})
	m.awaitServerAfter(old)
	require.Contains(t, lookup.finish(), "No such file")
}

func TestCallsWaitUnlessKilled(t *testing.T) {
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{})
	ns.put("a", "old")
	ns.put("b", "old")
	ns.put("c", "old")
	m := ns.mount()
	saver := startJob(t, m.dir, "bash", "-c", `exec 3>a; printf new >&3; echo; read _; exec 3>&-`)
	killedWriter := startJob(t, m.dir, "python3", "-c", `if True:
		import sys
		f = open("b", "wb", buffering=0)
		f.write(b"new")
		print(flush=True)
		sys.stdin.read()
		f.write(bytes(50_000_000))`)
	saver.awaitLines(1)
	killedWriter.awaitLines(1)

	require.NoError(t, c.Node(1).Kill())
	saver.resume()
	killedWriter.resume()
	// The kernel reports only the first signal of a call.
	killedReader := startJob(t, "/", "python3", "-c", `if True:
		import signal, sys
		signal.signal(signal.SIGALRM, lambda *_: None)
		signal.setitimer(signal.ITIMER_REAL, 0.1)
		print(flush=True)
		open(sys.argv[1]).read()`, m.path("c"))
	killedReader.awaitLines(1)
	terminated := startJob(t, "/", "cat", m.path("d"))
	m.outlast()
	kill := func(j *job, s syscall.Signal) {
		j.requireRunning()
		require.NoError(t, j.cmd.Process.Signal(s))
		testutil.Eventually(t, "the killed job ends", j.hasExited)
	}
	kill(killedReader, syscall.SIGKILL)
	kill(terminated, syscall.SIGTERM)
	kill(killedWriter, syscall.SIGKILL)
	saver.requireRunning()

	require.NoError(t, c.Node(1).Start())
	saver.finish()
	require.Equal(t, "new", ns.stored("a"))
	require.Zero(t, m.stop(syscall.SIGTERM))
	require.Equal(t, "old", ns.stored("b"))
}

// mountInContainer mounts ns from a new PID namespace, and returns the directory. The mount appears here but
// cannot see this process or its children.
func mountInContainer(t *testing.T, ns *namespace) string {
	dir := tempDir(t)
	container := startJob(t, "/", "unshare", "--pid", "--kill-child", kvdBin, "mount", ns.name, dir, ns.endpoints())
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	testutil.Eventually(t, "the mount appears", func() bool {
		container.requireRunning()
		return isMounted(t, dir)
	})
	return dir
}

func TestReplacingFromAnotherContainer(t *testing.T) {
	ns := newNamespace(t)
	ns.put("model", "old")
	dir := mountInContainer(t, ns)
	require.ErrorIs(t, os.WriteFile(dir+"/model", []byte("new"), 0o644), syscall.EPERM)
	require.Equal(t, "old", ns.stored("model"))

	shell(t, dir, "printf new >model.tmp; mv model.tmp model")
	require.Equal(t, "new", ns.stored("model"))
}

func TestKilledCallerInAnotherContainer(t *testing.T) {
	testutil.Slow(t)
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{})
	dir := mountInContainer(t, ns)
	require.NoError(t, c.Node(1).Kill())
	reader := startJob(t, "/", "cat", dir+"/f")
	time.Sleep(time.Second)
	reader.requireRunning()
	require.NoError(t, reader.cmd.Process.Kill())
	testutil.Eventually(t, "the killed job ends", reader.hasExited)
}

func TestInterruptedAppendInAnotherContainer(t *testing.T) {
	testutil.Slow(t)
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{})
	dir := mountInContainer(t, ns)
	// A write soon waits for a commit. Python would repeat it after EINTR.
	writer := startJob(t, dir, "python3", "-c", `if True:
		import errno, os, signal, sys
		log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
		print(flush=True)
		sys.stdin.read()
		signal.signal(signal.SIGALRM, lambda *_: None)
		signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
		try:
			while True:
				os.write(log, bytes(256 << 10))
		except OSError as e:
			print(errno.errorcode[e.errno], flush=True)`)
	writer.awaitLines(1)
	require.NoError(t, c.Node(1).Kill())
	writer.resume()
	testutil.Eventually(t, "the write fails", func() bool { return writer.last.Load() == "EIO" })
}

func TestHungServerIsReplaced(t *testing.T) {
	testutil.Slow(t)
	ns := newNamespace(t)
	ns.put("f", "value")
	m := ns.mount()
	hung := m.server()
	pause(t, hung)
	require.Equal(t, "value", startJob(t, "/", "cat", m.path("f")).finish())
	m.awaitServerAfter(hung)
	require.ErrorIs(t, syscall.Kill(hung, 0), syscall.ESRCH)
}

func TestCrashFailsWriters(t *testing.T) {
	ns := newNamespace(t)
	for _, key := range []string{"dirty", "synced", "read", "replaced"} {
		ns.put(key, "old")
	}
	m := ns.mount()
	open := func(name string, flags int) *os.File {
		f, err := os.OpenFile(m.path(name), flags, 0o644)
		require.NoError(t, err)
		t.Cleanup(func() { _ = f.Close() })
		return f
	}
	dirty := m.create("dirty", "partial")
	created := m.create("created", "partial")
	synced := m.create("synced", "first")
	require.NoError(t, synced.Sync())
	finished := m.create("finished", "all")
	require.NoError(t, finished.Sync())
	read := open("read", os.O_RDONLY)
	replaced := open("replaced", os.O_RDONLY)
	ns.put("replaced", "new")

	m.crash()
	require.ErrorIs(t, dirty.Sync(), syscall.ESTALE)
	require.ErrorIs(t, dirty.Close(), syscall.ESTALE)
	require.Equal(t, "old", readFile(t, m.path("dirty")))
	require.ErrorIs(t, created.Close(), syscall.ESTALE)
	_, err := os.Open(m.path("created"))
	require.ErrorIs(t, err, syscall.ENOENT)
	_, err = synced.WriteString("second")
	require.ErrorIs(t, err, syscall.ESTALE)
	require.ErrorIs(t, synced.Close(), syscall.ESTALE)
	require.Equal(t, "first", ns.stored("synced"))
	require.NoError(t, finished.Close())

	data, err := io.ReadAll(read)
	require.NoError(t, err)
	require.Equal(t, "old", string(data))
	_, err = io.ReadAll(replaced)
	require.ErrorIs(t, err, syscall.ESTALE)
	writeFile(t, m.path("dirty"), "again")
	require.Equal(t, "again", ns.stored("dirty"))
}

func TestOpenerDecidesAcrossARestart(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	log := m.open("log", appendFlags)
	out := m.create("out", "before ")
	require.NoError(t, errors.Join(log.Sync(), out.Sync()))
	m.crash()

	// The child outlives the descriptors of the opener, so that no release commits the files.
	child := exec.Command("sh", "-c", "printf after; printf line >&3; echo >&4; read stop")
	written, signal, err := os.Pipe()
	require.NoError(t, err)
	child.Stdout = out
	child.ExtraFiles = []*os.File{log, signal}
	stop, err := child.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, child.Start())
	_, err = written.Read(make([]byte, 1))
	require.NoError(t, errors.Join(err, written.Close(), signal.Close()))
	require.NoError(t, errors.Join(log.Close(), out.Close()))
	require.Equal(t, "line", ns.stored("log"))
	require.Equal(t, "before after", ns.stored("out"))
	require.NoError(t, stop.Close())
	_ = child.Wait() // read fails at the end of its input
}

func TestUpgrade(t *testing.T) {
	ns := newNamespace(t)
	installed := filepath.Join(tempDir(t), "kvd")
	require.NoError(t, os.Link(kvdBin, installed))
	defer func(path string) { kvdBin = path }(kvdBin)
	original := kvdBin
	kvdBin = installed
	m := ns.mount()
	install := func(script string) {
		require.NoError(t, os.Remove(installed))
		require.NoError(t, os.WriteFile(installed, []byte("#!/bin/sh\n"+script), 0o755))
	}

	log, err := os.OpenFile(m.path("log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	require.NoError(t, err)
	_, err = log.WriteString("one\n")
	require.NoError(t, err)
	model := m.create("model", "first")
	install(`echo new version >&2; exec ` + original + ` "$@"`)
	old := m.server()
	require.NoError(t, m.cmd.Process.Signal(syscall.SIGHUP))
	m.awaitLog("postponing the restart")
	_, err = model.WriteString(" second")
	require.NoError(t, err)
	require.NoError(t, model.Close())
	m.awaitServerAfter(old)
	require.Contains(t, m.log(), "new version")
	require.Equal(t, "first second", ns.stored("model"))

	// A further version is installed, and a restart requested, while a process is still starting.
	third := installed + ".third"
	require.NoError(t, os.WriteFile(third, []byte("#!/bin/sh\necho third version >&2; exec "+original+` "$@"`), 0o755))
	install(`mv ` + third + ` ` + installed + `; kill -HUP $PPID; exec ` + original + ` "$@"`)
	m.reload()
	testutil.Eventually(t, "the third version serves the mount", func() bool {
		_, since, _ := strings.Cut(m.log(), "third version")
		return servingPID.MatchString(since)
	})

	install("exit 2")
	m.reload()
	require.Contains(t, m.log(), "trying the version that made the mount")
	_, err = log.WriteString("two\n")
	require.NoError(t, err)
	require.NoError(t, log.Close())
	require.Equal(t, "one\ntwo\n", ns.stored("log"))
}

func TestReopenLogAfterCrash(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	shell(t, m.dir, "echo committed >>log")
	log, err := os.OpenFile(m.path("log"), os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(t, err)
	defer func() { _ = log.Close() }()
	_, err = log.WriteString("pending\n")
	require.NoError(t, err)
	require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
	m.awaitLog("msg=resumed")
	before := ns.stored("log") // on a slow machine, it has the pending line
	if before == "committed\n" {
		_, err = log.WriteString("refused\n")
		require.ErrorIs(t, err, syscall.ESTALE)
	}
	shell(t, m.dir, "echo reopened >>log")
	require.Equal(t, before+"reopened\n", ns.stored("log"))
}

func TestPermanentFailureEndsTheMount(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	writeFile(t, ns.tokenFile, readFile(t, newNamespace(t).tokenFile)) // valid, but without a grant
	require.NoError(t, syscall.Kill(m.server(), syscall.SIGKILL))
	_, err := os.ReadDir(m.dir)
	requireDisconnected(t, err)
	<-m.exited
	require.Equal(t, 1, m.cmd.ProcessState.ExitCode())
}

func requireDisconnected(t *testing.T, err error) {
	t.Helper()
	require.Error(t, err)
	require.Regexp(t, syscall.ENOTCONN.Error()+"|"+syscall.ECONNABORTED.Error(), err.Error())
}

func TestJobCannotWriteBeneathStoppedMount(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	save := func(step string) error {
		if err := os.MkdirAll(m.path(step), 0o755); err != nil {
			return err
		}
		return os.WriteFile(m.path(step+"/model"), []byte(step), 0o644)
	}
	require.NoError(t, save("step-1"))
	require.Zero(t, m.stop(syscall.SIGTERM))
	require.Error(t, save("step-2"))
	_, err := os.ReadDir(m.dir)
	requireDisconnected(t, err)

	failed := kvdCommand("mount", "no-such-namespace", m.dir, ns.endpoints())
	require.Error(t, failed.Run())
	require.Error(t, save("step-2"))

	m = m.again()
	require.NoError(t, save("step-2"))
	require.Equal(t, "step-2", ns.stored("step-2/model"))

	// Only umount uncovers the directory, and then no mount hides what a job has written to it.
	require.NoError(t, syscall.Unmount(m.dir, 0))
	<-m.exited
	require.NoError(t, save("step-3"))
	out, err := kvdCommand(m.cmd.Args[1:]...).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), `would hide "step-3"`)
}

func TestSnapshotKeepsItsRevision(t *testing.T) {
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{Origin: "files"})
	origin := filepath.Join(c.origin, ns.name)
	for name, args := range map[string][]string{
		"cluster": {ns.name + "/" + ns.name, ns.endpoints(), "--snapshot"},
		"URL":     {"file://" + origin, "--snapshot"},
	} {
		t.Run(name, func(t *testing.T) {
			writeFile(t, origin+"/read", "old")
			writeFile(t, origin+"/unread", "old "+name)
			m := start(t, tempDir(t), nil, args[0], args[1:]...)
			require.Equal(t, "old", readFile(t, m.path("read")))
			writeFile(t, origin+"/unread", "overwritten")
			writeFile(t, origin+"/"+name, "added")
			requireOld := func() {
				require.Equal(t, "old", readFile(t, m.path("read")))
				_, err := os.ReadFile(m.path("unread"))
				require.ErrorIs(t, err, syscall.ESTALE)
				require.NoFileExists(t, m.path(name))
			}

			m.crash()
			requireOld()
			for _, s := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
				m.stop(s)
				m = m.again()
				requireOld()
			}
			require.NoError(t, syscall.Unmount(m.dir, unix.MNT_DETACH))
			<-m.exited
			require.Equal(t, "overwritten", readFile(t, m.again().path("unread")))
		})
	}
}

// A program that handles a signal closes its files as if it had finished them.
func TestInterruptedSave(t *testing.T) {
	ns := newNamespace(t)
	m := ns.mount()
	const script = `if True:
		import os, signal, sys
		with open(sys.argv[1], "w") as f:
			f.write("partial")
			signal.raise_signal(signal.SIGINT)
		os.replace(sys.argv[1], "model")`
	for target, want := range map[string]string{"model": "partial", "model.tmp": "good"} {
		ns.put("model", "good")
		shell(t, m.dir, fmt.Sprintf("python3 -c '%s' %s || true", script, target))
		require.Equal(t, want, ns.stored("model"), target)
	}
}
