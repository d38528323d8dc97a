package rdma

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

func allocMemory(name string, size uint64, opt MemoryOptions) (*Memory, error) {
	if opt.HugePages {
		if m, err := allocReserved(name, roundUp(size, ReservedPageSize), opt); err == nil {
			return m, nil
		}
	}
	return allocRegular(name, roundUp(size, pageSize), opt)
}

// allocReserved takes its pages at once. Mapping them checks only the host's pool, so a process whose
// cgroup allows fewer, as in any pod that has not requested them, would get SIGBUS on first use.
func allocReserved(name string, size uint64, opt MemoryOptions) (*Memory, error) {
	m, err := mapMemory(name, size, opt, true)
	if err != nil {
		return nil, err
	}
	err = madvise(m.bytes, unix.MADV_POPULATE_WRITE)
	if errors.Is(err, unix.EINVAL) { // before Linux 5.14; this call ignores the NUMA policy of the mapping
		err = unix.Fallocate(m.fd, 0, 0, int64(size))
	}
	if err != nil {
		return nil, errors.Join(err, m.Free())
	}
	return m, nil
}

func allocRegular(name string, size uint64, opt MemoryOptions) (*Memory, error) {
	m, err := mapMemory(name, size, opt, false)
	if err == nil && opt.HugePages {
		_ = unix.Madvise(m.bytes, unix.MADV_HUGEPAGE) // a kernel without MADV_COLLAPSE may need it
	}
	return m, err
}

// MapMemory maps all of a memfd that another process has created, and asks for transparent huge pages.
// The file must be sealed against shrinking, which would crash this process. The caller may close fd.
func MapMemory(name string, fd int) (*Memory, error) {
	var stat unix.Stat_t
	seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0)
	if err != nil || seals&unix.F_SEAL_SHRINK == 0 || unix.Fstat(fd, &stat) != nil || stat.Size == 0 {
		return nil, fmt.Errorf("rdma: map memory %q: the file is empty or not sealed against shrinking", name)
	}
	size := roundUp(uint64(stat.Size), pageSize)
	b, unmap, err := mapGuarded(name, fd, size)
	if err != nil {
		return nil, err
	}
	_ = unix.Madvise(b, unix.MADV_HUGEPAGE) // as in allocRegular
	m := newMemory(name, b, -1)
	m.unmap = unmap
	return m, nil
}

// FormsHugePages reports whether the kernel forms transparent huge pages in a shareable region of
// DefaultRegionSize bytes. If such a page fits, FormsHugePages tries one, because the answer depends
// on the kernel's version, several settings and any seccomp filter.
func FormsHugePages() bool {
	if TransparentPageSize() > DefaultRegionSize {
		return false
	}
	m, err := allocRegular("kvd-huge-page", TransparentPageSize(), MemoryOptions{HugePages: true, Shareable: true})
	if err != nil {
		return false
	}
	defer func() { _ = m.Free() }()
	return collapse(m.bytes)
}

// GetsReservedPages reports whether this process can take a reserved huge page. It tries one, because a
// container cannot see the limits of the cgroups above it.
func GetsReservedPages() bool {
	m, err := allocReserved("kvd-huge-page", ReservedPageSize, MemoryOptions{})
	return err == nil && m.Free() == nil
}

// mapMemory allocates and maps the given number of bytes. Reserved huge pages always get a memfd.
func mapMemory(name string, size uint64, opt MemoryOptions, reserved bool) (*Memory, error) {
	fd := -1
	if opt.Shareable || reserved {
		var err error
		if fd, err = makeMemfd(name, size, reserved); err != nil {
			return nil, err
		}
	}
	release := func(err error) error {
		if fd >= 0 {
			err = errors.Join(err, unix.Close(fd))
		}
		return err
	}
	if reserved {
		if err := reservePages(fd, size); err != nil {
			return nil, release(fmt.Errorf("%w: reserve huge pages for %d bytes for %q: %w", ErrNoMemory, size, name, err))
		}
	}
	b, unmap, err := mapGuarded(name, fd, size)
	if err != nil {
		return nil, release(err)
	}
	if opt.Interleave {
		interleave(b)
	}
	if opt.Shareable {
		if err := sealMemfd(name, fd, opt.Writable); err != nil {
			return nil, release(errors.Join(err, unmap()))
		}
	} else {
		nameMapping(name, b)
	}

	m := newMemory(name, b, fd)
	m.reserved = reserved
	m.unmap = func() error {
		fd = m.fd // which TakeFD may have reset
		if err := release(unmap()); err != nil {
			return fmt.Errorf("rdma: free memory %q: %w", name, err)
		}
		return nil
	}
	return m, nil
}

// mapGuarded maps a file, or anonymous memory if fd is negative, between two guard pages, so that an
// overrun crashes instead of corrupting a neighboring exposed region.
func mapGuarded(name string, fd int, size uint64) (b []byte, unmap func() error, err error) {
	refused := func(step string, err error) error {
		return fmt.Errorf("%w: %s %d bytes for %q: %w", ErrNoMemory, step, size, name, err)
	}
	// The mapping is aligned to the size of its guard areas. Reserved huge pages require that, and
	// the kernel forms transparent ones only at multiples of their size.
	guard := uint64(ReservedPageSize)
	if huge := TransparentPageSize(); size >= huge {
		guard = huge
	}
	// Reserve the whole range first so that no other mapping can take the guard pages.
	whole := uintptr(size + 3*guard)
	base, err := unix.MmapPtr(-1, 0, nil, whole, unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, nil, refused("reserve address space of", err)
	}
	unmap = func() error { return unix.MunmapPtr(base, whole) }
	at := unsafe.Add(base, roundUp(uint64(uintptr(base))+guard, guard)-uint64(uintptr(base)))
	flags := unix.MAP_FIXED | unix.MAP_SHARED
	if fd < 0 {
		flags = unix.MAP_FIXED | unix.MAP_PRIVATE | unix.MAP_ANONYMOUS
	}
	if _, err := unix.MmapPtr(fd, 0, at, uintptr(size), unix.PROT_READ|unix.PROT_WRITE, flags); err != nil {
		return nil, nil, errors.Join(refused("map", err), unmap())
	}
	b = unsafe.Slice((*byte)(at), size)
	// Exclude the memory from forks, because copy-on-write would move pages that a NIC is reading.
	// Exclude it from core dumps, which would be huge and contain user data. Both calls are best
	// effort.
	_ = unix.Madvise(b, unix.MADV_DONTFORK)
	_ = unix.Madvise(b, unix.MADV_DONTDUMP)
	return b, unmap, nil
}

// reservePages takes a file's huge pages from the pool. They stay with the file. Leaving that to a
// MAP_FIXED mapping is unsafe: if the pool is short, it fails after removing what was at its address,
// and another thread may then map something into the hole.
func reservePages(fd int, size uint64) error {
	at, err := unix.MmapPtr(fd, 0, nil, uintptr(size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return err
	}
	return unix.MunmapPtr(at, uintptr(size))
}

func makeMemfd(name string, size uint64, reserved bool) (int, error) {
	flags := unix.MFD_CLOEXEC | unix.MFD_ALLOW_SEALING
	if reserved {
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

// sealMemfd prevents holders of fd from resizing the file, which would crash the owner, and unless it is
// writable, from modifying it. Existing writable mappings keep working, so the owner must map the file
// first.
func sealMemfd(name string, fd int, writable bool) error {
	seals := unix.F_SEAL_GROW | unix.F_SEAL_SHRINK | unix.F_SEAL_SEAL
	if !writable {
		seals |= unix.F_SEAL_FUTURE_WRITE
	}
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

// madvise is a variable so that tests can imitate older kernels.
var madvise = unix.Madvise

// collapse maps b, an aligned range of TransparentPageSize bytes, as one huge page if possible.
//
// MADV_COLLAPSE (Linux 6.1) works without reserved huge pages and with the default shmem_enabled
// setting, but it rejects a range that has no page yet. An older kernel makes a huge page only on the
// first fault, which then brings in the whole range. All calls are best effort.
func collapse(b []byte) (isHuge bool) {
	if errors.Is(madvise(b[:1], unix.MADV_POPULATE_WRITE), unix.EINVAL) {
		// Before Linux 5.14, only an access faults a page in. This one changes nothing.
		atomic.AddUint32((*uint32)(unsafe.Pointer(&b[0])), 0)
	}
	err := madvise(b, unix.MADV_COLLAPSE)
	return err == nil || (errors.Is(err, unix.EINVAL) && isResident(b))
}

// faultIn maps all pages of b. It has no effect before Linux 5.14.
func faultIn(b []byte) { _ = madvise(b, unix.MADV_POPULATE_WRITE) }

// isResident reports whether all pages of b are in memory.
func isResident(b []byte) bool {
	pages := make([]byte, len(b)/os.Getpagesize())
	_, _, errno := unix.Syscall(unix.SYS_MINCORE,
		uintptr(unsafe.Pointer(&b[0])), uintptr(len(b)), uintptr(unsafe.Pointer(&pages[0])))
	return errno == 0 && !slices.ContainsFunc(pages, func(state byte) bool { return state&1 == 0 })
}
