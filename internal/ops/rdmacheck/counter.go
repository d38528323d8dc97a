package rdmacheck

import (
	"encoding/binary"
	"slices"
	"sync/atomic"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
)

// A counter is stored in each word of a line, multiplied by an odd constant. An increment then changes
// nearly all bytes of a word, and a mix of two words almost never decodes to a plausible counter.
const (
	lineBytes = rdma.WholeReadBytes
	wordBytes = 8

	multiplier = 0x9e3779b97f4a7c15
	inverse    = 0xf1de83e19937733d // of multiplier, modulo 2^64
	// maxCounter is more than a CPU can count in the longest run.
	maxCounter = 1 << 40
)

// storeCounter stores n in each word of an aligned line, as atomically as a node stores a control record.
func storeCounter(line []byte, n uint64) {
	words := (*[lineBytes / wordBytes]atomic.Uint64)(unsafe.Pointer(unsafe.SliceData(line)))
	for i := range words {
		words[i].Store(n * multiplier)
	}
}

// A sample is what one READ has seen of a line. Its words may come from different moments.
type sample struct {
	lowest, highest uint64 // the range of the words' counters
	torn            bool   // some word was never stored, so the range means nothing
}

func decodeLine(line []byte) sample {
	s := sample{lowest: maxCounter}
	for word := range slices.Chunk(line, wordBytes) {
		n := binary.NativeEndian.Uint64(word) * inverse
		s.lowest = min(s.lowest, n)
		s.highest = max(s.highest, n)
	}
	s.torn = s.highest >= maxCounter
	return s
}
