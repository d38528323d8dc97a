package rdma

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"sync/atomic"
)

// HugePageSize is the size in bytes of the huge pages that this package asks for. amd64 and arm64
// kernels can reserve such pages whatever their page size and their default huge page size, which is
// 512 MiB with pages of 64 KiB. Only kernels with pages of 4 KiB also form them transparently.
const HugePageSize = 2 << 20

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
	populated []sync.Once   // one for each HugePageSize bytes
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

// SmallPageBytes returns how much of the memory Populate has failed to put in huge pages. It leaves out
// a remainder that is too short for one.
func (m *Memory) SmallPageBytes() uint64 { return m.small.Load() }

// Populate faults in the huge pages that overlap the given range of bytes, without changing their
// contents. It is best effort, handles each huge page once, and is safe for concurrent use.
//
// Call it before pinning the range, because the kernel cannot merge pinned pages. With small pages
// a NIC needs 512 times as many address translations, and a shared memory client takes a page fault
// for each 64 KiB, which costs almost as much as the copy.
func (m *Memory) Populate(offset, length uint64) {
	if m.reserved {
		return
	}
	for page := offset / HugePageSize; page*HugePageSize < offset+length; page++ {
		start := page * HugePageSize
		end := min(start+HugePageSize, m.size)
		m.populated[page].Do(func() {
			if isHuge := populate(m.bytes[start:end]); !isHuge && end-start == HugePageSize {
				m.small.Add(HugePageSize)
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
	m, err := allocMemory(name, size, opt)
	if err != nil {
		return nil, err
	}
	m.populated = hugePagesOf(m.size)
	return m, nil
}

// hugePagesOf returns the initial value of Memory.populated.
func hugePagesOf(size uint64) []sync.Once {
	return make([]sync.Once, roundUp(size, HugePageSize)/HugePageSize)
}

func roundUp(n, to uint64) uint64 { return (n + to - 1) / to * to }
