package grpcapi

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/kvd-io/kvd/internal/base/attachment"
	"github.com/kvd-io/kvd/internal/base/connlimit"
	"github.com/kvd-io/kvd/internal/base/rawconn"
	"github.com/kvd-io/kvd/server/internal/access/auth"
)

const (
	// maxUnauthenticated limits the connections, requests and queued responses of all
	// unauthenticated callers together.
	maxUnauthenticated = 1 << 10
	// These constants limit how much data a connection may send until one of its requests is
	// authenticated. The burst covers a TLS handshake and one full TLS record, and the rate covers
	// periodic health checks.
	unauthenticatedBurstBytes     = 32 << 10
	unauthenticatedBytesPerSecond = 4 << 10
	// unauthenticatedReadBytes limits one read from an unauthenticated connection. A larger read
	// could use up unauthenticatedBurstBytes before gRPC has parsed the headers with the token.
	unauthenticatedReadBytes = 1 << 10
	// rejectionGrace lets a client receive its authentication error before it is disconnected.
	rejectionGrace = 250 * time.Millisecond
)

var errUnauthenticatedData = errors.New("connection sent too much data without authenticating")

// conn wraps an accepted network connection, underneath any TLS layer. It enforces the limits that
// gRPC has no option for.
type conn struct {
	net.Conn
	in        readBuffer // used once the connection is authenticated
	responses responseQueue
	// attachments is this connection above any TLS. It is set once the handshake has succeeded.
	attachments *attachment.Receiver

	unauthenticated *connlimit.Set
	releaseSlot     func()        // ends the count toward maxUnauthenticated
	budget          *rate.Limiter // limits the bytes read until the connection is authenticated
	authenticated   atomic.Bool
	signedByPeerCA  bool // the caller had such a certificate at the handshake

	closeOnce sync.Once
	closed    chan struct{}
}

// connCredentials wraps each connection in a conn. Wrapping the listener instead would keep gRPC
// from setting TCP_USER_TIMEOUT, which it does only on a *net.TCPConn.
type connCredentials struct {
	credentials.TransportCredentials
	srv *Server
}

func (cc connCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	socket := rawconn.Wrap(raw)
	c := &conn{
		Conn:            socket,
		in:              readBuffer{source: socket},
		unauthenticated: cc.srv.unauthenticated,
		closed:          make(chan struct{}),
		budget:          rate.NewLimiter(unauthenticatedBytesPerSecond, unauthenticatedBurstBytes),
	}
	c.responses.onStall = func() {
		cc.srv.shedLog.Warn("disconnecting a client that does not read its responses", "from", raw.RemoteAddr().String())
		_ = raw.Close()
	}
	c.releaseSlot = c.acquireSlot()
	secured, info, err := cc.TransportCredentials.ServerHandshake(c)
	if err != nil {
		_ = c.Close()
		return nil, nil, err
	}
	if cc.srv.cfg.Auth.Config.Mode != auth.ModeTokens {
		// The server does not require tokens, so a client that has completed the handshake has
		// nothing more to prove. Lift the limits on unauthenticated connections now.
		c.markAuthenticated()
	}
	if t := cc.srv.cfg.Auth.Credentials.TLS; t != nil {
		c.signedByPeerCA = t.SignedByPeerCA(info)
	}
	c.attachments = attachment.NewReceiver(secured)
	return c.attachments, info, nil
}

// connAddr is a net.Addr that carries its conn. It lets interceptors reach the conn, because gRPC
// gives them only a connection's addresses.
type connAddr struct {
	net.Addr
	conn *conn
}

func (c *conn) LocalAddr() net.Addr { return connAddr{c.Conn.LocalAddr(), c} }

// connOf returns the connection on which an RPC arrived.
func connOf(ctx context.Context) *conn {
	p, _ := grpcpeer.FromContext(ctx)
	return p.LocalAddr.(connAddr).conn
}

// acquireSlot counts one connection, request or queued response towards maxUnauthenticated. Until
// the returned function is called, the connection may be evicted to make room for others.
func (c *conn) acquireSlot() (release func()) {
	return c.unauthenticated.Add(connlimit.Host(c), evictor{c})
}

// evictor closes a connection's socket, after which gRPC calls conn.Close.
type evictor struct{ conn *conn }

func (e evictor) Close() error {
	e.conn.closeOnce.Do(func() { close(e.conn.closed) })
	return e.conn.Conn.Close()
}

// markAuthenticated marks the connection as authenticated, which lifts the limits that apply to
// unauthenticated connections.
func (c *conn) markAuthenticated() {
	if !c.authenticated.Swap(true) {
		c.releaseSlot()
	}
}

func (c *conn) Read(p []byte) (int, error) {
	if c.authenticated.Load() {
		return c.in.Read(p)
	}
	n, err := c.Conn.Read(p[:min(len(p), unauthenticatedReadBytes)])
	if c.budget.AllowN(time.Now(), n) {
		return n, err
	}
	select {
	case <-time.After(rejectionGrace):
	case <-c.closed:
	}
	return 0, errUnauthenticatedData
}

// CloseWrite lets a failed TLS handshake deliver its alert before the connection is closed.
func (c *conn) CloseWrite() error {
	if tcp, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return tcp.CloseWrite()
	}
	return errors.ErrUnsupported
}

func (c *conn) Close() error {
	c.releaseSlot()
	c.responses.close()
	return evictor{c}.Close()
}
