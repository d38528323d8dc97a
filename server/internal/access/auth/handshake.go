package auth

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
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
	framer := http2.NewFramer(conn, conn)
	framer.SetMaxReadFrameSize(16 << 10) // the default of HTTP/2
	_ = conn.SetDeadline(time.Now().Add(3 * time.Second))
	// The client sends no RPC until it has received a SETTINGS frame.
	if err := framer.WriteSettings(); err != nil {
		return
	}
	// A GOAWAY frame names the last stream that the server has processed, and gRPC clients silently
	// retry RPCs on later streams instead of reporting the frame's error message. If no RPC arrives
	// in time, awaitStream returns 1, the ID of a client's first stream. The GOAWAY frame then
	// covers an RPC that arrives late, so that RPC still fails with the message.
	stream, called := awaitStream(conn, framer)
	_ = conn.SetDeadline(time.Now().Add(time.Second)) // the previous deadline may have expired
	if called {
		var block bytes.Buffer
		encoder := hpack.NewEncoder(&block)
		_ = encoder.WriteField(hpack.HeaderField{Name: ":status", Value: "200"})
		_ = encoder.WriteField(hpack.HeaderField{Name: "content-type", Value: "application/grpc"})
		_ = encoder.WriteField(hpack.HeaderField{Name: "grpc-status", Value: "16"}) // codes.Unauthenticated
		_ = encoder.WriteField(hpack.HeaderField{Name: "grpc-message", Value: tlsRequired})
		_ = framer.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      stream,
			BlockFragment: block.Bytes(),
			EndStream:     true,
			EndHeaders:    true,
		})
	}
	_ = framer.WriteGoAway(stream, http2.ErrCodeInadequateSecurity, []byte(tlsRequired))
}

// awaitStream reads HTTP/2 frames until the client opens a stream. It returns the stream's ID and
// true, or (1, false) if the client opens none.
func awaitStream(conn io.Reader, framer *http2.Framer) (stream uint32, called bool) {
	const maxFrames = 64
	if _, err := io.CopyN(io.Discard, conn, int64(len(http2.ClientPreface))); err != nil {
		return 1, false
	}
	for range maxFrames {
		frame, err := framer.ReadFrame()
		if err != nil {
			break
		}
		if header := frame.Header(); header.Type == http2.FrameHeaders {
			return header.StreamID, true
		}
	}
	return 1, false
}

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
