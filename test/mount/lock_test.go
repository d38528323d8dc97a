//go:build e2e

package mount

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// lockTTL is the --lock-ttl of the tests in which locks expire.
const lockTTL = 2 * time.Second

// kindsOfNamespace are those whose writes go to several shards and to one.
var kindsOfNamespace = map[string]admin.NamespaceSpec{
	"replicated": {},
	"cache":      {Origin: "files", Writable: true},
}

func (m *mounted) open(name string, flags int) *os.File {
	m.t.Helper()
	f, err := os.OpenFile(m.path(name), flags, 0o644)
	require.NoError(m.t, err)
	m.t.Cleanup(func() { _ = f.Close() })
	return f
}

// locked opens or creates a file, and waits for its exclusive lock.
func (m *mounted) locked(name string) *os.File {
	f := m.open(name, os.O_RDWR|os.O_CREATE)
	require.NoError(m.t, flock(f, unix.LOCK_EX))
	return f
}

// signalHost sends a signal to both processes of the mount.
func (m *mounted) signalHost(s syscall.Signal) {
	server := m.server()
	require.NoError(m.t, m.cmd.Process.Signal(s))
	_ = syscall.Kill(server, s) // it may have died with its holder
}

// pauseHost suspends both processes of the mount.
func (m *mounted) pauseHost() {
	pause(m.t, m.cmd.Process.Pid)
	pause(m.t, m.server())
}

func flock(f *os.File, how int) error {
	for {
		if err := unix.Flock(int(f.Fd()), how); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}

// lockRange uses the fcntl locks that belong to an open file, so that one process can play several owners.
func lockRange(f *os.File, kind int16, start, length int64) error {
	return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Start: start, Len: length})
}

func TestFlockExcludesOtherHosts(t *testing.T) {
	ns := newNamespace(t)
	a, b := ns.mount(), ns.mount()
	holder := a.locked("lock")
	local := a.open("lock", os.O_RDONLY)
	remote := b.open("lock", os.O_RDWR|os.O_CREATE|os.O_EXCL)
	require.ErrorIs(t, flock(local, unix.LOCK_SH|unix.LOCK_NB), unix.EAGAIN)
	require.ErrorIs(t, flock(remote, unix.LOCK_SH|unix.LOCK_NB), unix.EAGAIN)
	require.NoError(t, flock(holder, unix.LOCK_SH))
	require.NoError(t, flock(local, unix.LOCK_SH|unix.LOCK_NB))
	require.NoError(t, flock(remote, unix.LOCK_SH|unix.LOCK_NB))
	require.NoError(t, holder.Close())
	require.ErrorIs(t, flock(remote, unix.LOCK_EX|unix.LOCK_NB), unix.EAGAIN)
	require.NoError(t, local.Close())
	require.NoError(t, flock(remote, unix.LOCK_EX))

	require.NoError(t, os.Rename(b.path("lock"), b.path("renamed")))
	require.ErrorIs(t, flock(a.open("renamed", os.O_RDONLY), unix.LOCK_SH|unix.LOCK_NB), unix.EAGAIN)
	require.NoError(t, a.locked("lock").Close())
	require.Equal(t, "1\n", shell(t, a.dir, "flock --timeout 0.1 renamed true || echo $?"), "a signal ends the wait")
	require.NoError(t, flock(ns.mount("--read-only").open("renamed", os.O_RDONLY), unix.LOCK_EX|unix.LOCK_NB))
	require.NoError(t, remote.Close())
	require.Equal(t, []string{"lock", "renamed"}, ns.keys())
}

func TestExclusiveCreateExcludesOtherHosts(t *testing.T) {
	const exclusive = os.O_WRONLY | os.O_CREATE | os.O_EXCL
	for kind, spec := range kindsOfNamespace {
		t.Run(kind, func(t *testing.T) {
			ns := ownCluster(t, 1).namespace(t, spec)
			holder, rival := ns.mount(), ns.mount()
			for name, end := range map[string]func(f *os.File) error{
				"closed":  func(f *os.File) error { return errors.Join(f.Close(), os.Remove(f.Name())) },
				"removed": func(f *os.File) error { return os.Remove(f.Name()) },
				"renamed": func(f *os.File) error { return os.Rename(f.Name(), f.Name()+"2") },
				"locked": func(f *os.File) error {
					return errors.Join(flock(f, unix.LOCK_EX), f.Close(), os.Remove(f.Name()))
				},
			} {
				f := holder.open(name, exclusive)
				_, err := os.OpenFile(rival.path(name), exclusive, 0o644)
				require.ErrorIs(t, err, syscall.EEXIST, name)
				require.NoError(t, end(f), name)
				require.NoError(t, rival.open(name, exclusive).Close(), name)
			}

			killed := exec.Command("bash", "-c", "set -C; exec 3>killed; echo half >&3; kill -9 $$")
			killed.Dir = holder.dir
			require.Error(t, killed.Run())
			require.NoError(t, os.Remove(rival.path("killed")))
			testutil.Eventually(t, "the name is free", func() bool {
				f, err := os.OpenFile(rival.path("killed"), exclusive, 0o644)
				return err == nil && f.Close() == nil
			})
		})
	}
}

func TestLostReservationFailsOnlyItsFile(t *testing.T) {
	testutil.Slow(t)
	const exclusive = os.O_WRONLY | os.O_CREATE | os.O_EXCL
	for kind, spec := range kindsOfNamespace {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			ns := ownCluster(t, 3, "--lock-ttl", lockTTL.String()).namespace(t, spec)
			paused, rival := ns.mount(), ns.mount()
			lock := paused.locked("lock")
			lost := paused.open("lost", exclusive)
			kept := paused.open("kept", exclusive)

			paused.pauseHost()
			var taken *os.File
			testutil.Eventually(t, "the reservation expires", func() bool {
				var err error
				taken, err = os.OpenFile(rival.path("lost"), exclusive, 0o644)
				return err == nil
			})
			paused.signalHost(syscall.SIGCONT)

			require.ErrorIs(t, lost.Close(), syscall.EIO)
			require.NoError(t, kept.Close())
			require.NoError(t, taken.Close())
			writeFile(t, paused.path("other"), "written")
			require.NoError(t, flock(lock, unix.LOCK_UN))
		})
	}
}

func TestRangeLocksCoverTheFileBetweenHosts(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "data")
	a, b := ns.mount(), ns.mount()
	first := a.open("f", os.O_RDWR)
	second := a.open("f", os.O_RDWR)
	remote := b.open("f", os.O_RDWR)
	require.NoError(t, lockRange(first, unix.F_WRLCK, 0, 30))
	require.NoError(t, lockRange(first, unix.F_UNLCK, 10, 10))
	require.NoError(t, lockRange(second, unix.F_RDLCK, 10, 10))
	require.ErrorIs(t, lockRange(second, unix.F_RDLCK, 10, 11), unix.EAGAIN)
	require.ErrorIs(t, lockRange(remote, unix.F_RDLCK, 100, 1), unix.EAGAIN)
	require.NoError(t, lockRange(first, unix.F_UNLCK, 0, 0))
	probe := &unix.Flock_t{Type: unix.F_WRLCK}
	require.NoError(t, unix.FcntlFlock(remote.Fd(), unix.F_GETLK, probe))
	require.EqualValues(t, unix.F_RDLCK, probe.Type)
	require.NoError(t, second.Close())

	// A process's lock ends when it closes any descriptor of the file, and that commits the file.
	require.NoError(t, unix.FcntlFlock(remote.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}))
	_, err := remote.WriteString("D")
	require.NoError(t, err)
	require.NoError(t, b.open("f", os.O_WRONLY).Close())
	require.Equal(t, "Data", ns.stored("f"))
	require.NoError(t, lockRange(first, unix.F_WRLCK, 0, 0))
}

func TestClosingAReadOnlyDescriptorReleasesLocks(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "data")
	a, b := ns.mount(), ns.mount()
	remote := b.open("f", os.O_RDWR)
	holder := a.open("f", os.O_RDONLY)
	child := exec.Command("sleep", "1000")
	child.ExtraFiles = []*os.File{holder}
	require.NoError(t, child.Start())
	t.Cleanup(func() { _ = errors.Join(child.Process.Kill(), child.Wait()) })

	for _, closed := range []*os.File{a.open("f", os.O_RDONLY), holder} {
		require.NoError(t, unix.FcntlFlock(holder.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_RDLCK}))
		require.ErrorIs(t, lockRange(remote, unix.F_WRLCK, 0, 0), unix.EAGAIN)
		require.NoError(t, closed.Close())
		require.NoError(t, lockRange(remote, unix.F_WRLCK, 0, 0))
		require.NoError(t, lockRange(remote, unix.F_UNLCK, 0, 0))
	}
}

func TestCounterUnderALock(t *testing.T) {
	const rounds = 25
	for kind, spec := range kindsOfNamespace {
		t.Run(kind, func(t *testing.T) {
			ns := ownCluster(t, 1).namespace(t, spec)
			a, b := ns.mount("--max-age=1h"), ns.mount("--max-age=1h")
			var g errgroup.Group
			for _, m := range []*mounted{a, a, b, b} {
				f := m.open("counter", os.O_RDWR|os.O_CREATE)
				g.Go(func() (err error) {
					for i := 0; i < rounds && err == nil; i++ {
						err = errors.Join(flock(f, unix.LOCK_EX), increment(f), flock(f, unix.LOCK_UN))
					}
					return errors.Join(err, f.Close())
				})
			}
			require.NoError(t, g.Wait())
			require.Equal(t, fmt.Sprint(4*rounds), ns.stored("counter"))
		})
	}
}

func increment(f *os.File) error {
	text, err := io.ReadAll(io.NewSectionReader(f, 0, 100))
	if err != nil {
		return err
	}
	count, err := strconv.Atoi(cmp.Or(string(text), "0"))
	if err != nil {
		return err
	}
	_, err = f.WriteAt([]byte(strconv.Itoa(count+1)), 0)
	return err
}

// TestLockFilesThatAreRemoved uses the protocol of some versions of Python's filelock.
func TestLockFilesThatAreRemoved(t *testing.T) {
	const rounds = 25
	ns := ownCluster(t, 1).namespace(t, kindsOfNamespace["cache"])
	ns.put("counter", "0")
	a, b := ns.mount(), ns.mount()
	try := func(m *mounted) (got bool, err error) {
		f, err := os.OpenFile(m.path("lock"), os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o644)
		if err != nil {
			return false, err
		}
		defer func() { err = errors.Join(err, f.Close()) }()
		if err := flock(f, unix.LOCK_EX|unix.LOCK_NB); errors.Is(err, unix.EAGAIN) {
			return false, nil
		} else if err != nil {
			return false, err
		}
		var stat unix.Stat_t
		if err := unix.Fstat(int(f.Fd()), &stat); err != nil || stat.Nlink == 0 {
			return false, err
		}
		counter, err := os.OpenFile(m.path("counter"), os.O_RDWR, 0)
		if err != nil {
			return false, err
		}
		return true, errors.Join(increment(counter), counter.Close(), os.Remove(f.Name()), flock(f, unix.LOCK_UN))
	}
	var g errgroup.Group
	for _, m := range []*mounted{a, a, b, b} {
		g.Go(func() error {
			for done := 0; done < rounds; {
				got, err := try(m)
				if err != nil {
					return err
				}
				if got {
					done++
				}
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
	require.Equal(t, fmt.Sprint(4*rounds), ns.stored("counter"))
	require.NoError(t, ns.Flush(t.Context(), nil, nil))
}

func TestLockShowsWhatThePreviousHolderWrote(t *testing.T) {
	ns := newNamespace(t)
	a, b := ns.mount("--max-age=1h"), ns.mount("--max-age=1h")
	shell(t, a.dir, "mkdir gone; touch lock removed gone/f; echo old >replaced; echo 1 >log")
	const look = "for f in removed gone added; do test -e $f && echo $f; done; stat -c %s replaced"
	require.Equal(t, "removed\ngone\n4\n", shell(t, b.dir, look))
	waiter := b.open("lock", os.O_RDWR)
	reader := b.open("log", os.O_RDONLY)

	holder := a.locked("lock")
	shell(t, a.dir, "rm -r lock removed gone; touch added; echo longer >replaced")
	unfinished := a.create("checkpoint", "half")
	_, err := a.open("log", os.O_WRONLY|os.O_APPEND).WriteString("2\n")
	require.NoError(t, err)
	require.NoError(t, flock(holder, unix.LOCK_UN))

	require.NoError(t, flock(waiter, unix.LOCK_EX))
	require.Equal(t, "added\n7\n", shell(t, b.dir, look))
	require.Equal(t, "1\n2\n", readRest(t, reader))
	var stat unix.Stat_t
	require.NoError(t, unix.Fstat(int(waiter.Fd()), &stat))
	require.Zero(t, stat.Nlink)
	require.Equal(t, absent, ns.stored("checkpoint"))
	require.NoError(t, unfinished.Close())
}

func TestKilledProcessReleasesItsLock(t *testing.T) {
	ns := newNamespace(t)
	ns.put("f", "good")
	a, b := ns.mount(), ns.mount()
	killed := exec.Command("bash", "-c", "exec 3<f 4>f; flock 3; echo half >&4; kill -9 $$")
	killed.Dir = a.dir
	require.Error(t, killed.Run())
	require.Equal(t, "good", readRest(t, b.locked("f")))
}

func TestPausedHolderIsFenced(t *testing.T) {
	for kind, spec := range kindsOfNamespace {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			ns := ownCluster(t, 1, "--lock-ttl", lockTTL.String()).namespace(t, spec)
			a, b, bystander := ns.mount(), ns.mount(), ns.mount()
			for _, key := range []string{"data", "kept", "late"} {
				ns.put(key, "old")
			}
			bystander.locked("other")
			holder := a.locked("lock")
			data := a.create("data", "stale")
			late := a.open("late", os.O_WRONLY)
			_, err := late.WriteAt([]byte("x"), 1)
			require.NoError(t, err)

			a.pauseHost()
			nextHolder := b.locked("lock")
			writeFile(t, b.path("data"), "new")
			require.NoError(t, nextHolder.Close())
			writeFile(t, bystander.path("unrelated"), "written")
			a.signalHost(syscall.SIGCONT)

			require.Error(t, data.Close())
			require.ErrorIs(t, syscall.Unlink(a.path("kept")), syscall.EIO)
			require.ErrorIs(t, syscall.Rename(a.path("kept"), a.path("data")), syscall.EIO)
			require.ErrorIs(t, flock(holder, unix.LOCK_UN), syscall.EIO)
			require.Error(t, late.Close())
			require.Equal(t, []string{"new", "old", "old"}, []string{ns.stored("data"), ns.stored("kept"), ns.stored("late")})

			a.locked("lock")
			writeFile(t, a.path("data"), "recovered")
		})
	}
}

func TestCrashOfTheMountFailsTheHoldersOfLocks(t *testing.T) {
	ns := newNamespace(t)
	ns.put("kept", "old")
	m := ns.mount()
	idle := m.open("kept", os.O_RDONLY)
	unlocked := m.locked("first")
	closed := m.locked("second")
	require.NoError(t, errors.Join(unlocked.Sync(), closed.Sync()))
	m.crash()

	require.ErrorIs(t, os.WriteFile(m.path("new"), nil, 0o644), syscall.EIO)
	require.ErrorIs(t, flock(unlocked, unix.LOCK_UN), syscall.EIO)
	require.ErrorIs(t, syscall.Unlink(m.path("kept")), syscall.EIO)
	require.Equal(t, "old", readFile(t, m.path("kept")))
	require.NoError(t, closed.Close())
	testutil.Eventually(t, "writes work again", func() bool { return os.WriteFile(m.path("new"), nil, 0o644) == nil })

	require.NoError(t, flock(idle, unix.LOCK_EX))
	waiter := ns.mount().open("kept", os.O_RDONLY)
	require.ErrorIs(t, flock(waiter, unix.LOCK_SH|unix.LOCK_NB), unix.EAGAIN)
	require.NoError(t, idle.Close())
	require.NoError(t, flock(waiter, unix.LOCK_SH))
}

func TestCallerKilledInAnOutageGetsNoLock(t *testing.T) {
	testutil.Slow(t)
	c := ownCluster(t, 1)
	ns := c.namespace(t, admin.NamespaceSpec{})
	ns.put("lock", "")
	m := ns.mount()
	killed := startJob(t, m.dir, "bash", "-c", "exec 3<lock; echo; read _; exec flock --nonblock 3")
	killed.awaitLines(1)
	m.crash()
	require.NoError(t, c.Node(1).Kill())
	killed.resume()
	time.Sleep(time.Second)
	killed.requireRunning()
	require.NoError(t, killed.cmd.Process.Kill())
	testutil.Eventually(t, "the killed job ends", killed.hasExited)

	require.NoError(t, c.Node(1).Start())
	m.locked("other") // which waits for the killed call
	waiter := m.open("lock", os.O_RDONLY)
	testutil.Eventually(t, "the lock is free", func() bool { return flock(waiter, unix.LOCK_EX|unix.LOCK_NB) == nil })
}

func TestOutageExpiresNoLock(t *testing.T) {
	testutil.Slow(t)
	const ttl = 3 * lockTTL // an election must fit in
	c := ownCluster(t, 3, "--lock-ttl", ttl.String())
	ns := c.namespace(t, admin.NamespaceSpec{})
	a, b := ns.mount(), ns.mount()
	holder := a.locked("lock")
	waiter := b.open("lock", os.O_RDWR|os.O_CREATE)
	got := make(chan error, 1)
	go func() { got <- flock(waiter, unix.LOCK_EX) }()
	requireHeld := func() {
		writeFile(t, a.path("data"), "written under the lock")
		time.Sleep(ttl / 2)
		require.Empty(t, got)
	}

	for _, s := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
		for _, n := range c.Nodes() {
			require.NoError(t, n.Signal(s))
		}
		if s == syscall.SIGSTOP {
			time.Sleep(2 * ttl)
		}
	}
	requireHeld()

	require.NoError(t, c.Kill())
	time.Sleep(2 * ttl)
	for _, n := range c.Nodes() {
		require.NoError(t, n.Start())
	}
	requireHeld()
	require.NoError(t, flock(holder, unix.LOCK_UN))
	require.NoError(t, <-got)
}

// runOnTwoHosts runs a function of testdata/hosts.py with two mounts of a writable cache namespace.
func runOnTwoHosts(t *testing.T, program string) {
	testutil.Slow(t)
	ns := ownCluster(t, 1).namespace(t, kindsOfNamespace["cache"])
	cmd := exec.Command(python, "testdata/hosts.py", program, tempDir(t), ns.mount().dir, ns.mount().dir)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NoError(t, ns.Flush(t.Context(), nil, nil))
}

func TestTwoHostsBuildOneDatasetsCache(t *testing.T) { runOnTwoHosts(t, "datasets_cache") }
