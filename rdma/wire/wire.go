// Package wire encodes and decodes transport handshake messages, which consist of fixed-size
// little-endian integers and length-prefixed strings.
//
// This package is not public: it may change in any release.
package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/kvd-io/kvd/rdma"
)

// Writer builds a message by appending values in little-endian byte order.
type Writer []byte

// U8 appends v.
func (w *Writer) U8(v uint8) { *w = append(*w, v) }

// U16 appends v.
func (w *Writer) U16(v uint16) { *w = binary.LittleEndian.AppendUint16(*w, v) }

// U32 appends v.
func (w *Writer) U32(v uint32) { *w = binary.LittleEndian.AppendUint32(*w, v) }

// U64 appends v.
func (w *Writer) U64(v uint64) { *w = binary.LittleEndian.AppendUint64(*w, v) }

// Count appends a one-byte element count. It panics if n exceeds 255.
func (w *Writer) Count(n int) {
	if n > math.MaxUint8 {
		panic(fmt.Sprintf("wire: count %d does not fit in a byte", n))
	}
	w.U8(uint8(n))
}

// Text appends s with a length prefix. It panics if s exceeds 65,535 bytes.
func (w *Writer) Text(s string) {
	if len(s) > math.MaxUint16 {
		panic(fmt.Sprintf("wire: text of %d bytes is too long", len(s)))
	}
	w.U16(uint16(len(s)))
	*w = append(*w, s...)
}

// Reader decodes a message sequentially. After the first error, all methods return zero values.
type Reader struct {
	what string
	rest []byte
	err  error
}

// NewReader returns a Reader for b, which it does not copy. The second argument is the name used
// for the message in errors.
func NewReader(b []byte, what string) *Reader { return &Reader{what: what, rest: b} }

// Magic consumes the expected prefix. On a mismatch, the error includes the given hint.
func (r *Reader) Magic(magic, hint string) {
	all := len(r.rest)
	if len(r.rest) < len(magic) || !bytes.Equal(r.Take(len(magic)), []byte(magic)) {
		r.Fail("bad magic in %d-byte message: %s", all, hint)
	}
}

// Version consumes a protocol version and fails unless it equals the given one.
func (r *Reader) Version(known uint16) {
	if v := r.U16(); r.err == nil && v != known {
		r.Fail("protocol version %d, want %d; upgrade the older side", v, known)
	}
}

// Fail records an error that wraps rdma.ErrHandshake, unless one is already recorded.
func (r *Reader) Fail(format string, args ...any) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s: %s", rdma.ErrHandshake, r.what, fmt.Sprintf(format, args...))
	}
	r.rest = nil
}

// Err returns the first error.
func (r *Reader) Err() error { return r.err }

// Take returns n bytes, borrowed from the message, or nil after a failure.
func (r *Reader) Take(n int) []byte {
	if r.err != nil {
		return nil
	}
	if len(r.rest) < n {
		r.Fail("truncated: %d bytes left, want %d", len(r.rest), n)
		return nil
	}
	b := r.rest[:n]
	r.rest = r.rest[n:]
	return b
}

// U8 reads a uint8.
func (r *Reader) U8() uint8 {
	if b := r.Take(1); b != nil {
		return b[0]
	}
	return 0
}

// U16 reads a uint16.
func (r *Reader) U16() uint16 {
	if b := r.Take(2); b != nil {
		return binary.LittleEndian.Uint16(b)
	}
	return 0
}

// U32 reads a uint32.
func (r *Reader) U32() uint32 {
	if b := r.Take(4); b != nil {
		return binary.LittleEndian.Uint32(b)
	}
	return 0
}

// U64 reads a uint64.
func (r *Reader) U64() uint64 {
	if b := r.Take(8); b != nil {
		return binary.LittleEndian.Uint64(b)
	}
	return 0
}

// Text reads a length-prefixed string and fails if its length exceeds the given limit.
func (r *Reader) Text(limit int) string {
	n := int(r.U16())
	if n > limit {
		r.Fail("text of %d bytes, want at most %d", n, limit)
	}
	return string(r.Take(n))
}

// Count reads a one-byte element count and fails if it exceeds the given limit. The second argument
// is the name used for the elements in errors.
func (r *Reader) Count(limit int, what string) int {
	n := int(r.U8())
	if n > limit {
		r.Fail("%d %s, want at most %d", n, what, limit)
		return 0
	}
	return n
}

// End returns the first error, treating unread bytes as an error.
func (r *Reader) End() error {
	if r.err == nil && len(r.rest) > 0 {
		r.Fail("%d trailing bytes", len(r.rest))
	}
	return r.err
}
