package cloud

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

// Batching writes
//
// net/http writes a request's body 32 KiB at a time, and TLS makes a system call for each record of
// 16 KiB. Neither can be configured. The connection beneath them therefore collects writes into batches,
// for as long as the body has unread bytes. Reading the last of them ends that, so the write that
// follows sends everything, and no flush is needed.
//
// An attempt shows progress only by reading its body, so a large batch would make a slow link look
// stalled. Batches thus grow only while the connection takes them quickly.

const (
	minBatchBytes = 32 << 10
	maxBatchBytes = 256 << 10
	// slowBatch is the time to send a batch from which the next one has minBatchBytes.
	slowBatch = 250 * time.Millisecond
)

// batchBuffers leaves room for the write that fills a batch.
var batchBuffers = sync.Pool{New: func() any { return new(make([]byte, 0, maxBatchBytes+minBatchBytes)) }}

func batchingDialer(dial dialFunc) dialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &batchingConn{Conn: conn, limit: minBatchBytes}, nil
	}
}

// A batchingConn may delay a write while another is known to follow, which then returns its error.
type batchingConn struct {
	net.Conn
	more atomic.Bool // another write will follow

	mu    sync.Mutex
	batch *[]byte // nil if nothing is delayed
	limit int     // the size in bytes at which the batch is sent
}

func (c *batchingConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	more := c.more.Load()
	if c.batch == nil {
		if !more {
			return c.Conn.Write(p)
		}
		c.batch, _ = batchBuffers.Get().(*[]byte)
	}
	*c.batch = append(*c.batch, p...)
	if more && len(*c.batch) < c.limit {
		return len(p), nil
	}
	if err := c.sendLocked(); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (c *batchingConn) sendLocked() error {
	start := time.Now()
	_, err := c.Conn.Write(*c.batch)
	if time.Since(start) < slowBatch {
		c.limit = min(2*c.limit, maxBatchBytes)
	} else {
		c.limit = minBatchBytes
	}
	*c.batch = (*c.batch)[:0]
	batchBuffers.Put(c.batch)
	c.batch = nil
	return err
}

// withBatchedBody returns a request like req, whose body is sent in batches if it is large.
func withBatchedBody(req *http.Request) *http.Request {
	if req.ContentLength < maxBatchBytes {
		return req
	}
	body := &batchedBody{ReadCloser: req.Body, unread: req.ContentLength}
	req = req.WithContext(httptrace.WithClientTrace(req.Context(), &httptrace.ClientTrace{GotConn: body.attach}))
	req.Body = body
	return req
}

// A batchedBody tells its connection whether it has unread bytes. The transport never reuses a connection
// on which it has sent only a part of a body.
type batchedBody struct {
	io.ReadCloser
	unread int64
	conn   atomic.Pointer[batchingConn]
}

// attach records the body's first connection. If the transport repeats the request on another, an
// abandoned read must not delay the writes there.
func (b *batchedBody) attach(info httptrace.GotConnInfo) {
	conn := info.Conn
	if secure, ok := conn.(*tls.Conn); ok {
		conn = secure.NetConn()
	}
	if batching, ok := conn.(*batchingConn); ok {
		b.conn.CompareAndSwap(nil, batching)
	}
}

func (b *batchedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.unread -= int64(n)
	if conn := b.conn.Load(); conn != nil {
		conn.more.Store(b.unread > 0)
	}
	return n, err
}
