package conn

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/rawconn"
)

// A setupObserver records why the latest connection to one address could not be set up, and attaches that to
// the calls that were therefore never sent. gRPC itself passes on only the text of such an error.
type setupObserver struct {
	credentials.TransportCredentials
	dialer func(context.Context, string) (net.Conn, error)
	// checksPreface is set if the server may reject a certificate, or may not be a node. Other sockets get no
	// prefaceConn, which lets gRPC release their buffers while they are idle.
	checksPreface bool

	failure atomic.Pointer[setupFailure] // nil if there was none, or it is unknown
}

// A setupStep is one of the steps that precede the first request on a connection.
type setupStep uint8

const (
	stepDial      setupStep = iota + 1
	stepHandshake           // of TLS
	stepPreface             // the first frames of HTTP/2
)

// A setupFailure is the error of a step. The zero value stands for a connection that just ended.
type setupFailure struct {
	step setupStep
	err  error
}

// An unsentError is the gRPC error of a call that never got a stream, and so had no effect.
type unsentError struct {
	error
	failure setupFailure
}

func (e unsentError) GRPCStatus() *status.Status { return status.Convert(e.error) }

func (o *setupObserver) dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := o.dialer(ctx, addr)
	if err != nil {
		o.failure.Store(&setupFailure{stepDial, err})
	}
	return c, err
}

// ClientHandshake implements credentials.TransportCredentials.
func (o *setupObserver) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := o.TransportCredentials.ClientHandshake(ctx, authority, rawconn.Wrap(raw))
	switch {
	case err != nil:
		o.failure.Store(&setupFailure{stepHandshake, err})
	case o.checksPreface:
		c = &prefaceConn{Conn: c, failure: &o.failure}
	default:
		o.failure.Store(nil)
	}
	return c, info, err
}

func (o *setupObserver) interceptUnary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	// gRPC fills in the peer if the call's last attempt had a stream. An earlier attempt cannot have had an
	// effect: with grpc.WithDisableRetry, gRPC repeats only one that the server is known not to have processed.
	var server peer.Peer
	err := invoke(ctx, method, req, reply, cc, append(slices.Clip(opts), grpc.Peer(&server))...)
	if server.Addr != nil || server.AuthInfo != nil {
		return err
	}
	return o.markUnsent(err)
}

func (o *setupObserver) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	return stream, o.markUnsent(err)
}

func (o *setupObserver) markUnsent(err error) error {
	if status.Code(err) != codes.Unavailable {
		return err
	}
	return unsentError{err, *cmp.Or(o.failure.Load(), &setupFailure{})}
}

// A server of HTTP/2 begins with a SETTINGS frame. A frame has its type in its fourth byte (RFC 9113, 3.4 and 4.1).
const (
	frameTypeOffset = 3
	frameSettings   = 4
)

var errNotHTTP2 = errors.New("the first frame is not one of settings")

// A prefaceConn reports whether the server's first bytes arrive, and are those of HTTP/2.
type prefaceConn struct {
	net.Conn
	failure     *atomic.Pointer[setupFailure]
	received    int // stops counting after the type of the first frame
	writeFailed atomic.Bool
}

func (c *prefaceConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if err != nil {
		c.writeFailed.Store(true)
	}
	return n, err
}

func (c *prefaceConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	i := frameTypeOffset - c.received
	if i < 0 {
		return n, err
	}
	c.received += n
	switch {
	case i < n && p[i] == frameSettings:
		c.failure.Store(nil)
	case i < n:
		c.failure.Store(&setupFailure{stepPreface, errNotHTTP2})
	case errors.Is(err, net.ErrClosed) && c.writeFailed.Load(): // gRPC has closed it, but not for a timeout
		c.failure.Store(nil)
	case err != nil:
		c.failure.Store(&setupFailure{stepPreface, err})
	}
	return n, err
}

// alertNoApplicationProtocol is sent by a server that has TLS but not HTTP/2, such as a node's other ports.
const alertNoApplicationProtocol tls.AlertError = 120

// receivedAlert returns the TLS alert that the server has sent, if err is one. Package tls does not export its type.
func receivedAlert(err error) (tls.AlertError, bool) {
	op, ok := errors.AsType[*net.OpError](err)
	if !ok || op.Op != "remote error" {
		return 0, false
	}
	code := reflect.ValueOf(op.Err)
	if !code.CanUint() {
		return 0, false
	}
	return tls.AlertError(code.Uint()), true
}

// classify returns the error of a call that was not sent to addr because of f.
func (f setupFailure) classify(addr string) *Error {
	fail := func(class error, format string, args ...any) *Error {
		return &Error{Class: class, Message: fmt.Sprintf(format, args...)}
	}
	alert, alerted := receivedAlert(f.err)
	broken := errors.Is(f.err, syscall.ECONNRESET) || errors.Is(f.err, syscall.EPIPE) || errors.Is(f.err, io.ErrClosedPipe)
	switch {
	case f.err == errNotHTTP2, alert == alertNoApplicationProtocol:
		return fail(kvd.ErrIncompatible, "server at %s does not speak gRPC; check the port", addr)
	case alerted:
		return fail(kvd.ErrUnauthenticated, "node at %s rejected the TLS connection: %s",
			addr, strings.TrimPrefix(alert.Error(), "tls: "))
	case f.step == stepDial, f.step == stepHandshake && !broken:
		return f.unreachable(addr)
	case addr == LocalEndpoint: // which has neither a port nor TLS
		return fail(kvd.ErrUnavailable, "%s did not accept a connection; see kvd status", NodeName(addr))
	case os.IsTimeout(f.err), errors.Is(f.err, net.ErrClosed): // gRPC closes the connection itself on timeout
		return fail(kvd.ErrUnavailable, "node at %s did not respond in time; check that this is a kvd gRPC port", addr)
	}
	return fail(kvd.ErrUnavailable,
		"node at %s closed the connection; if it is not restarting or overloaded, check the port and TLS settings", addr)
}

// unreachable is like classify for a failure to dial, or a handshake that this client has given up.
func (f setupFailure) unreachable(addr string) *Error {
	e := &Error{Class: kvd.ErrUnavailable, cause: f.err.Error(), Refused: errors.Is(f.err, syscall.ECONNREFUSED)}
	if f.step == stepHandshake {
		e.cause = "authentication handshake failed: " + e.cause
	}
	_, plaintext := errors.AsType[tls.RecordHeaderError](f.err)
	if plaintext {
		e.cause += "; check the port, and that the node was started with --credentials or --tls-cert"
	}
	_, untrusted := errors.AsType[*tls.CertificateVerificationError](f.err)
	if untrusted {
		e.Class = kvd.ErrNodeCertificate
		e.cause += "; " + certificateRemedy(f.err)
	}
	lookup, ok := errors.AsType[*net.DNSError](f.err)
	unknownHost := ok && lookup.IsNotFound
	e.Misconfigured = e.Refused || plaintext || untrusted || unknownHost
	name := "node at " + addr // a user may have typed LocalEndpoint, at which nothing listens
	if dial, ok := errors.AsType[*net.OpError](f.err); ok && dial.Net == "unix" {
		name = NodeName(addr)
	}
	e.Message = fmt.Sprintf("%s cannot be reached: %s", name, e.cause)
	if call, ok := errors.AsType[*os.SyscallError](f.err); ok {
		e.cause = call.Err.Error()
	}
	return e
}

// certificateRemedy says what to do about a node's certificate that has failed verification with err.
func certificateRemedy(err error) string {
	if _, ok := errors.AsType[x509.HostnameError](err); ok {
		return "connect by a name that is in the node's certificate, or issue one that also has this address"
	}
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return "check this host's clock, or renew the node's certificate with kvctl cert node --renew"
	}
	return "check that this client's CA is the one that has signed the node's certificate"
}
