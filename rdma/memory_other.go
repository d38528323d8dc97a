//go:build !linux

package rdma

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// allocMemory maps anonymous memory. It ignores the options, which require Linux.
func allocMemory(name string, size uint64, _ MemoryOptions) (*Memory, error) {
	size = roundUp(size, pageSize)
	b, err := unix.Mmap(-1, 0, int(size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, fmt.Errorf("%w: map %d bytes for %q: %w", ErrNoMemory, size, name, err)
	}
	m := newMemory(name, b, -1)
	m.unmap = func() error { return unix.Munmap(b) }
	return m, nil
}

func collapse([]byte) (isHuge bool) { return false }

func faultIn([]byte) {}

// FormsHugePages reports whether the kernel forms transparent huge pages in a shareable region of
// DefaultRegionSize bytes.
func FormsHugePages() bool { return false }

// GetsReservedPages reports whether this process can take a reserved huge page.
func GetsReservedPages() bool { return false }
