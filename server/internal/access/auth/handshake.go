package auth

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"google.golang.org/grpc/credentials"
)

// creds implements gRPC's transport credentials on top of this package's TLS type, for both
// incoming and outgoing connections.
type creds struct {
	credentials.TransportCredentials
	tls *TLS
}

func (t *TLS) creds() credentials.TransportCredentials {
	return &creds{credentials.NewTLS(&tls.Config{MinVersion: tls.VersionTLS12}), t}
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *creds) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	name := cmp.Or(c.tls.cfg.ServerName, authority)
	return credentials.NewTLS(c.tls.peerConfig()).ClientHandshake(ctx, name, conn)
}

// ServerHandshake implements credentials.TransportCredentials.
func (c *creds) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	var conn *tls.Conn
	peeked, err := peek(raw) // cannot block forever: gRPC has set the connection's deadline
	switch {
	case err != nil:
	case string(peeked.first) == plainHTTP2:
		rejectPlaintext(peeked)
		err = errors.New("client sent plaintext HTTP/2 to a port that requires TLS")
	default:
		conn = tls.Server(peeked, c.tls.serverConfig())
		if err = conn.Handshake(); err == nil && conn.ConnectionState().NegotiatedProtocol == "" {
			err = errors.New("client did not negotiate HTTP/2 with ALPN")
		}
	}
	if err != nil {
		linger(raw)
		_ = raw.Close()
		return nil, nil, fmt.Errorf("TLS handshake with %s: %w", raw.RemoteAddr(), err)
	}
	return conn, credentials.TLSInfo{
		State:          conn.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

// peekedConn is a connection that replays the bytes already read from it.
type peekedConn struct {
	net.Conn
	first []byte
}

func peek(conn net.Conn) (*peekedConn, error) {
	b := &peekedConn{conn, make([]byte, len(plainHTTP2))}
	_, err := io.ReadFull(conn, b.first)
	return b, err
}

// Read implements net.Conn.
func (b *peekedConn) Read(p []byte) (int, error) {
	if len(b.first) == 0 {
		return b.Conn.Read(p)
	}
	n := copy(p, b.first)
	b.first = b.first[n:]
	return n, nil
}

// plainHTTP2 starts the HTTP/2 connection preface. No TLS handshake starts with it.
const plainHTTP2 = "PRI"

// tlsRequired is the error message that a plaintext gRPC client receives.
const tlsRequired = "this port requires TLS; set KVD_CA to the cluster's ca.crt"

// rejectPlaintext fails a plaintext client's first RPC with tlsRequired and repeats the message in
// a GOAWAY frame. Otherwise the client would see only a closed connection. It is best effort.
func rejectPlaintext(conn net.Conn) {
	const (
		headers, settings, goAway = 1, 4, 7
		endStreamAndHeaders       = 1 | 4
		inadequateSecurity        = 0xc
		unauthenticated           = "16" // codes.Unauthenticated
	)
	_ = conn.SetDeadline(time.Now().Add(3 * time.Second))
	// The client sends no RPC until it has received a SETTINGS frame.
	if _, err := conn.Write(frame(settings, 0, 0, nil)); err != nil {
		return
	}
	// A GOAWAY frame names the last stream that the server has processed, and gRPC clients silently
	// retry RPCs on later streams instead of reporting the frame's error message. If no RPC arrives
	// in time, awaitStream returns 1, the ID of a client's first stream. The GOAWAY frame then
	// covers an RPC that arrives late, so that RPC still fails with the message.
	stream, called := awaitStream(conn)
	var b []byte
	if called {
		// HPACK: ":status: 200" and content-type from the static table, then two literal fields.
		block := append([]byte{0x88, 0x0f, 31 - 15}, hpackString("application/grpc")...)
		block = append(append(append(block, 0), hpackString("grpc-status")...), hpackString(unauthenticated)...)
		block = append(append(append(block, 0), hpackString("grpc-message")...), hpackString(tlsRequired)...)
		b = frame(headers, endStreamAndHeaders, stream, block)
	}
	_ = conn.SetDeadline(time.Now().Add(time.Second)) // the previous deadline may have expired
	why := binary.BigEndian.AppendUint32(nil, stream)
	why = binary.BigEndian.AppendUint32(why, inadequateSecurity)
	_, _ = conn.Write(append(b, frame(goAway, 0, 0, append(why, tlsRequired...))...))
}

// awaitStream reads HTTP/2 frames until the client opens a stream. It returns the stream's ID and
// true, or (1, false) if the client opens none.
func awaitStream(conn io.Reader) (stream uint32, called bool) {
	const headers, preface, most = 1, 24, 64
	if _, err := io.CopyN(io.Discard, conn, preface); err != nil {
		return 1, false
	}
	for range most {
		var h [9]byte
		if _, err := io.ReadFull(conn, h[:]); err != nil {
			break
		}
		if h[3] == headers {
			return binary.BigEndian.Uint32(h[5:]) &^ (1 << 31), true
		}
		if _, err := io.CopyN(io.Discard, conn, int64(h[0])<<16|int64(h[1])<<8|int64(h[2])); err != nil {
			break
		}
	}
	return 1, false
}

// frame encodes an HTTP/2 frame (RFC 9113, section 4.1).
func frame(kind, flags byte, stream uint32, payload []byte) []byte {
	n := len(payload)
	b := []byte{byte(n >> 16), byte(n >> 8), byte(n), kind, flags}
	return append(binary.BigEndian.AppendUint32(b, stream), payload...)
}

// hpackString encodes a string shorter than 127 bytes (RFC 7541, section 5.2).
func hpackString(s string) []byte { return append([]byte{byte(len(s))}, s...) }

// linger half-closes and drains conn. Closing with unread data would reset the connection, and the
// client could lose the TLS alert or error that was just sent.
func linger(conn net.Conn) {
	_ = conn.SetDeadline(time.Now().Add(time.Second))
	if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_, _ = io.CopyN(io.Discard, conn, 64<<10)
	}
}

// Clone implements credentials.TransportCredentials.
func (c *creds) Clone() credentials.TransportCredentials {
	return &creds{c.TransportCredentials.Clone(), c.tls}
}
