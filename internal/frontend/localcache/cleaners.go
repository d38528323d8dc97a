package localcache

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// On many systems, systemd-tmpfiles deletes the files in /var/tmp that nobody has used for 30 days, one by one. That
// would take the lock and the sockets from a running cache, and leave a stopped one with a part of its database. It
// spares a directory that is locked, and a file that has the sticky bit.

// KeepWhileOpen keeps cleaners out of the directory until Close. It fails while one is inside, so repeat it.
func (d *Dir) KeepWhileOpen() error {
	return syscall.Flock(int(d.file.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
}

// KeepFiles keeps cleaners from ever deleting the files that are now under a path, as far as it can.
func KeepFiles(path string) {
	_ = filepath.WalkDir(path, func(name string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return nil
		}
		if info, err := entry.Info(); err == nil && info.Mode()&fs.ModeSticky == 0 {
			_ = os.Chmod(name, info.Mode()|fs.ModeSticky)
		}
		return nil
	})
}
