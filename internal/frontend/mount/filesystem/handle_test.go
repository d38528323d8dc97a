package filesystem

import (
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestWhatCommits(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		m := s.mount()
		for _, test := range []struct {
			name   string
			commit func(*descriptor) error
			key    string
		}{
			{name: "close", commit: (*descriptor).flush, key: "dir/f"},
			{name: "fsync", commit: (*descriptor).sync, key: "dir/f"},
			{name: "rename", commit: func(*descriptor) error { return m.rename("dir/f", "g") }, key: "g"},
			{name: "rename of the parent", commit: func(*descriptor) error { return m.rename("dir", "e") }, key: "e/f"},
		} {
			s.put(contents{"dir/f": "old"})
			f := m.startWriting("dir/f", replacing, "new")
			require.Equal(t, "new", m.mustReadFile("dir/f"), test.name)
			require.Equal(t, "old", s.get("dir/f"), test.name)
			require.Equal(t, []string{"dir/f"}, m.fs.DirtyKeys(), test.name)
			require.False(t, m.fs.Idle(0), test.name)

			require.NoError(t, test.commit(f), test.name)
			require.Equal(t, "new", s.get(test.key), test.name)
			require.True(t, m.fs.Idle(0), test.name)

			// No close follows a write through a memory mapping.
			require.NoError(t, f.write(" and more"), test.name)
			f.release()
			require.Equal(t, "new and more", s.get(test.key), test.name)
		}
		m.requireNothingOpen()
	})
}

// startProcess starts a process that does nothing. After kill, /proc shows it as it shows one whose files
// are being closed because of a signal.
func startProcess(t *testing.T) (caller fuse.Caller, kill func()) {
	cmd := exec.Command("sleep", "infinity")
	require.NoError(t, cmd.Start())
	kill = func() {
		require.NoError(t, cmd.Process.Kill())
		require.NoError(t, unix.Waitid(unix.P_PID, cmd.Process.Pid, &unix.Siginfo{}, unix.WEXITED|unix.WNOWAIT, nil))
	}
	t.Cleanup(func() {
		kill()
		_ = cmd.Wait() // reports the signal
	})
	return fuse.Caller{Pid: uint32(cmd.Process.Pid)}, kill
}

func TestOnlyTheOpenerCommits(t *testing.T) {
	s := replicated(t)
	m := s.mount()
	opener := m.caller
	child, _ := startProcess(t)
	f := m.startWriting("f", replacing, "first")
	closeAs := func(caller fuse.Caller) string {
		m.caller = caller
		require.NoError(t, f.flush())
		return s.get("f")
	}
	require.Equal(t, absent, closeAs(child))
	require.Equal(t, "first", closeAs(opener))
	require.NoError(t, f.write(" second"))
	require.Equal(t, "first second", closeAs(child), "the opener has left the file to the child")
}

func TestKilledOpener(t *testing.T) {
	c := startCluster(t)
	for _, test := range []struct {
		name   string
		stored contents
		flags  int
		offset int
		want   string
		err    error
	}{
		{name: "truncated", stored: contents{"f": "old"}, flags: replacing, want: "old", err: syscall.EIO},
		{name: "truncated an empty file", stored: contents{"f": ""}, flags: replacing, want: "", err: syscall.EIO},
		{name: "overwritten", stored: contents{"f": "old"}, flags: updating, want: "old", err: syscall.EIO},
		{name: "extended", stored: contents{"f": "old"}, flags: updating, offset: len("old"), want: "oldnew"},
		{name: "appended", stored: contents{"f": "old"}, flags: appending, want: "oldnew"},
		{name: "created", flags: replacing, want: "new"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(test.stored)
			m := s.mount()
			opener, kill := startProcess(t)
			m.caller = opener
			f := m.mustOpen("f", test.flags)
			require.NoError(t, f.writeAt("new", test.offset))
			kill()
			require.ErrorIs(t, f.close(), test.err)
			require.Equal(t, test.want, s.get("f"))
			require.Equal(t, test.want, m.mustReadFile("f"))
		})
	}
}

func TestUnknownOpenerCannotReplace(t *testing.T) {
	c := startCluster(t)
	for _, test := range []struct {
		name   string
		stored contents
		flags  int
		want   string
		err    error
	}{
		{name: "truncate", stored: contents{"f": "old"}, flags: replacing, want: "old", err: syscall.EPERM},
		{name: "overwrite", stored: contents{"f": "old"}, flags: updating, want: "old", err: syscall.EPERM},
		{name: "truncate an empty file", stored: contents{"f": ""}, flags: replacing, want: "new"},
		{name: "append", stored: contents{"f": "old"}, flags: appending, want: "oldnew"},
		{name: "create", flags: replacing, want: "new"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(test.stored)
			m := s.mount()
			m.caller = fuse.Caller{} // the kernel sends no ID for a process in another PID namespace
			require.ErrorIs(t, m.writeFile("f", test.flags, "new"), test.err)
			require.Equal(t, test.want, s.get("f"))
			require.Equal(t, test.want, m.mustReadFile("f"))
			m.requireNothingOpen()
		})
	}
}

// startUntraceable starts a process that the calling goroutine may not trace, like one of another user.
func startUntraceable(t *testing.T) fuse.Caller {
	// A user may not trace a program that it cannot read.
	shell := filepath.Join(t.TempDir(), "sh")
	require.NoError(t, exec.Command("install", "-m", "0111", "/bin/sh", shell).Run())
	cmd := exec.Command(shell, "-c", "kill -STOP $$")
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait() // reports the signal
	})
	require.NoError(t, unix.Waitid(unix.P_PID, cmd.Process.Pid, &unix.Siginfo{}, unix.WSTOPPED, nil))

	// Root may not trace a process that has more capabilities. Those belong to a thread.
	runtime.LockOSThread()
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var original [2]unix.CapUserData
	require.NoError(t, unix.Capget(&header, &original[0]))
	reduced := original
	reduced[0].Effective = 0
	require.NoError(t, unix.Capset(&header, &reduced[0]))
	t.Cleanup(func() {
		require.NoError(t, unix.Capset(&header, &original[0]))
		runtime.UnlockOSThread()
	})
	return fuse.Caller{Pid: uint32(cmd.Process.Pid)}
}

func TestUntraceableOpenerCannotReplace(t *testing.T) {
	s := replicated(t)
	s.put(contents{"f": "old"})
	m := s.mount()
	m.caller = startUntraceable(t)
	require.ErrorIs(t, m.writeFile("f", replacing, "new"), syscall.EPERM)
	require.ErrorIs(t, m.writeFile("f", updating, "new"), syscall.EPERM)
	require.Equal(t, "old", s.get("f"))

	require.NoError(t, m.writeFile("temp", replacing, "new"))
	require.NoError(t, m.rename("temp", "f"))
	require.NoError(t, m.writeFile("f", appending, "er"))
	require.Equal(t, "newer", s.get("f"))
	m.requireNothingOpen()
}

func TestAbortedOpenChangesNothing(t *testing.T) {
	s := replicated(t)
	s.put(contents{"existing": "old"})
	m := s.mount()
	m.fs.AbortOpen(m.mustOpen("existing", replacing).handle)
	m.fs.AbortOpen(m.mustOpen("new", exclusive).handle)
	require.Equal(t, contents{"existing": "old"}, s.all())
	require.NoError(t, s.mount().writeFile("new", exclusive, ""), "the name is no longer reserved")
	m.requireNothingOpen()
}

func TestTwoHostsWriteOneFile(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		hostA := s.mount()
		hostB := s.mount()
		for _, test := range []struct {
			name  string
			old   string
			flags int
			errB  error
			want  string
		}{
			{name: "replace", old: "old", flags: replacing, want: "B"},
			{name: "replace an empty file", flags: replacing, want: "B"},
			{name: "edit", old: "old", flags: updating, errB: syscall.ESTALE, want: "Ald"},
			{name: "edit an empty file", flags: updating, errB: syscall.ESTALE, want: "A"},
			{name: "append", old: "old", flags: appending, want: "oldAB"},
		} {
			s.put(contents{"f": test.old})
			a := hostA.startWriting("f", test.flags, "A")
			b := hostB.startWriting("f", test.flags, "B")
			require.NoError(t, a.close(), test.name)
			require.ErrorIs(t, b.close(), test.errB, test.name)
			require.Equal(t, test.want, hostA.mustReadFile("f"), test.name)
			require.Equal(t, test.want, hostB.mustReadFile("f"), test.name)
		}
	})
}

func TestEarlierTruncationDoesNotTurnAnEditIntoAReplacement(t *testing.T) {
	s := replicated(t)
	s.put(contents{"f": ""})
	m := s.mount()
	m.mustOpen("f", reading) // keeps the file's state from one writer to the next
	require.NoError(t, m.writeFile("f", replacing, ""))

	f := m.startWriting("f", updating, "ours")
	s.put(contents{"f": "theirs"})
	require.ErrorIs(t, f.close(), syscall.ESTALE)
	require.Equal(t, "theirs", s.get("f"))
}

func TestExclusiveCreate(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		m := s.mount()
		rival := s.mount()
		first := m.startWriting("contested", exclusive, "first")
		second, err := rival.open("contested", exclusive)
		require.NoError(t, first.close())
		if m.fs.cfg.Direct {
			require.NoError(t, err, "only a cluster can reserve a name")
			err = second.close()
		}
		require.ErrorIs(t, err, syscall.EEXIST)

		overtaken := m.startWriting("overtaken", exclusive, "first")
		require.NoError(t, rival.writeFile("overtaken", replacing, "second"))
		require.ErrorIs(t, overtaken.close(), syscall.EEXIST)

		removed := m.startWriting("removed", exclusive, "first")
		require.NoError(t, m.remove("removed"))
		require.NoError(t, rival.writeFile("removed", exclusive, "second"))
		require.NoError(t, removed.close())
		require.Equal(t, contents{"contested": "first", "overtaken": "second", "removed": "second"}, s.all())
	})
}

func TestTruncateByPathCommitsNoUnfinishedFile(t *testing.T) {
	s := replicated(t)
	s.put(contents{"f": "older"})
	m := s.mount()
	require.NoError(t, m.truncate("f", len("old")))
	require.Equal(t, "old", s.get("f"))

	f := m.startWriting("f", updating, "newer")
	require.NoError(t, m.truncate("f", len("new")))
	require.Equal(t, "old", s.get("f"))
	require.NoError(t, f.close())
	require.Equal(t, "new", s.get("f"))
}
