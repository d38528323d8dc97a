package grpcapi

import (
	"io"

	"github.com/kvd-io/kvd/internal/base/protoalias"
)

const (
	smallReadBytes = 16 << 10
	largeReadBytes = 256 << 10
	// A read of directReadBytes or more bypasses the buffer. Frames and TLS records are smaller, unlike attachments.
	directReadBytes = 64 << 10
)

// readBuffer buffers the reads of a connection. Bulk data needs large reads, or system calls and
// TCP acknowledgments cost more than copying the data. A node has too many connections to give each
// a large buffer, so a readBuffer takes one from a pool only for as long as each read fills its
// buffer.
type readBuffer struct {
	source io.Reader
	buf    *[]byte // from protoalias.Buffers; nil before the first read
	// unread is the part of buf that has not been returned yet.
	unread []byte
	filled bool  // the last read filled buf
	err    error // returned once unread is empty
}

func (b *readBuffer) Read(p []byte) (int, error) {
	if len(b.unread) == 0 && b.err == nil {
		if len(p) >= directReadBytes {
			b.filled = false
			return b.source.Read(p)
		}
		b.fill()
	}
	if len(b.unread) == 0 {
		err := b.err
		// Return an error only once, because the caller may extend a read deadline and try again.
		b.err = nil
		return 0, err
	}
	n := copy(p, b.unread)
	b.unread = b.unread[n:]
	return n, nil
}

func (b *readBuffer) fill() {
	size := smallReadBytes
	if b.filled {
		size = largeReadBytes
	}
	if b.buf != nil && len(*b.buf) != size {
		protoalias.Buffers.Put(b.buf)
		b.buf = nil
	}
	if b.buf == nil {
		b.buf = protoalias.Buffers.Get(size)
	}
	n, err := b.source.Read(*b.buf)
	b.unread = (*b.buf)[:n]
	b.filled = n == size
	b.err = err
}
