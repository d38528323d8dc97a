package vlog

import (
	"encoding/binary"

	"github.com/zeebo/xxh3"
)

// PointerLen is the size of an encoded Pointer.
const PointerLen = 24

// Pointer addresses a payload. It is meaningful only to the Log that issued it.
type Pointer struct {
	Segment        uint64 // starts at 1
	Offset, Length uint32
	Sum            uint64 // XXH3 of the payload
}

// IsZero reports whether p addresses nothing.
func (p Pointer) IsZero() bool { return p.Segment == 0 }

// Slice returns a pointer to a subrange of p's payload. The given bytes must equal the payload's
// contents at that offset.
func (p Pointer) Slice(offset int, part []byte) Pointer {
	return Pointer{p.Segment, p.Offset + uint32(offset), uint32(len(part)), xxh3.Hash(part)}
}

// Encode writes p to the first PointerLen bytes of b.
func (p Pointer) Encode(b []byte) {
	binary.LittleEndian.PutUint64(b, p.Segment)
	binary.LittleEndian.PutUint32(b[8:], p.Offset)
	binary.LittleEndian.PutUint32(b[12:], p.Length)
	binary.LittleEndian.PutUint64(b[16:], p.Sum)
}

// DecodePointer is the inverse of Pointer.Encode.
func DecodePointer(b []byte) Pointer {
	le := binary.LittleEndian
	return Pointer{le.Uint64(b), le.Uint32(b[8:]), le.Uint32(b[12:]), le.Uint64(b[16:])}
}

// Refs maps a segment number to the number of bytes referenced in that segment. The zero value is
// empty.
type Refs map[uint64]int64

// Add adds the bytes that p references. It ignores a zero pointer.
func (r *Refs) Add(p Pointer) {
	if p.IsZero() {
		return
	}
	if *r == nil {
		*r = Refs{}
	}
	(*r)[p.Segment] += int64(p.Length)
}
