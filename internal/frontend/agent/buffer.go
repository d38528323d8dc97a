//go:build linux

package agent

import (
	"errors"
	"fmt"
	"log/slog"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/api/kvd"
)

// buffer is memory that the agent shares with the Python client of one connection. The zero value
// is an empty buffer.
type buffer struct {
	mem        []byte
	deregister func() error // undoes the RDMA registration; nil if registration failed
}

// alloc replaces the buffer's memory and returns a file descriptor for it, which the caller must
// close. The memory is a memfd, so it does not count against /dev/shm and cannot outlive its users.
func (b *buffer) alloc(size int, owner *backend) (fd int, err error) {
	b.free()
	if fd, err = unix.MemfdCreate("kvd-buffer", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING); err != nil {
		return -1, fmt.Errorf("%w: create shared memory: %w", kvd.ErrExhausted, err)
	}
	if b.mem, err = mapSealed(fd, size); err != nil {
		err = fmt.Errorf("%w: map %d bytes of shared memory: %w", kvd.ErrExhausted, size, err)
		return -1, errors.Join(err, unix.Close(fd))
	}
	if b.deregister, err = owner.client.RegisterMemory(b.mem); err != nil {
		owner.pinWarn.Do(func() {
			owner.log.Warn("failed to register a buffer; RDMA reads will need a copy", slog.Any("err", err))
		})
	}
	return fd, nil
}

// mapSealed sets the size of a memfd, seals it and maps it. Without the seal, one client could
// crash the agent by truncating the file.
func mapSealed(fd, size int) ([]byte, error) {
	if err := unix.Ftruncate(fd, int64(size)); err != nil {
		return nil, err
	}
	const seals = unix.F_SEAL_SHRINK | unix.F_SEAL_GROW | unix.F_SEAL_SEAL
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals); err != nil {
		return nil, err
	}
	return unix.Mmap(fd, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
}

// free unmaps the buffer in the agent. The contents remain valid in the Python process, which has
// its own mapping.
func (b *buffer) free() {
	if b.deregister != nil {
		_ = b.deregister()
	}
	if b.mem != nil {
		_ = unix.Munmap(b.mem)
	}
	*b = buffer{}
}
