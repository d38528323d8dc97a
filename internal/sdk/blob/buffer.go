package blob

import (
	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// A buffer holds consecutive chunks of a blob.
type buffer struct {
	// data has the chunks. Its capacity is a whole number of chunks.
	data []byte

	// The memory is either on the heap, if pooled is set, or in shared memory, if loan is set.
	pooled *[]byte
	shared mem.Buffer // set by share
	loan   *session.LentBuffer
}

func newHeapBuffer(size int) *buffer {
	pooled := protoalias.Buffers.Get(size)
	return &buffer{data: (*pooled)[:0:size], pooled: pooled}
}

// newLentBuffer returns a buffer in a loan's memory, or nil if the loan has none.
func newLentBuffer(loan *session.Loan, size int) *buffer {
	lent := loan.Get()
	if lent == nil {
		return nil
	}
	return &buffer{data: lent.Bytes()[:0:size], loan: lent}
}

// append adds data to the buffer, which must have the capacity for it.
func (b *buffer) append(data []byte) {
	if b.loan != nil {
		b.loan.Populate(len(b.data), len(data))
	}
	b.data = append(b.data, data...)
}

// share returns a heap buffer's data in the reference-counted form that protoalias.Lend needs to
// send it without copying. The data must not change afterwards.
func (b *buffer) share() mem.Buffer {
	if b.shared == nil {
		*b.pooled = (*b.pooled)[:len(b.data)]
		b.shared = mem.NewBuffer(b.pooled, protoalias.Buffers)
	}
	return b.shared
}

func (b *buffer) free() {
	switch {
	case b.loan != nil:
		b.loan.Free()
	case b.shared != nil:
		b.shared.Free()
	default:
		protoalias.Buffers.Put(b.pooled)
	}
}
