package protoalias

import (
	"math/bits"
	"sync"

	"google.golang.org/grpc/mem"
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
