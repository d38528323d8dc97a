package session

import (
	"context"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	lentBufferSize = layout.MaxFetchBytes
	// fillingBuffers is the number of writers for which a Loan has a partly filled buffer.
	fillingBuffers = 56
)

// A Loan is shared memory that a client lets the nodes on its host read, so that they get its chunks
// without gRPC. A connection can lend only one memory, so a Cluster has one Loan for all of its writes.
// The zero value is ready to use, and allocates the memory on first use.
type Loan struct {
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
func (l *Loan) buffers() int { return l.windowBytes/lentBufferSize + fillingBuffers }

// Get returns a buffer of layout.MaxFetchBytes, or nil if there is none. The caller must free it.
func (l *Loan) Get() *LentBuffer {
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
	return &LentBuffer{loan: l, Offset: offset}
}

func (l *Loan) allocateLocked() {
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

// InUse returns the number of buffers that have not been freed.
func (l *Loan) InUse() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.memory == nil {
		return 0
	}
	return l.buffers() - len(l.free)
}

// Close frees the memory once all buffers have been freed.
func (l *Loan) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.freeIfUnusedLocked()
}

func (l *Loan) freeIfUnusedLocked() {
	if l.closed && len(l.free) == l.buffers() {
		_ = l.memory.Free() // Free fails only for an invalid address
	}
}

// A LentBuffer is a part of a Loan.
type LentBuffer struct {
	loan *Loan
	// Offset is the buffer's position in the memory that the nodes read.
	Offset int
}

// Bytes returns the buffer's memory, which is valid until Free.
func (b *LentBuffer) Bytes() []byte { return b.loan.memory.Bytes()[b.Offset:][:lentBufferSize] }

// Populate gives a range of the buffer its physical memory, which is faster than a fault for each page.
func (b *LentBuffer) Populate(offset, length int) {
	b.loan.memory.Populate(uint64(b.Offset+offset), uint64(length))
}

// LendTo lets a session's node read the buffer, and returns the session's ID, with which a request
// refers to the memory. s.CanLend must be true.
func (b *LentBuffer) LendTo(ctx context.Context, s *Session) (id []byte, err error) {
	return s.id, s.Conn.(rdma.Lender).Lend(ctx, b.loan.memory)
}

// Free returns the buffer to its Loan.
func (b *LentBuffer) Free() {
	l := b.loan
	l.mu.Lock()
	defer l.mu.Unlock()
	i, _ := slices.BinarySearch(l.free, b.Offset)
	l.free = slices.Insert(l.free, i, b.Offset)
	l.freeIfUnusedLocked()
}
