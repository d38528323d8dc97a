package rdma

import (
	"errors"
	"fmt"
	"math"
	"os"
	"strings"
	"sync"
	"sync/atomic"
)

// ReservedPageSize is the size in bytes of the reserved huge pages that this package asks for by
// name. Every amd64 and arm64 kernel offers this size, whatever its default for reserved pages.
const ReservedPageSize = 2 << 20

// DefaultRegionSize is the size in bytes of the regions that hold most of a node's memory, unless
// the node is configured otherwise.
const DefaultRegionSize = 64 << 20

// TransparentPageSize returns the size in bytes of the kernel's transparent huge pages. It is 2 MiB
// on a kernel with pages of 4 KiB, 32 MiB with pages of 16 KiB, and 512 MiB with pages of 64 KiB.
func TransparentPageSize() uint64 {
	// A huge page takes the place of a page table, which is one page of entries.
	const entryBytes = 8
	return pageSize / entryBytes * pageSize
}

// pageSize is the size of the kernel's regular pages. Tests change it to imitate other kernels.
var pageSize = uint64(os.Getpagesize())

// populateStep is the unit in which Populate faults memory in.
const populateStep = 2 << 20

// Memory is an allocation outside the Go heap that can be exposed to peers. It is page aligned,
// initially zero and surrounded by guard pages, and it never moves.
//
// Only this process writes to it, unless it is Writable. Words that peers may read concurrently must be
// stored with sync/atomic.
type Memory struct {
	name      string
	size      uint64
	bytes     []byte
	fd        int  // memfd, or -1 if not shareable
	reserved  bool // the memory consists of reserved huge pages
	unmap     func() error
	populated []sync.Once   // one for each populateStep bytes
	collapsed []sync.Once   // one for each whole transparent huge page
	small     atomic.Uint64 // see SmallPageBytes
	mu        struct {
		sync.Mutex
		freed bool
	}
}

// MemoryOptions configures AllocMemory.
type MemoryOptions struct {
	// HugePages takes reserved huge pages if the process may have enough, and then rounds the size up to
	// them. Otherwise it asks for transparent ones. See Memory.SmallPageBytes.
	HugePages bool
	// Shareable backs the memory with a memfd that can be passed to other processes. The memfd is
	// sealed against resizing and new writable mappings.
	Shareable bool
	// Writable lets those processes write to shareable memory.
	Writable bool
	// Interleave places successive allocations on the host's NUMA nodes in turn, so that memory
	// read through NICs on all sockets does not depend on the bandwidth of one.
	Interleave bool
}

// Bytes returns the memory. The slice is valid until Free.
func (m *Memory) Bytes() []byte { return m.bytes }

// Size returns the size in bytes, rounded up to whole pages. It may be called after Free.
func (m *Memory) Size() uint64 { return m.size }

// Name returns the name passed to AllocMemory.
func (m *Memory) Name() string { return m.name }

// FD returns the file descriptor of shareable memory. Free closes the descriptor.
func (m *Memory) FD() int { return m.fd }

// TakeFD is like FD, but the caller must close the descriptor, and FD then returns -1.
func (m *Memory) TakeFD() int {
	fd := m.fd
	m.fd = -1
	return fd
}

// SmallPageBytes returns how much of the memory Populate has failed to put in huge pages. That
// includes memory that is too short for a transparent huge page, such as 64 MiB on a kernel whose
// huge pages have 512 MiB. It leaves out a remainder that is too short even for a reserved page.
func (m *Memory) SmallPageBytes() uint64 { return m.small.Load() }

// Populate faults in the given range of bytes, extended to multiples of 2 MiB, without changing its
// contents. It is best effort, handles each part of the memory once, and is safe for concurrent
// use.
//
// It also forms the transparent huge pages that the extended range covers completely. On a kernel
// whose huge pages have 512 MiB, a call for one small value thus does not wait for such a page, but
// a later call for the whole memory still forms it.
//
// Call it before pinning the range, because the kernel cannot merge pinned pages. With pages of
// 4 KiB a NIC needs 512 times as many address translations, and a shared memory client takes a page
// fault for each 64 KiB, which costs almost as much as the copy.
func (m *Memory) Populate(offset, length uint64) {
	if m.reserved {
		return
	}
	start := offset / populateStep * populateStep
	end := min(roundUp(offset+length, populateStep), m.size)
	huge := TransparentPageSize()
	for at := roundUp(start, huge); at+huge <= end; at += huge {
		m.collapsed[at/huge].Do(func() {
			if !collapse(m.bytes[at : at+huge]) {
				m.small.Add(huge)
			}
		})
	}
	collapsibleBytes := m.size / huge * huge
	for at := start; at < end; at += populateStep {
		m.populated[at/populateStep].Do(func() {
			step := m.bytes[at:min(at+populateStep, end)]
			faultIn(step)
			if at >= collapsibleBytes && len(step) >= ReservedPageSize {
				m.small.Add(uint64(len(step)))
			}
		})
	}
}

// Free unmaps the memory, which must no longer be registered or in use. Any later access crashes
// the process. Free is idempotent.
func (m *Memory) Free() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.mu.freed {
		return nil
	}
	m.mu.freed = true
	m.bytes = nil
	return m.unmap()
}

// ErrNoMemory means that the kernel rejected an allocation.
var ErrNoMemory = errors.New("rdma: out of memory")

// maxMemoryName is the kernel's limit on the length of a memfd name, in bytes.
const maxMemoryName = 249

// AllocMemory maps the given number of bytes, rounded up to whole pages. The name appears in
// /proc/PID/maps. It returns ErrNoMemory if the allocation fails and ErrUnsupported if the kernel
// cannot seal shareable memory.
func AllocMemory(name string, size uint64, opt MemoryOptions) (*Memory, error) {
	if size == 0 {
		return nil, fmt.Errorf("rdma: allocate memory %q: size must be positive", name)
	}
	if len(name) > maxMemoryName || strings.ContainsRune(name, 0) {
		return nil, fmt.Errorf("rdma: invalid memory name %q: must be at most %d bytes and contain no NUL",
			name, maxMemoryName)
	}
	if size > math.MaxInt/2 { // so that rounding up cannot overflow
		return nil, fmt.Errorf("%w: %d bytes for %q exceed the address space", ErrNoMemory, size, name)
	}
	return allocMemory(name, size, opt)
}

// newMemory returns the Memory for a mapping. The caller sets its unmap function.
func newMemory(name string, b []byte, fd int) *Memory {
	size := uint64(len(b))
	return &Memory{
		name:      name,
		size:      size,
		bytes:     b,
		fd:        fd,
		populated: make([]sync.Once, roundUp(size, populateStep)/populateStep),
		collapsed: make([]sync.Once, size/TransparentPageSize()),
	}
}

func roundUp(n, to uint64) uint64 { return (n + to - 1) / to * to }
