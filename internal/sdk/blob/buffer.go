package blob

import (
	"context"
	"slices"

	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A buffer holds consecutive chunks of a blob.
type buffer struct {
	// data has the chunks. Its capacity is a whole number of chunks.
	data []byte

	// The memory is on the heap if pooled is set, in shared memory if loan is set, and the
	// caller's if inPlace is set.
	pooled  *[]byte
	shared  mem.Buffer // set by share
	loan    *session.LentBuffer
	inPlace *inPlace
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

// checksums returns the layout.ValueSum of each chunk in the size bytes at offset.
func (b *buffer) checksums(offset, size, chunkSize int) []uint64 {
	if b.inPlace != nil {
		return b.inPlace.checksums[offset/chunkSize:][:size/chunkSize]
	}
	return checksumsOf(b.data[offset:][:size], chunkSize)
}

func checksumsOf(data []byte, chunkSize int) (checksums []uint64) {
	for chunk := range slices.Chunk(data, chunkSize) {
		checksums = append(checksums, layout.ValueSum(chunk))
	}
	return checksums
}

// lendTo lets a session's node read the buffer if it can, and returns how a request refers to the data.
// s may be nil.
func (b *buffer) lendTo(ctx context.Context, s *session.Session) (id []byte, offset uint64, ok bool) {
	switch {
	case b.loan != nil && s.CanLend():
		id, err := b.loan.LendTo(ctx, s)
		return id, uint64(b.loan.Offset), err == nil
	case b.inPlace != nil && s.CanLendFiles():
		id, start, err := b.inPlace.loan.LendTo(ctx, s)
		return id, start + uint64(b.inPlace.offset), err == nil
	}
	return nil, 0, false
}

func (b *buffer) free() {
	switch {
	case b.inPlace != nil:
		b.inPlace.inUse.Done()
	case b.loan != nil:
		b.loan.Free()
	case b.shared != nil:
		b.shared.Free()
	default:
		protoalias.Buffers.Put(b.pooled)
	}
}
