package fuseconn

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func startProcess(t *testing.T, cmd *exec.Cmd) Thread {
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // It may have ended.
		_ = cmd.Wait()
	})
	return Thread(cmd.Process.Pid)
}

// endedProcess runs a shell script, and leaves its process in /proc, where it looks like one that is
// closing its files on exit.
func endedProcess(t *testing.T, script string) Thread {
	thread := startProcess(t, exec.Command("sh", "-c", script))
	require.NoError(t, unix.Waitid(unix.P_PID, int(thread), &unix.Siginfo{}, unix.WEXITED|unix.WNOWAIT, nil))
	return thread
}

func TestOnlyASignalCountsAsKilled(t *testing.T) {
	require.True(t, endedProcess(t, "kill -KILL $$").Status().Killed())
	require.False(t, endedProcess(t, "exit 1").Status().Killed())
	require.False(t, Thread(os.Getpid()).Status().Killed())
	require.False(t, UnknownThread.Status().Killed())
}

func TestUseOf(t *testing.T) {
	inherit := func(cmd *exec.Cmd, f *os.File) { cmd.ExtraFiles = []*os.File{f} }
	for _, test := range []struct {
		name  string
		flags int
		pass  func(*exec.Cmd, *os.File)
		want  Use
	}{
		{name: "reading", flags: os.O_RDONLY, pass: inherit, want: Unused},
		{name: "writing", flags: os.O_WRONLY, pass: inherit, want: Writes},
		{name: "output", flags: os.O_WRONLY, pass: func(cmd *exec.Cmd, f *os.File) { cmd.Stdout = f }, want: Output},
		{name: "error", flags: os.O_WRONLY, pass: func(cmd *exec.Cmd, f *os.File) { cmd.Stderr = f }, want: Output},
	} {
		t.Run(test.name, func(t *testing.T) {
			f, err := os.OpenFile(filepath.Join(t.TempDir(), "f"), test.flags|os.O_CREATE, 0o600)
			require.NoError(t, err)
			defer func() { _ = f.Close() }()
			var stat unix.Stat_t
			require.NoError(t, unix.Stat(f.Name(), &stat))
			cmd := exec.Command("sleep", "infinity")
			test.pass(cmd, f)

			got, err := startProcess(t, cmd).UseOf(File{Name: "f", Number: stat.Ino})
			require.NoError(t, err)
			require.Equal(t, test.want, got)
		})
	}
}

func TestInspectionTimesOutOnlyWithoutProgress(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const descriptors = 5
		inspectSlowly := func(delay time.Duration) error {
			_, err := inspect(Thread(os.Getpid()), func(table *descriptorTable) bool {
				for range descriptors {
					time.Sleep(delay)
					table.flagsOf(File{Name: "f"}, "0")
				}
				return true
			})
			time.Sleep(descriptors * delay) // lets an abandoned query end
			return err
		}
		require.NoError(t, inspectSlowly(inspectTimeout/2))
		require.ErrorIs(t, inspectSlowly(2*inspectTimeout), ErrInspectTimeout)
	})
}

func TestShortageIsNotTakenForAnExit(t *testing.T) {
	self := Thread(os.Getpid())
	require.NoError(t, self.Status().Err())
	require.NoError(t, UnknownThread.Status().Err())

	var limit unix.Rlimit
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_NOFILE, &limit))
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Max: limit.Max}))
	status := self.Status()
	_, err := self.UseOf(File{Name: "f"})
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_NOFILE, &limit))

	require.ErrorIs(t, status.Err(), unix.EMFILE)
	require.ErrorIs(t, err, unix.EMFILE)
}

func TestHasSIGINT(t *testing.T) {
	const mainThread, otherThread = 10, 11
	for _, test := range []struct {
		name     string
		thread   Thread
		fields   procFields
		signaled bool
		want     bool
	}{
		{name: "for the process", thread: mainThread, fields: "ShdPnd:\t2", want: true},
		{name: "for the thread", thread: otherThread, fields: "SigPnd:\t2", want: true},
		{name: "left to the main thread", thread: otherThread, fields: "ShdPnd:\t2"},
		{name: "given to another thread", thread: otherThread, fields: "ShdPnd:\t2", signaled: true, want: true},
		{name: "blocked", thread: mainThread, fields: "ShdPnd:\t2\nSigBlk:\t2", signaled: true},
		{name: "all other signals", thread: mainThread, fields: "ShdPnd:\tfffffffffffffffd", signaled: true},
	} {
		status := Status{thread: test.thread, fields: "Tgid:\t10\n" + test.fields}
		require.Equal(t, test.want, status.hasSIGINT(test.signaled), test.name)
	}
}

func TestMayMap(t *testing.T) {
	self := Thread(os.Getpid())
	var executable unix.Stat_t
	require.NoError(t, unix.Stat("/proc/self/exe", &executable))
	require.True(t, self.mayMap(executable.Ino))
	const otherFile = 1 << 62
	require.False(t, self.mayMap(otherFile))
	require.True(t, UnknownThread.mayMap(otherFile))
}
