package rdma

import (
	"errors"
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

func allocMemory(name string, size uint64, opt MemoryOptions) (*Memory, error) {
	var hugeErr error
	if opt.HugePages {
		m, err := mapMemory(name, roundUp(size, HugePageSize), opt.Shareable, true)
		if err == nil {
			return m, nil
		}
		hugeErr = err
	}
	m, err := mapMemory(name, roundUp(size, uint64(os.Getpagesize())), opt.Shareable, false)
	if err != nil {
		return nil, err
	}
	m.hugeErr = hugeErr
	if hugeErr != nil {
		// Fall back to transparent huge pages, if enabled.
		_ = unix.Madvise(m.bytes, unix.MADV_HUGEPAGE)
	}
	return m, nil
}

// mapMemory maps the given number of bytes between two guard pages, so that an overrun crashes
// instead of corrupting a neighboring exposed region.
func mapMemory(name string, size uint64, shareable, huge bool) (*Memory, error) {
	refused := func(step string, err error) error {
		return fmt.Errorf("%w: %s %d bytes for %q: %w", ErrNoMemory, step, size, name, err)
	}
	fd := -1
	if shareable {
		var err error
		if fd, err = makeMemfd(name, size, huge); err != nil {
			return nil, err
		}
	}
	release := func(err error) error {
		if fd >= 0 {
			err = errors.Join(err, unix.Close(fd))
		}
		return err
	}
	// The mapping is aligned to the size of its guard areas. Use the huge page size so that the
	// kernel can later merge regular pages into huge ones.
	const guard = HugePageSize
	// Reserve the whole range first so that no other mapping can take the guard pages.
	whole := uintptr(size + 3*guard)
	base, err := unix.MmapPtr(-1, 0, nil, whole, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, release(refused("reserve address space of", err))
	}
	at := unsafe.Add(base, roundUp(uint64(uintptr(base))+guard, guard)-uint64(uintptr(base)))
	flags := unix.MAP_FIXED
	switch {
	case shareable:
		flags |= unix.MAP_SHARED
	case huge:
		flags |= unix.MAP_PRIVATE | unix.MAP_ANONYMOUS | unix.MAP_HUGETLB | unix.MAP_HUGE_2MB
	default:
		flags |= unix.MAP_PRIVATE | unix.MAP_ANONYMOUS
	}
	if _, err := unix.MmapPtr(fd, 0, at, uintptr(size), unix.PROT_READ|unix.PROT_WRITE, flags); err != nil {
		return nil, release(errors.Join(refused("map", err), unix.MunmapPtr(base, whole)))
	}
	b := unsafe.Slice((*byte)(at), size)
	if shareable {
		if err := sealMemfd(name, fd); err != nil {
			return nil, release(errors.Join(err, unix.MunmapPtr(base, whole)))
		}
	} else {
		nameMapping(name, b)
	}
	// Exclude the memory from forks, because copy-on-write would move pages that a NIC is reading.
	// Exclude it from core dumps, which would be huge and contain user data. Both calls are best
	// effort.
	_ = unix.Madvise(b, unix.MADV_DONTFORK)
	_ = unix.Madvise(b, unix.MADV_DONTDUMP)
	return &Memory{
		name:  name,
		size:  size,
		bytes: b,
		fd:    fd,
		huge:  huge,
		unmap: func() error {
			if err := release(unix.MunmapPtr(base, whole)); err != nil {
				return fmt.Errorf("rdma: free memory %q: %w", name, err)
			}
			return nil
		},
	}, nil
}

func makeMemfd(name string, size uint64, huge bool) (int, error) {
	flags := unix.MFD_CLOEXEC | unix.MFD_ALLOW_SEALING
	if huge {
		flags |= unix.MFD_HUGETLB | unix.MFD_HUGE_2MB
	}
	fd, err := unix.MemfdCreate(name, flags)
	if err != nil {
		return -1, fmt.Errorf("%w: create memfd %q: %w", ErrNoMemory, name, err)
	}
	if err := unix.Ftruncate(fd, int64(size)); err != nil {
		return -1, errors.Join(fmt.Errorf("%w: reserve %d bytes for %q: %w", ErrNoMemory, size, name, err), unix.Close(fd))
	}
	return fd, nil
}

// sealMemfd prevents holders of fd from modifying the file in any way. Existing writable mappings
// keep working, so the owner must map the file first.
func sealMemfd(name string, fd int) error {
	seals := unix.F_SEAL_GROW | unix.F_SEAL_SHRINK | unix.F_SEAL_FUTURE_WRITE | unix.F_SEAL_SEAL
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals); err != nil {
		return fmt.Errorf("%w: seal memory %q (requires Linux 5.1 or later): %w", ErrUnsupported, name, err)
	}
	return nil
}

// nameMapping labels anonymous memory as [anon:name] in /proc/PID/maps. It is best effort: the
// kernel feature is optional and rejects some characters.
func nameMapping(name string, b []byte) {
	const longest = 79
	p, err := unix.BytePtrFromString(name[:min(len(name), longest)])
	if err != nil {
		return
	}
	_ = unix.Prctl(unix.PR_SET_VMA, unix.PR_SET_VMA_ANON_NAME,
		uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)), uintptr(unsafe.Pointer(p)))
}

// populate maps b, an aligned range of at most HugePageSize bytes, as one huge page if possible.
//
// MADV_COLLAPSE (Linux 6.1) works without reserved huge pages and with the default shmem_enabled
// setting, but it rejects a range that has no page yet. All calls are best effort.
func populate(b []byte) {
	_ = unix.Madvise(b[:1], unix.MADV_POPULATE_WRITE)
	_ = unix.Madvise(b, unix.MADV_COLLAPSE)
	_ = unix.Madvise(b, unix.MADV_POPULATE_WRITE)
}
