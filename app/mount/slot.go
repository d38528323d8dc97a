package mount

import (
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// A slot holds a request from the moment that the kernel hands it out until it has been answered.
type slot struct {
	started uint64 // nonzero once the request may have had an effect
	header  fuse.InHeader
}

func (s *state) slot(i uint64) *slot { return view[slot](s.mem[slotsOffset+i*slotSize:]) }

// buffer returns the memory into which the kernel writes a request.
func (s *slot) buffer() []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(&s.header)), slotSize-unsafe.Offsetof(s.header))
}

// occupied reports whether the slot has a request.
func (s *slot) occupied() bool { return s.header.Length != 0 }

// view interprets the start of b as a T, which must not contain pointers.
func view[T any](b []byte) *T {
	var zero T
	return (*T)(unsafe.Pointer(unsafe.SliceData(b[:unsafe.Sizeof(zero)])))
}

// bytesOf is the inverse of view.
func bytesOf[T any](v *T) []byte { return unsafe.Slice((*byte)(unsafe.Pointer(v)), unsafe.Sizeof(*v)) }
