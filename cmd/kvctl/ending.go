package main

import (
	"context"
	"io"
)

// contextReader makes a blocking reader cancelable. A canceled Read leaves a goroutine waiting on
// r, whose result goes to the next Read. It is not safe for concurrent use, but ctx may be replaced
// between calls.
type endingReader struct {
	ctx context.Context
	r   io.Reader

	buf  []byte
	rest []byte    // the part of buf not yet returned
	err  error     // returned after the buffered data
	came chan came // non-nil while a read of r is in flight
}

type came struct {
	n   int
	err error
}

func (e *endingReader) Read(b []byte) (int, error) {
	if len(e.rest) == 0 && e.err == nil {
		if err := e.ctx.Err(); err != nil {
			return 0, err
		}
		if e.came == nil {
			e.came = make(chan came, 1)
			if e.buf == nil {
				e.buf = make([]byte, readSize)
			}
			c := e.came
			go func() {
				n, err := e.r.Read(e.buf)
				c <- came{n, err}
			}()
		}
		select {
		case c := <-e.came:
			e.rest, e.err, e.came = e.buf[:c.n], c.err, nil
		case <-e.ctx.Done():
			return 0, e.ctx.Err()
		}
	}
	n := copy(b, e.rest)
	e.rest = e.rest[n:]
	if n == 0 {
		return 0, e.err
	}
	return n, nil
}
