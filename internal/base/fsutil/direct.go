package fsutil

import "unsafe"

const (
	// Alignment is a multiple of the sector size of common drives. Direct I/O needs file offsets,
	// lengths and memory addresses that are aligned to the sector size.
	Alignment = 4 << 10
	// BufferSize is the size of a Buffer, and of a huge page on most machines.
	BufferSize = 2 << 20
)

// A Buffer is aligned memory for direct I/O. If possible it is one huge page, which the kernel pins
// in one step and passes to the drive as one segment. On a virtual disk, that can double the rate.
type Buffer struct {
	// Bytes has a length of BufferSize. It is valid only while the Buffer is reachable.
	Bytes []byte
}

// align returns the first n bytes of b that start at a multiple of alignment.
func align(b []byte, alignment uintptr, n int) []byte {
	skip := -uintptr(unsafe.Pointer(&b[0])) % alignment
	return b[skip:][:n:n]
}

func newHeapBuffer() *Buffer {
	return &Buffer{align(make([]byte, BufferSize+Alignment), Alignment, BufferSize)}
}
