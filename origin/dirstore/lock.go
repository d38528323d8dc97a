package dirstore

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// Locking a directory
//
// A file system has no conditional rename, so a direct writer checks a key's version and changes the
// key while it has locked the key's directory. Network file systems enforce a lock on the directory
// itself only within a host. Between hosts, they enforce fcntl locks on regular files that are open
// for writing. The key's own file would not do, because programs lock it too and it may not exist.
// A writer therefore uses a hidden lock file, which exists only during the change:
//
//  1. It locks the directory with flock. The writers of one host thus wait in the kernel, and only
//     one of them has the lock file open.
//  2. It opens or creates the lock file, and locks that file.
//  3. It makes its host discard the directory's cached entries.
//  4. It checks that the lock file still has its name. If not, the previous holder has removed the
//     file, and the writer starts over.
//  5. It checks the version, makes its change, removes the lock file's name, and closes the file.
//
// Without step 3, a lock would not be enough on NFS. For example, host A has looked up a log, and
// host B then renames a longer one over it. For up to a minute, the name still leads A to the old
// file, so A would find the version that it expects, and undo B's append.
//
// The file system releases the lock of a writer that has crashed, and the next writer uses and
// removes its lock file.
//
// A permanent lock file would keep an empty directory from disappearing. If the lock were an
// exclusive create, only a timer could free it after a crash.

const (
	lockName = layout.TempPrefix + "lock"
	// releasedLockName is the name of a lock file while it is being closed. NFS renames an open file
	// that is removed to .nfsXXXX, which listings would show.
	releasedLockName = layout.TempPrefix + "released"
)

var errNoLocks = fmt.Errorf("%w: the file system refuses locks, without which a write could undo another host's; "+
	"mount Lustre with the option flock, run the lock service of NFS, or write through a cluster", origin.ErrMisconfigured)

// errLockFileGone means that the previous holder has removed the lock file that a writer has found.
var errLockFileGone = errors.New("the lock file was removed")

// A dirLock excludes the direct writers of all hosts from a directory.
type dirLock struct {
	root *os.Root
	path string // of dir in root
	dir  *os.File
	file *os.File
}

// lockDir waits for the lock of a directory. The caller must release it.
func (d *dirDriver) lockDir(root *os.Root, name string) (*dirLock, error) {
	for {
		dir, err := d.openToRead(root, name)
		if err != nil {
			return nil, err
		}
		l := &dirLock{root: root, path: name, dir: dir}
		err = classifyWriteError(l.lock())
		if err == nil {
			return l, nil
		}
		_ = dir.Close()
		if errors.Is(err, origin.ErrUnavailable) {
			return nil, origin.Answered(err) // the change has not begun
		}
		if !errors.Is(err, errLockFileGone) {
			return nil, err
		}
	}
}

// lock performs steps 1 to 4, and sets l.file.
func (l *dirLock) lock() error {
	if err := waitForLock(l.dir, func() error { return unix.Flock(int(l.dir.Fd()), unix.LOCK_EX) }); err != nil {
		return err
	}
	f, err := l.openLockFile()
	if err != nil {
		return err
	}
	if err := l.acquire(f); err != nil {
		_ = f.Close()
		return err
	}
	l.file = f
	return nil
}

func (l *dirLock) lockPath() string { return path.Join(l.path, lockName) }

func (l *dirLock) openLockFile() (*os.File, error) {
	f, err := l.root.OpenFile(l.lockPath(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666)
	if err == nil {
		// Other users who write to the directory must be able to open the file, whatever the umask.
		// A file system that refuses the change has one mode for all files.
		_ = f.Chmod(0o666)
		return f, nil
	}
	if !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	if err := refreshEntries(l.dir); err != nil {
		return nil, err
	}
	// A symbolic link or a FIFO under this name must neither be followed nor block the call.
	const flags = unix.O_WRONLY | unix.O_NOFOLLOW | unix.O_NONBLOCK | unix.O_CLOEXEC
	fd, err := unix.Openat(int(l.dir.Fd()), lockName, flags, 0)
	if isGone(err) {
		return nil, errLockFileGone
	}
	if err != nil {
		// Another user may have created the file and not yet changed its mode, so the caller retries.
		return nil, fmt.Errorf("%w: open %s: %w; remove that file if no kvd is writing to its directory",
			origin.ErrUnavailable, l.lockPath(), err)
	}
	return os.NewFile(uintptr(fd), l.lockPath()), nil
}

// acquire locks f. It returns errLockFileGone if f is no longer the directory's lock file by then.
func (l *dirLock) acquire(f *os.File) error {
	wholeFile := unix.Flock_t{Type: unix.F_WRLCK}
	err := waitForLock(f, func() error { return unix.FcntlFlock(f.Fd(), setLockAndWait, &wholeFile) })
	if isGone(err) {
		return errLockFileGone
	}
	if err != nil {
		return err
	}
	if err := refreshEntries(l.dir); err != nil {
		return err
	}
	locked, lockedErr := f.Stat()
	named, namedErr := l.root.Lstat(l.lockPath())
	if err := cmp.Or(lockedErr, namedErr); err != nil && !isGone(err) {
		return err
	}
	if lockedErr != nil || namedErr != nil || !os.SameFile(locked, named) {
		return errLockFileGone
	}
	return nil
}

// release removes the lock file and unlocks the directory. It ignores errors, because the next writer
// can use a lock file that remains, such as another user's in a directory with the sticky bit.
func (l *dirLock) release() {
	released := path.Join(l.path, releasedLockName)
	_ = l.root.Rename(l.lockPath(), released)
	_ = l.file.Close()
	_ = l.root.Remove(released)
	_ = l.dir.Close()
}

// isGone reports whether err means that a file was removed, possibly by another host.
func isGone(err error) bool { return errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ESTALE) }

// waitForLock calls lock, which locks f, until no signal interrupts it.
func waitForLock(f *os.File, lock func() error) error {
	err := lock()
	for errors.Is(err, unix.EINTR) {
		err = lock()
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.ENOLCK), errors.Is(err, errors.ErrUnsupported):
		return errNoLocks
	}
	return &fs.PathError{Op: "lock", Path: f.Name(), Err: err}
}

// refreshEntries makes the host see what other hosts have changed in a directory. It sets the
// directory's time, as the coming change will anyway. An NFS server answers with the directory's
// current attributes, and the client discards its cached entries if those attributes have changed.
func refreshEntries(dir *os.File) error {
	err := unix.UtimesNanoAt(int(dir.Fd()), ".", nil, 0)
	// NFS lets everyone who may write to the directory do this. Other file systems may refuse.
	if err == nil || errors.Is(err, fs.ErrPermission) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return &fs.PathError{Op: "utimes", Path: dir.Name(), Err: err}
}
