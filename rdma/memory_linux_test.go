package rdma

import (
	"bytes"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A peer that holds the file descriptor must have no way to modify the memory.
func TestMemorySealed(t *testing.T) {
	m, err := AllocMemory("kvd-sealed", 8192, MemoryOptions{Shareable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	copy(m.Bytes(), "before")

	ro, err := unix.Mmap(m.FD(), 0, 8192, unix.PROT_READ, unix.MAP_SHARED)
	require.NoError(t, err, "a read-only mapping")
	defer func() { require.NoError(t, unix.Munmap(ro)) }()
	require.Equal(t, "before", string(ro[:6]))
	copy(m.Bytes(), "after!")
	require.Equal(t, "after!", string(ro[:6]), "the owner's writes must be visible")

	again, err := os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", m.FD()), os.O_RDWR, 0)
	require.NoError(t, err)
	defer func() { require.NoError(t, again.Close()) }()
	for name, fd := range map[string]int{"the descriptor": m.FD(), "reopened through /proc": int(again.Fd())} {
		_, err := unix.Mmap(fd, 0, 8192, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		require.ErrorIs(t, err, unix.EPERM, "%s: creating a writable mapping must fail", name)
		_, err = unix.Pwrite(fd, []byte("x"), 0)
		require.ErrorIs(t, err, unix.EPERM, "%s: writing must fail", name)
		require.ErrorIs(t, unix.Ftruncate(fd, 4096), unix.EPERM, "%s: shrinking the file must fail", name)
		require.ErrorIs(t, unix.Ftruncate(fd, 1<<20), unix.EPERM, "%s: growing the file must fail", name)
		require.ErrorIs(t, unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, 4096),
			unix.EPERM, "%s: punching a hole must fail", name)
		_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_WRITE)
		require.ErrorIs(t, err, unix.EPERM, "%s: adding a seal must fail", name)
	}
	require.ErrorIs(t, unix.Mprotect(ro, unix.PROT_READ|unix.PROT_WRITE), unix.EACCES,
		"making a read-only mapping writable must fail")
	require.ErrorIs(t, unix.Madvise(ro, unix.MADV_REMOVE), unix.EACCES, "punching a hole through a mapping must fail")
	require.Equal(t, "after!", string(m.Bytes()[:6]))

	cloexec, err := unix.FcntlInt(uintptr(m.FD()), unix.F_GETFD, 0)
	require.NoError(t, err)
	require.NotZero(t, cloexec&unix.FD_CLOEXEC, "child processes must not inherit the descriptor")
}

func TestMemoryFreeReleases(t *testing.T) {
	m, err := AllocMemory("kvd-released", 8192, MemoryOptions{Shareable: true})
	require.NoError(t, err)
	require.Contains(t, maps(t), "kvd-released")
	fd := m.FD()
	require.NoError(t, m.Free())
	require.NotContains(t, maps(t), "kvd-released")
	_, err = unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
	require.ErrorIs(t, err, unix.EBADF)
}

func TestMemoryNameInMaps(t *testing.T) {
	for _, shareable := range []bool{true, false} {
		m, err := AllocMemory("kvd-visible-name", 4096, MemoryOptions{Shareable: shareable})
		require.NoError(t, err)
		shows := strings.Contains(maps(t), "kvd-visible-name")
		if shareable {
			require.True(t, shows)
		} else if !shows {
			t.Log("this kernel does not name anonymous memory")
		}
		require.NoError(t, m.Free())
	}
}

func TestMemoryExcludedFromForkAndDump(t *testing.T) {
	for _, shareable := range []bool{true, false} {
		m, err := AllocMemory("kvd-dontfork", 4096, MemoryOptions{Shareable: shareable})
		require.NoError(t, err)
		smaps, err := os.ReadFile("/proc/self/smaps")
		require.NoError(t, err)
		start := fmt.Appendf(nil, "%x-", uintptr(unsafe.Pointer(&m.Bytes()[0])))
		i := bytes.Index(smaps, append([]byte("\n"), start...))
		require.GreaterOrEqual(t, i, 0)
		flags := smaps[i:]
		flags = flags[bytes.Index(flags, []byte("VmFlags:")):]
		flags = flags[:bytes.IndexByte(flags, '\n')]
		require.Contains(t, string(flags), " dc", "the mapping must not be copied on fork")
		require.Contains(t, string(flags), " dd", "the mapping must be excluded from core dumps")
		require.NoError(t, m.Free())
	}
}

func TestMemoryGuardPages(t *testing.T) {
	for _, opt := range []MemoryOptions{{}, {Shareable: true}, {HugePages: true}} {
		m, err := AllocMemory("kvd-guarded", 8192, opt)
		require.NoError(t, err)
		first := uintptr(unsafe.Pointer(&m.Bytes()[0]))
		guards := 0
		for line := range strings.Lines(maps(t)) {
			var lo, hi uintptr
			var perms string
			_, err := fmt.Sscanf(line, "%x-%x %s", &lo, &hi, &perms)
			require.NoError(t, err, line)
			if hi == first || lo == first+uintptr(m.Size()) {
				require.Equal(t, "---p", perms, "%s", line)
				guards++
			}
		}
		require.Equal(t, 2, guards)
		require.NoError(t, m.Free())
	}
}

func maps(t *testing.T) string {
	b, err := os.ReadFile("/proc/self/maps")
	require.NoError(t, err)
	return string(b)
}

// Populate keeps the contents and leaves every page of the range resident, and no other.
func TestPopulate(t *testing.T) {
	m, err := AllocMemory("populated", 3*populateStep+4096, MemoryOptions{Shareable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	if unix.Madvise(m.Bytes()[populateStep:populateStep+1], unix.MADV_POPULATE_WRITE) != nil {
		t.Skip("MADV_POPULATE_WRITE needs Linux 5.14")
	}
	allocated := func() int64 {
		var st unix.Stat_t
		require.NoError(t, unix.Fstat(m.FD(), &st))
		return st.Blocks * 512
	}
	m.Bytes()[populateStep] = 42
	m.Populate(populateStep-1, 2)
	require.EqualValues(t, 2*populateStep, allocated())
	m.Populate(0, m.Size())
	require.GreaterOrEqual(t, allocated(), int64(m.Size()))
	require.EqualValues(t, 42, m.Bytes()[populateStep])
}

func TestTransparentPageSize(t *testing.T) {
	text, err := os.ReadFile("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size")
	if err != nil {
		t.Skip("the kernel has no transparent huge pages: ", err)
	}
	require.Equal(t, strings.TrimSpace(string(text)), fmt.Sprint(TransparentPageSize()))
}

// On a kernel with pages of 64 KiB, Populate asks for aligned huge pages of 512 MiB, but not on
// behalf of a small range.
func TestPopulateWithLargePages(t *testing.T) {
	const huge = 512 << 20
	var collapsed [][]byte
	faultedBytes := 0
	defer func(actual uint64) { pageSize = actual }(pageSize)
	pageSize = 64 << 10
	defer func() { madvise = unix.Madvise }()
	madvise = func(b []byte, advice int) error {
		if advice == unix.MADV_COLLAPSE {
			collapsed = append(collapsed, b)
			return unix.ENOMEM
		}
		faultedBytes += len(b)
		return nil
	}
	m, err := AllocMemory("large-pages", huge+populateStep, MemoryOptions{Shareable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()

	m.Populate(0, 1)
	require.Zero(t, len(collapsed))
	require.Equal(t, populateStep, faultedBytes)

	m.Populate(0, m.Size())
	require.Equal(t, 1, len(collapsed))
	require.Equal(t, huge, len(collapsed[0]))
	require.Zero(t, uintptr(unsafe.Pointer(&collapsed[0][0]))%huge)
	require.Equal(t, m.Size(), m.SmallPageBytes())
}

// On a kernel with pages of 64 KiB, a region has small pages even if the kernel grants every request
// for a huge page.
func TestRegionSmallerThanHugePage(t *testing.T) {
	defer func(actual uint64) { pageSize = actual }(pageSize)
	pageSize = 64 << 10
	calls := 0
	defer func() { madvise = unix.Madvise }()
	madvise = func([]byte, int) error {
		calls++
		return nil
	}
	require.False(t, FormsHugePages())
	require.Zero(t, calls, "a probe would clear 512 MiB")

	m, err := AllocMemory("region", DefaultRegionSize, MemoryOptions{Shareable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	m.Populate(0, 1)
	require.EqualValues(t, populateStep, m.SmallPageBytes())
	m.Populate(0, m.Size())
	require.Equal(t, m.Size(), m.SmallPageBytes())
}

// Reserved pages of ReservedPageSize are used even if the kernel's default huge page has another
// size, as it does in "make test-arm64".
func TestReservedHugePages(t *testing.T) {
	count := func(name string) (n int) {
		text, _ := os.ReadFile("/sys/kernel/mm/hugepages/hugepages-2048kB/" + name)
		_, _ = fmt.Sscan(string(text), &n)
		return n
	}
	for _, shareable := range []bool{true, false} {
		available := count("free_hugepages") > count("resv_hugepages")
		m, err := AllocMemory("huge", ReservedPageSize, MemoryOptions{HugePages: true, Shareable: shareable})
		require.NoError(t, err)
		if available {
			require.True(t, m.reserved)
		}
		require.NoError(t, m.Free())
	}
}

// hugeMappedBytes returns how much of m the kernel says that it maps with transparent huge pages.
func hugeMappedBytes(t *testing.T, m *Memory) (size uint64) {
	smaps, err := os.ReadFile("/proc/self/smaps")
	require.NoError(t, err)
	_, mapping, found := strings.Cut(string(smaps), fmt.Sprintf("\n%x-", uintptr(unsafe.Pointer(&m.Bytes()[0]))))
	require.True(t, found)
	for _, field := range []string{"AnonHugePages:", "ShmemPmdMapped:"} {
		_, value, _ := strings.Cut(mapping, field)
		var kib uint64
		_, err = fmt.Sscan(value, &kib)
		require.NoError(t, err)
		size += kib << 10
	}
	return size
}

// SmallPageBytes agrees with the kernel, whichever calls that has.
func TestSmallPageBytes(t *testing.T) {
	size := 2 * TransparentPageSize()
	for kernel, missing := range map[string][]int{
		"6.1":  nil,
		"5.15": {unix.MADV_COLLAPSE},
		"5.4":  {unix.MADV_COLLAPSE, unix.MADV_POPULATE_WRITE},
	} {
		t.Run(kernel, func(t *testing.T) {
			madvise = func(b []byte, advice int) error {
				if slices.Contains(missing, advice) {
					return unix.EINVAL
				}
				return unix.Madvise(b, advice)
			}
			defer func() { madvise = unix.Madvise }()
			for _, shareable := range []bool{true, false} {
				m, err := AllocMemory("counted", size, MemoryOptions{HugePages: true, Shareable: shareable})
				require.NoError(t, err)
				m.Populate(0, size)
				if m.reserved {
					require.Zero(t, m.SmallPageBytes())
				} else {
					require.Equal(t, size-hugeMappedBytes(t, m), m.SmallPageBytes(), "shareable: %v", shareable)
				}
				require.NoError(t, m.Free())
			}
		})
	}
}

// A peer can write to writable memory, but cannot crash the owner by shrinking it.
func TestWritableMemory(t *testing.T) {
	m, err := AllocMemory("writable", 8192, MemoryOptions{Shareable: true, Writable: true})
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Free()) }()
	peer, err := unix.Mmap(m.FD(), 0, 8192, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	require.NoError(t, err)
	defer func() { require.NoError(t, unix.Munmap(peer)) }()
	peer[0] = 42
	require.EqualValues(t, 42, m.Bytes()[0])
	require.ErrorIs(t, unix.Ftruncate(m.FD(), 0), unix.EPERM)
}
