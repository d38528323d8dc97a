package revisionfile

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// renameNoReplace is like [os.Rename], but fails with [os.ErrExist] if newPath exists.
func renameNoReplace(oldPath, newPath string) error {
	err := unix.Renameat2(unix.AT_FDCWD, oldPath, unix.AT_FDCWD, newPath, unix.RENAME_NOREPLACE)
	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS) { // NFS, for one, lacks the flag
		return renameByLink(oldPath, newPath)
	}
	if err != nil {
		return &os.LinkError{Op: "rename", Old: oldPath, New: newPath, Err: err}
	}
	return nil
}
