package blob

import (
	"slices"
	"sync"

	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// A buffer holds consecutive chunks of a blob.
type buffer struct {
	// data has the chunks. Its capacity is a whole number of chunks.
	data []byte

	// The memory is either on the heap, if pooled is set, or in shared memory, if loan is set.
	pooled *[]byte
	shared mem.Buffer // set by share
	loan   *loan
	offset int // the position of data in the loan's memory
}

func newHeapBuffer(size int) *buffer {
	pooled := protoalias.Buffers.Get(size)
	return &buffer{data: (*pooled)[:0:size], pooled: pooled}
}

// append adds data to the buffer, which must have the capacity for it.
func (b *buffer) append(data []byte) {
	if b.loan != nil {
		b.loan.memory.Populate(uint64(b.offset+len(b.data)), uint64(len(data)))
	}
	b.data = append(b.data, data...)
}

// share returns a heap buffer's data in the reference-counted form that protoalias.Lend needs to
// send it without copying. The data must not change afterwards.
func (b *buffer) share() mem.Buffer {
	if b.shared == nil {
		*b.pooled = (*b.pooled)[:len(b.data)]
		b.shared = mem.NewBuffer(b.pooled, protoalias.Buffers)
	}
	return b.shared
}

func (b *buffer) free() {
	switch {
	case b.loan != nil:
		b.loan.put(b.offset)
	case b.shared != nil:
		b.shared.Free()
	default:
		protoalias.Buffers.Put(b.pooled)
	}
}

const (
	lentBufferSize = layout.MaxFetchBytes
	// fillingBuffers is the number of Writers for which a loan has a partly filled buffer.
	fillingBuffers = 56
)

// A loan is shared memory that a client lets the nodes on its host map, so that they can read
// chunks without gRPC. The zero value is ready to use, and allocates the memory on first use.
type loan struct {
	windowBytes int // the most that the client has in flight

	mu     sync.Mutex
	memory *rdma.Memory
	failed bool // whether allocating the memory has failed
	// free has the offsets of the unused buffers in ascending order. Reusing the lowest offset
	// first keeps the number of touched pages small.
	free   []int
	closed bool
}

// buffers returns the number of buffers in the loan. Each takes physical memory only once it has been used.
func (l *loan) buffers() int { return l.windowBytes/lentBufferSize + fillingBuffers }

// get returns a buffer with a capacity of size bytes, at most lentBufferSize, or nil if there is
// none.
func (l *loan) get(size int) *buffer {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.memory == nil && !l.failed && !l.closed {
		l.allocateLocked()
	}
	if len(l.free) == 0 || l.closed {
		return nil
	}
	offset := l.free[0]
	l.free = slices.Delete(l.free, 0, 1)
	return &buffer{data: l.memory.Bytes()[offset:][:0:size], loan: l, offset: offset}
}

func (l *loan) allocateLocked() {
	size := uint64(l.buffers()) * lentBufferSize
	memory, err := rdma.AllocMemory("kvd-writes", size, rdma.MemoryOptions{Shareable: true})
	if err != nil {
		l.failed = true
		return
	}
	l.memory = memory
	for i := range l.buffers() {
		l.free = append(l.free, i*lentBufferSize)
	}
}

func (l *loan) put(offset int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	i, _ := slices.BinarySearch(l.free, offset)
	l.free = slices.Insert(l.free, i, offset)
	l.freeIfUnusedLocked()
}

// close frees the memory once all buffers have been freed.
func (l *loan) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.freeIfUnusedLocked()
}

func (l *loan) freeIfUnusedLocked() {
	if l.closed && len(l.free) == l.buffers() {
		_ = l.memory.Free() // Free fails only for an invalid address
	}
}
