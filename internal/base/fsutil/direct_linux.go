package fsutil

import (
	"runtime"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"
)

// SetDirect turns direct I/O, which bypasses the page cache, on or off. It reports whether it
// succeeded; not every file system supports direct I/O.
func SetDirect(f vfs.File, on bool) bool {
	if f.Fd() == vfs.InvalidFd {
		return false
	}
	flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
	if err != nil {
		return false
	}
	flags &^= unix.O_DIRECT
	if on {
		flags |= unix.O_DIRECT
	}
	_, err = unix.FcntlInt(f.Fd(), unix.F_SETFL, flags)
	return err == nil
}

// NewBuffer allocates a Buffer, which is freed once it is unreachable.
func NewBuffer() *Buffer {
	mapping, err := unix.Mmap(-1, 0, 2*BufferSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		return newHeapBuffer()
	}
	b := &Buffer{align(mapping, BufferSize, BufferSize)}
	_ = unix.Madvise(b.Bytes, unix.MADV_HUGEPAGE) // a failure affects only performance
	runtime.AddCleanup(b, func(mapping []byte) { _ = unix.Munmap(mapping) }, mapping)
	return b
}
