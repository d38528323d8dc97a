package protoalias

import (
	"math/bits"
	"sync"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Buffers is a pool of buffers whose capacities are powers of two. Unlike gRPC's default pool, it
// does not zero its buffers, so a caller must overwrite all of the bytes that it uses.
var Buffers mem.BufferPool = new(bufferPool)

type bufferPool [bits.UintSize]sync.Pool

func (p *bufferPool) Get(n int) *[]byte {
	class := bits.Len(uint(max(n, 1) - 1))
	b, ok := p[class].Get().(*[]byte)
	if !ok {
		b = new(make([]byte, 1<<class))
	}
	*b = (*b)[:n]
	return b
}

func (p *bufferPool) Put(b *[]byte) {
	if n := cap(*b); n > 0 {
		p[bits.Len(uint(n))-1].Put(b)
	}
}

// Pooled may be passed to Codec in place of its Message, whose large fields then alias a buffer from Buffers.
type Pooled struct {
	proto.Message
	buf *[]byte
}

func (p *Pooled) unmarshal(data mem.BufferSlice) error {
	p.buf = Buffers.Get(data.Len())
	data.CopyTo(*p.buf)
	proto.Reset(p.Message)
	return Unmarshal(*p.buf, p.Message)
}

// Free returns the buffer. Nothing may use the message's bytes fields afterwards.
func (p *Pooled) Free() {
	if p.buf != nil {
		Buffers.Put(p.buf)
		p.buf = nil
	}
}
