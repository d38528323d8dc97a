package fuseconn

import (
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
)

const (
	// MaxRequest is the size in bytes of the largest read or write that the kernel sends.
	MaxRequest = 1 << 20
	// SlotSize is the size in bytes of the space for one request, including its headers.
	SlotSize = MaxRequest + 8<<10
	// MaxSlots is the largest number of unanswered requests that a Conn holds. Further requests
	// wait in the kernel.
	MaxSlots = 2048
)

// Memory is the shared memory in which a [Conn] keeps what the next serving process needs. It is
// all zeros for a new mount. Only one Conn may use it at a time.
type Memory struct {
	// Slots holds the unanswered requests. Its length is MaxSlots*SlotSize.
	Slots []byte
	// SlotsUsed counts the request buffers at the start of Slots that have ever been used.
	SlotsUsed *uint64
	// Init holds the kernel's INIT request, which is sent only once for each mount.
	Init []byte
}

// A slot holds a request from the moment that the kernel delivers it until it has been answered.
// The request's body follows the header in memory.
type slot struct {
	started uint64 // nonzero once the request may have had an effect
	header  fuse.InHeader
}

func (m Memory) slot(i uint64) *slot { return View[slot](m.Slots[i*SlotSize:]) }

// buffer returns the memory into which the kernel writes a request.
func (s *slot) buffer() []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(&s.header)), SlotSize-unsafe.Offsetof(s.header))
}

// occupied reports whether the slot holds an unanswered request of the kernel.
func (s *slot) occupied() bool { return s.header.Length != 0 }

// View interprets the start of b as a T without copying. T must not contain pointers. View panics
// if the capacity of b is less than the size of T.
func View[T any](b []byte) *T {
	var zero T
	return (*T)(unsafe.Pointer(unsafe.SliceData(b[:unsafe.Sizeof(zero)])))
}

// bytesOf returns the memory of *v as a byte slice, without copying.
func bytesOf[T any](v *T) []byte { return unsafe.Slice((*byte)(unsafe.Pointer(v)), unsafe.Sizeof(*v)) }
