package diskcache

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"
)

// bypassPageCache turns on direct I/O. If the file system does not support it, I/O stays buffered.
func bypassPageCache(f vfs.File) {
	if f.Fd() == vfs.InvalidFd {
		return
	}
	if flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0); err == nil {
		_, _ = unix.FcntlInt(f.Fd(), unix.F_SETFL, flags|unix.O_DIRECT)
	}
}
