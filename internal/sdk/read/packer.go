package read

import (
	"fmt"
	"math"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// maxAllocation is the size of the largest value for which a read allocates memory.
const maxAllocation = min(64<<30, math.MaxInt)

// Allocate returns memory for a value of the given size.
func Allocate(size int64) ([]byte, error) {
	if size > maxAllocation {
		return nil, fmt.Errorf("get: %w: value of %d bytes is too large to allocate; use Open", kvd.ErrInvalid, size)
	}
	return make([]byte, size), nil
}

// A Packer places the values of a batch next to each other in the caller's memory. It is safe for
// concurrent use. A nil Packer allocates each value from the heap.
type Packer struct {
	dst []byte

	mu   sync.Mutex
	used int
	// canceled holds the offsets of canceled reservations by size. A retried read usually needs the
	// same size again.
	canceled map[int][]int
}

// NewPacker returns a Packer that fills dst, or nil if dst is nil.
func NewPacker(dst []byte) *Packer {
	if dst == nil {
		return nil
	}
	return &Packer{dst: dst}
}

// Reserve sets r.Data and r.Offset to space for a value of the given size. If there is none, it
// sets r.Err and returns false.
func (p *Packer) Reserve(r *Result, size int64) bool {
	if p == nil {
		r.Data, r.Err = Allocate(size)
		return r.Err == nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	n := int(size)
	free := len(p.dst) - p.used
	switch offsets := p.canceled[n]; {
	case len(offsets) > 0:
		r.Offset = offsets[0]
		p.canceled[n] = offsets[1:]
	case size > int64(free):
		r.Data = nil
		r.Err = &kvd.TooSmallError{Size: n, Cap: free}
		return false
	default:
		r.Offset = p.used
		p.used += n
	}
	r.Data = p.dst[r.Offset:][:n:n]
	return true
}

// Copy is like Reserve, and fills the space with value.
func (p *Packer) Copy(r *Result, value []byte) {
	if p == nil {
		// The compiler does not zero memory that the next statement overwrites.
		data := make([]byte, len(value))
		copy(data, value)
		r.Data = data
		return
	}
	if p.Reserve(r, int64(len(value))) {
		copy(r.Data, value)
	}
}

// Store moves the value of r, which was read without the Packer, into the Packer's memory. It does
// nothing if r holds no value.
func (p *Packer) Store(r *Result) {
	if p != nil && r.Data != nil {
		p.Copy(r, r.Data)
	}
}

// Cancel releases the space reserved for r, if any, and clears r.Data and r.Offset. Unless that
// space was at the end of the used part, only a value of the same size can reuse it before Compact.
func (p *Packer) Cancel(r *Result) {
	size := len(r.Data)
	offset := r.Offset
	r.Data = nil
	r.Offset = 0
	if p == nil || size == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case offset+size == p.used:
		p.used = offset
	case p.canceled == nil:
		p.canceled = map[int][]int{size: {offset}}
	default:
		p.canceled[size] = append(p.canceled[size], offset)
	}
}

// Compact moves the values to the start of the memory, in the order of their results and without the
// gaps that Cancel left. No read may be in flight.
//
// Large values are usually in order already, and are shifted within the memory. The other misplaced
// values are copied out and back.
func (p *Packer) Compact(results []Result) {
	var shiftLeft, shiftRight, copied []*Result
	next := 0        // the new offset of the next value
	lastShifted := 0 // the old offset of the latest value to be shifted
	for i := range results {
		r := &results[i]
		if r.Data == nil {
			continue
		}
		old := r.Offset
		r.Offset = next
		next += len(r.Data)
		switch {
		case old == r.Offset:
		case len(r.Data) < session.MinDirectRead || old < lastShifted:
			r.Data = slices.Clone(r.Data)
			copied = append(copied, r)
		case old > r.Offset:
			lastShifted = old
			shiftLeft = append(shiftLeft, r)
		default:
			lastShifted = old
			shiftRight = append(shiftRight, r)
		}
	}
	// The shifted values keep their order, so in this sequence none overwrites one that has yet to move.
	slices.Reverse(shiftRight)
	for _, r := range slices.Concat(shiftLeft, shiftRight, copied) {
		n := copy(p.dst[r.Offset:], r.Data)
		r.Data = p.dst[r.Offset:][:n:n]
	}
	p.used = next
	p.canceled = nil
}
