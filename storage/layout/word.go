package layout

import (
	"encoding/binary"
	"math/bits"
	"sync/atomic"
	"unsafe"
)

var bigEndianHost = binary.NativeEndian.Uint16([]byte{0, 1}) == 1

// hostOrder converts a word between little-endian and host byte order.
func hostOrder(w uint64) uint64 {
	if bigEndianHost {
		return bits.ReverseBytes64(w)
	}
	return w
}

func wordAt(b []byte, at uint64) *uint64 { return (*uint64)(unsafe.Pointer(&b[at : at+8][0])) }

func stateWord(b []byte) *uint64 { return wordAt(b, 0) }

// StoreWord atomically stores a little-endian word at b[at:], which must be 8-byte aligned.
func StoreWord(b []byte, at uint64, w uint64) { atomic.StoreUint64(wordAt(b, at), hostOrder(w)) }

// LoadWord atomically loads the little-endian word at b[at:], which must be 8-byte aligned.
func LoadWord(b []byte, at uint64) uint64 { return hostOrder(atomic.LoadUint64(wordAt(b, at))) }

// AddWord atomically adds n to the aligned word at b[at:] and returns the new value.
func AddWord(b []byte, at uint64, n uint64) uint64 {
	for {
		old := LoadWord(b, at)
		if atomic.CompareAndSwapUint64(wordAt(b, at), hostOrder(old), hostOrder(old+n)) {
			return old + n
		}
	}
}

// RaiseWord atomically sets the aligned word at b[at:] to w if w is greater.
func RaiseWord(b []byte, at uint64, w uint64) {
	for {
		old := LoadWord(b, at)
		if old >= w || atomic.CompareAndSwapUint64(wordAt(b, at), hostOrder(old), hostOrder(w)) {
			return
		}
	}
}

// CopyWords copies len(dst) bytes, a multiple of 8, from src. If src is 8-byte aligned, each word
// is loaded atomically.
func CopyWords(dst, src []byte) {
	src = src[:len(dst)]
	if len(src) == 0 {
		return
	}
	if uintptr(unsafe.Pointer(&src[0]))%8 != 0 {
		copy(dst, src)
		return
	}
	for i := 0; i+8 <= len(dst); i += 8 {
		binary.NativeEndian.PutUint64(dst[i:], atomic.LoadUint64((*uint64)(unsafe.Pointer(&src[i]))))
	}
}
