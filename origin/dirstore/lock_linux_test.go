package dirstore

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// tryLockFile stands for another host, which sees fcntl locks but not the lock on a directory.
func tryLockFile(t *testing.T, name string) (*os.File, error) {
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o666)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f, unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK})
}

func directDriver(t *testing.T) (*dirDriver, *os.Root) {
	root, err := os.OpenRoot(t.TempDir())
	require.NoError(t, err)
	t.Cleanup(func() { _ = root.Close() })
	return &dirDriver{store: root.Name(), direct: true, calls: make(chan struct{}, maxFileCalls)}, root
}

func TestDirectChangeExcludesOtherHosts(t *testing.T) {
	d, root := directDriver(t)
	lister := open(t, New(root.Name()), "")
	lister.UseWithoutCluster()
	require.NoError(t, d.ifVersion(root, "log", "", func() error {
		f, err := tryLockFile(t, filepath.Join(root.Name(), lockName))
		require.ErrorIs(t, err, unix.EAGAIN)
		info, err := f.Stat()
		require.NoError(t, err)
		require.Equal(t, fs.FileMode(0o666), info.Mode(), "other users must be able to lock the file")

		for obj, err := range lister.List(t.Context(), "", "") {
			require.NoError(t, err)
			require.Fail(t, "a listing shows "+obj.Key)
		}
		return nil
	}))
	left, err := os.ReadDir(root.Name())
	require.NoError(t, err)
	require.Empty(t, left)
}

// A writer that has waited for a lock file must not rely on it after its holder has removed it.
func TestRemovedLockFileLocksNothing(t *testing.T) {
	for name, replaced := range map[string]bool{"removed": false, "replaced": true} {
		t.Run(name, func(t *testing.T) {
			d, root := directDriver(t)
			holder, err := d.lockDir(root, ".")
			require.NoError(t, err)
			dir, err := root.Open(".")
			require.NoError(t, err)
			defer dir.Close()
			waiter := &dirLock{root: root, path: ".", dir: dir}
			f, err := waiter.openLockFile()
			require.NoError(t, err)
			defer f.Close()

			holder.release()
			if replaced {
				require.NoError(t, root.WriteFile(lockName, nil, 0o666))
			}
			require.ErrorIs(t, waiter.acquire(f), errLockFileGone)
		})
	}
}

func TestDirectChangeChecksTheVersionAfterAnotherHostsChange(t *testing.T) {
	d, root := directDriver(t)
	theirs, err := tryLockFile(t, filepath.Join(root.Name(), lockName))
	require.NoError(t, err)
	info, err := theirs.Stat()
	require.NoError(t, err)
	result := make(chan error, 1)
	go func() { result <- d.ifVersion(root, "log", "", func() error { return nil }) }()
	waiting := regexp.MustCompile(fmt.Sprintf(`-> OFDLCK .*:%d `, idOf(info).inode))
	testutil.Eventually(t, "the writer waits or ends", func() bool {
		locks, _ := os.ReadFile("/proc/locks")
		return len(result) > 0 || waiting.Match(locks)
	})

	require.NoError(t, root.WriteFile("log", []byte("theirs"), 0o666))
	require.NoError(t, root.Remove(lockName))
	require.NoError(t, theirs.Close())
	require.ErrorIs(t, <-result, origin.ErrChanged)
}

func TestLockFileOfACrashedWriterIsRemoved(t *testing.T) {
	d, root := directDriver(t)
	require.NoError(t, root.Mkdir("run", 0o777))
	require.NoError(t, root.WriteFile("run/"+lockName, nil, 0o666))
	require.ErrorIs(t, d.Delete(t.Context(), origin.Write{Key: "run/deleted", Replaces: "old"}), origin.ErrChanged)
	require.NoDirExists(t, filepath.Join(root.Name(), "run"))
}

func TestLockFileIsNotOpenedThroughALink(t *testing.T) {
	d, root := directDriver(t)
	require.NoError(t, root.Symlink("target", lockName))
	_, err := d.lockDir(root, ".")
	require.ErrorIs(t, err, unix.ELOOP)
	require.NoFileExists(t, filepath.Join(root.Name(), "target"))
}

func TestRefusedLockIsAnError(t *testing.T) {
	for _, refusal := range []unix.Errno{unix.ENOLCK, unix.ENOSYS, unix.EOPNOTSUPP} {
		require.ErrorIs(t, waitForLock(os.Stdin, func() error { return refusal }), origin.ErrMisconfigured, refusal)
	}
}

func TestDirectChangeOfAFileExcludesOtherProcesses(t *testing.T) {
	root, err := os.OpenRoot(t.TempDir())
	require.NoError(t, err)
	defer root.Close()
	require.NoError(t, root.Mkdir("run", 0o777))
	// A lock belongs to an open file, so this one stands for a process with the URL of the subdirectory.
	rival, err := root.Open("run")
	require.NoError(t, err)
	defer rival.Close()
	tryLock := func() error { return unix.Flock(int(rival.Fd()), unix.LOCK_SH|unix.LOCK_NB) }

	d := &dirDriver{store: root.Name(), direct: true}
	require.ErrorIs(t, d.ifVersion(root, "run/log", "", tryLock), unix.EWOULDBLOCK)
	require.ErrorIs(t, d.ifVersion(root, "run/log", "other", tryLock), origin.ErrChanged)
	require.NoError(t, tryLock())
}
