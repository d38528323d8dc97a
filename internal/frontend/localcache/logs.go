package localcache

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// LogDir returns the directory for the logs of mounts, which may not exist.
func LogDir(root string) string { return filepath.Join(root, "logs") }

// OpenLog opens a mount's log for appending, with a shared lock. The mount inherits that, which shows
// [RemoveUnusedLog] in any container that the log is in use.
func OpenLog(path string) (*os.File, error) {
	for {
		log, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o600)
		if err != nil {
			return nil, err
		}
		_ = syscall.Flock(int(log.Fd()), syscall.LOCK_SH) // a file system without locks can still hold a log
		if isAt(log, path) {
			return log, nil
		}
		// The log was removed before this process had the lock.
		_ = log.Close()
	}
}

// RemoveUnusedLog deletes a log, unless a mount has it open.
func RemoveUnusedLog(path string) error {
	log, err := os.OpenFile(path, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	err = syscall.Flock(int(log.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) || !isAt(log, path) {
		return nil
	}
	return os.RemoveAll(path) // without locks, another process may have removed it by now
}
