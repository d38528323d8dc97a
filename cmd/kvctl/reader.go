package main

import (
	"context"
	"io"
)

// contextReader makes a blocking reader cancelable. A canceled Read leaves a goroutine waiting on
// r, whose result goes to the next Read. It is not safe for concurrent use, but ctx may be replaced
// between calls.
type contextReader struct {
	ctx context.Context
	r   io.Reader

	buf      []byte
	buffered []byte          // the part of buf not yet returned
	err      error           // returned after the buffered data
	pending  chan readResult // non-nil while a read of r is in flight
}

type readResult struct {
	n   int
	err error
}

func (e *contextReader) Read(b []byte) (int, error) {
	if len(e.buffered) == 0 && e.err == nil {
		if err := e.ctx.Err(); err != nil {
			return 0, err
		}
		if e.pending == nil {
			e.pending = make(chan readResult, 1)
			if e.buf == nil {
				e.buf = make([]byte, readSize)
			}
			c := e.pending
			go func() {
				n, err := e.r.Read(e.buf)
				c <- readResult{n, err}
			}()
		}
		select {
		case c := <-e.pending:
			e.buffered = e.buf[:c.n]
			e.err = c.err
			e.pending = nil
		case <-e.ctx.Done():
			return 0, e.ctx.Err()
		}
	}
	n := copy(b, e.buffered)
	e.buffered = e.buffered[n:]
	if n == 0 {
		return 0, e.err
	}
	return n, nil
}
