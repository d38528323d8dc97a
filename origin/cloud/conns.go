package cloud

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"
)

const (
	// An idle connection is closed after one to two times idleTime. Nothing reads from it, so that is
	// also how long one that the store has closed can linger.
	idleTime       = 15 * time.Second
	maxHeaderBytes = 1 << 20
)

// A connPool sends GET requests over HTTP/1.1 on the caller's goroutine. An http.Transport passes each
// request through two more goroutines, which takes about as much CPU time as receiving a sample. The
// messages are still written and parsed by net/http. A connPool is safe for concurrent use.
type connPool struct {
	transport *http.Transport // provides the dialer and the TLS settings

	mu    sync.Mutex
	idle  map[endpoint][]*pooledConn // the most recently used is last
	timer *time.Timer                // set while idle is not empty
}

type endpoint struct{ scheme, host string }

type pooledConn struct {
	net.Conn
	endpoint endpoint
	source   io.LimitedReader // under r; limits the size of a response's header
	r        *bufio.Reader
	w        *bufio.Writer
	expiring bool // has been idle since the pool's timer last fired
}

// accepts reports whether the pool can send a request. The transport must send the others.
func (p *connPool) accepts(req *http.Request) bool {
	isWeb := req.URL.Scheme == "http" || req.URL.Scheme == "https"
	if !isWeb || req.Method != http.MethodGet || req.Body != nil {
		return false
	}
	if p.transport.Proxy == nil {
		return true
	}
	proxy, err := p.transport.Proxy(req)
	return proxy == nil && err == nil
}

// RoundTrip implements http.RoundTripper. The response's body is not safe for concurrent use; cancel
// the request's context to interrupt a read.
func (p *connPool) RoundTrip(req *http.Request) (*http.Response, error) {
	ctx := req.Context()
	for ctx.Err() == nil {
		c := p.take(endpoint{req.URL.Scheme, req.URL.Host})
		reused := c != nil
		if !reused {
			var err error
			c, err = p.dial(ctx, req.URL)
			if err != nil {
				return nil, err
			}
		}
		body := &pooledBody{pool: p, conn: c}
		body.detach = context.AfterFunc(ctx, func() { _ = c.Close() })
		resp, err := c.exchange(req)
		// A store closes an idle connection either silently or with this status.
		stale := reused && (err != nil || resp.StatusCode == http.StatusRequestTimeout)
		if err == nil && !stale {
			body.data = resp.Body
			body.reusable = !resp.Close
			resp.Body = body
			return resp, nil
		}
		_ = body.Close()
		if !stale {
			return nil, cmp.Or(ctx.Err(), err)
		}
		if ctx.Err() == nil {
			// The others have been idle for longer. This also keeps a request that the store always
			// drops from being repeated on each of them.
			p.closeIdle(func(other *pooledConn) bool { return other.endpoint == c.endpoint })
		}
	}
	return nil, ctx.Err()
}

func (p *connPool) dial(ctx context.Context, u *url.URL) (*pooledConn, error) {
	dial := dialerOf(p.transport)
	port := "80"
	if u.Scheme == "https" {
		port = "443"
	}
	conn, err := dial(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port)))
	if err != nil {
		return nil, err
	}
	if u.Scheme == "https" {
		config := cmp.Or(p.transport.TLSClientConfig.Clone(), &tls.Config{})
		config.ServerName = cmp.Or(config.ServerName, u.Hostname())
		secure := tls.Client(conn, config)
		if err := secure.HandshakeContext(ctx); err != nil {
			_ = conn.Close()
			return nil, err
		}
		conn = secure
	}
	c := &pooledConn{Conn: conn, endpoint: endpoint{u.Scheme, u.Host}, w: bufio.NewWriter(conn)}
	c.source.R = conn
	c.r = bufio.NewReader(&c.source)
	return c, nil
}

// exchange sends a request and reads the header of its final response.
func (c *pooledConn) exchange(req *http.Request) (*http.Response, error) {
	if err := req.Write(c.w); err != nil {
		return nil, err
	}
	if err := c.w.Flush(); err != nil {
		return nil, err
	}
	c.source.N = maxHeaderBytes
	for {
		resp, err := http.ReadResponse(c.r, req)
		if err != nil {
			return nil, err
		}
		if resp.StatusCode >= http.StatusOK {
			c.source.N = math.MaxInt64
			return resp, nil
		}
	}
}

// take returns an idle connection, or nil.
func (p *connPool) take(e endpoint) *pooledConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	idle := p.idle[e]
	if len(idle) == 0 {
		return nil
	}
	c := idle[len(idle)-1]
	p.idle[e] = slices.Delete(idle, len(idle)-1, len(idle))
	return c
}

// put makes a connection idle. The throttle limits how many there can be.
func (p *connPool) put(c *pooledConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.timer == nil {
		p.idle = map[endpoint][]*pooledConn{}
		p.timer = time.AfterFunc(idleTime, p.expire)
	}
	c.expiring = false
	p.idle[c.endpoint] = append(p.idle[c.endpoint], c)
}

func (p *connPool) expire() {
	p.closeIdle(func(c *pooledConn) bool {
		expired := c.expiring
		c.expiring = true
		return expired
	})
}

// closeIdle closes the idle connections for which unwanted returns true, and restarts the timer.
func (p *connPool) closeIdle(unwanted func(*pooledConn) bool) {
	var closing []*pooledConn
	p.mu.Lock()
	for e, idle := range p.idle {
		p.idle[e] = slices.DeleteFunc(idle, func(c *pooledConn) bool {
			drop := unwanted(c)
			if drop {
				closing = append(closing, c)
			}
			return drop
		})
		if len(p.idle[e]) == 0 {
			delete(p.idle, e)
		}
	}
	switch {
	case len(p.idle) > 0:
		p.timer.Reset(idleTime)
	case p.timer != nil:
		p.timer.Stop()
		p.timer = nil
	}
	p.mu.Unlock()
	for _, c := range closing {
		_ = c.Close()
	}
}

// A pooledBody returns its connection to the pool once it has been read to the end.
type pooledBody struct {
	data     io.Reader
	pool     *connPool
	conn     *pooledConn
	detach   func() bool // stops the request's context from closing conn
	reusable bool
	err      error // set once conn has been given up
}

func (b *pooledBody) Read(p []byte) (int, error) {
	if b.err != nil {
		return 0, b.err
	}
	n, err := b.data.Read(p)
	if err != nil {
		b.end(err)
	}
	return n, err
}

func (b *pooledBody) Close() error {
	if b.err == nil {
		b.end(http.ErrBodyReadAfterClose)
	}
	return nil
}

func (b *pooledBody) end(err error) {
	b.err = err
	intact := b.detach() && errors.Is(err, io.EOF)
	// Bytes beyond the response would be taken for the next one.
	if intact && b.reusable && b.conn.r.Buffered() == 0 {
		b.pool.put(b.conn)
	} else {
		_ = b.conn.Close()
	}
}
