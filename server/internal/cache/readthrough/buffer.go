package readthrough

import (
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// A buffer is memory that is freed with its last reference. Whoever starts I/O on a buffer holds a
// reference until that I/O has ended.
type buffer struct {
	data   []byte
	slot   *arena.Slot // backs data if clients can read it directly
	pooled *[]byte     // holds data, if it came from protoalias.Buffers
	refs   atomic.Int32
}

func newBuffer(data []byte) *buffer {
	b := &buffer{data: data}
	b.retain()
	return b
}

// newSlotBuffer returns a buffer that clients can read directly, or nil if none is free.
func newSlotBuffer(memory *arena.Namespace, size int) *buffer {
	slot := memory.NewSlot(size)
	if slot == nil {
		return nil
	}
	b := newBuffer(slot.Bytes()[:size])
	b.slot = slot
	return b
}

func newHeapBuffer(size int) *buffer { return newPooledBuffer(protoalias.Buffers.Get(size)) }

// newPooledBuffer wraps memory from protoalias.Buffers, and returns it to that pool with the last
// release.
func newPooledBuffer(pooled *[]byte) *buffer {
	b := newBuffer(*pooled)
	b.pooled = pooled
	return b
}

func (b *buffer) retain() { b.refs.Add(1) }

func (b *buffer) release() {
	switch {
	case b.refs.Add(-1) > 0:
	case b.slot != nil:
		b.slot.Free()
	case b.pooled != nil:
		protoalias.Buffers.Put(b.pooled)
	}
}

// blocks describes a range of a chunk that is in a buffer. The range consists of whole blocks,
// which are the units of layout.BlockSize bytes that have their own checksums.
type blocks struct {
	buf    *buffer
	at     int // position in buf
	start  int // position in the chunk
	length int

	checksum  uint64     // the chunk's layout.ValueSum
	blockSums []byte     // the chunk's block checksums
	tier      kvdv1.Tier // where a loaded chunk came from, unless that is the origin
}

// hashChunk computes the checksums of a whole chunk that is at the given position in buf, and
// returns its blocks.
func hashChunk(buf *buffer, at, size int) blocks {
	b := blocks{buf: buf, at: at, length: size, blockSums: make([]byte, layout.BlockSumsSize(size))}
	b.checksum = layout.PutBlockSums(b.blockSums, b.bytes())
	return b
}

func (b blocks) bytes() []byte { return b.buf.data[b.at:][:b.length] }

// narrow returns the subset of b's blocks that covers the byte range requested in c.
func (b blocks) narrow(c *chunk) blocks {
	start, end := layout.BlockRange(c.size, c.skip, c.length)
	b.at += start - b.start
	b.start = start
	b.length = end - start
	return b
}
