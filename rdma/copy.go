package rdma

import (
	"encoding/binary"
	"runtime"
	"sync/atomic"
	"unsafe"
)

// WholeReadBytes is the largest READ whose aligned 8-byte words are guaranteed not to be torn.
const WholeReadBytes = 64

// hasLoadFence is true if loadFence works on this CPU, so that a plain copy can preserve READ order.
// Other CPUs load every word atomically, which is several times slower.
const hasLoadFence = runtime.GOARCH == "amd64" || runtime.GOARCH == "arm64"

// CopyExposed copies src to dst with the guarantees of a READ, while src may be written
// concurrently. For copies of at most WholeReadBytes bytes, each aligned word is loaded atomically.
// All loads of one call precede those of the next. src must be within a Memory, or a mapping of
// one, and have the same length as dst.
//
// Passing exposed memory directly to write(2) or sendmsg(2) is not equivalent: on some CPUs the
// kernel copies byte by byte.
func CopyExposed(dst, src []byte) {
	if len(dst) != len(src) {
		panic("rdma: CopyExposed: dst and src differ in length")
	}
	if len(src) == 0 {
		return
	}
	if hasLoadFence && len(src) > WholeReadBytes {
		copy(dst, src)
		loadFence()
		return
	}
	CopyWords(dst, src)
}

// CopyWords is like CopyExposed for a src that is not empty, but atomically loads each aligned 8-byte
// word that overlaps it, whatever its length. A plain copy does that only if dst is aligned too.
// The first and last word may extend beyond src, but never into another page.
func CopyWords(dst, src []byte) {
	first := unsafe.Pointer(unsafe.SliceData(src))
	skew := int(uintptr(first) & 7)
	p := unsafe.Add(first, -skew)
	var w [8]byte
	if skew != 0 {
		binary.NativeEndian.PutUint64(w[:], atomic.LoadUint64((*uint64)(p)))
		dst = dst[copy(dst, w[skew:]):]
		p = unsafe.Add(p, 8)
	}
	for ; len(dst) >= 8; dst = dst[8:] {
		if raceEnabled {
			// Write dst with a single 8-byte store. The race detector remembers only the last few
			// accesses to each word, so eight one-byte stores would make it forget a racing access
			// by the caller.
			binary.NativeEndian.PutUint64(w[:], atomic.LoadUint64((*uint64)(p)))
			*(*[8]byte)(dst) = w
		} else {
			binary.NativeEndian.PutUint64(dst, atomic.LoadUint64((*uint64)(p)))
		}
		p = unsafe.Add(p, 8)
	}
	if len(dst) > 0 {
		binary.NativeEndian.PutUint64(w[:], atomic.LoadUint64((*uint64)(p)))
		copy(dst, w[:])
	}
}
