package conn

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestFromRPC(t *testing.T) {
	for name, c := range map[string]struct {
		err       error
		class     error
		ambiguous bool
		text      string
	}{
		"connection refused": {
			err:       unsent(stepDial, os.NewSyscallError("connect", syscall.ECONNREFUSED)),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "node at X cannot be reached: connect: connection refused",
		},
		"preface of another protocol": {
			err:       callServer(t, "SSH-2.0-OpenSSH_9.2\r\n"),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"preface of HTTP/1.1": {
			err:       callServer(t, "HTTP/1.1 400 Bad Request\r\n"),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"preface without settings": {
			err:       callServer(t, "\x00\x00\x08\x06\x00\x00\x00\x00\x00pingpong"),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"closed before the preface": {
			err:       callServer(t, ""),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"closed within the preface": {
			err:       callServer(t, "\x00\x00"),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"reset during setup": {
			err:       unsent(stepPreface, syscall.ECONNRESET),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"broken pipe during setup": {
			err:       unsent(stepHandshake, syscall.EPIPE),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"broken pipe after setup": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe"`),
			class:     kvd.ErrUnavailable,
			ambiguous: true,
			text:      "closed the connection",
		},
		"reset after setup": {
			err: status.Error(
				codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: connection reset by peer"`,
			),
			class:     kvd.ErrUnavailable,
			ambiguous: true,
			text:      "closed the connection",
		},
		"no preface in time": {
			err:       unsent(stepPreface, os.ErrDeadlineExceeded),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "did not respond",
		},
		"closed by gRPC after a timeout": {
			err:       unsent(stepPreface, net.ErrClosed),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "did not respond",
		},
		"unknown authority": {
			err:       unsent(stepHandshake, &tls.CertificateVerificationError{Err: x509.UnknownAuthorityError{}}),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "unknown authority; check that this client's CA",
		},
		"address not in the certificate": {
			err: unsent(stepHandshake, &tls.CertificateVerificationError{
				Err: x509.HostnameError{Certificate: &x509.Certificate{}, Host: "10.0.0.1"},
			}),
			class: kvd.ErrNodeCertificate,
			text:  "connect by a name",
		},
		"expired certificate": {
			err: unsent(stepHandshake, &tls.CertificateVerificationError{
				Err: x509.CertificateInvalidError{Reason: x509.Expired},
			}),
			class: kvd.ErrNodeCertificate,
			text:  "kvctl cert node --renew",
		},
		"client certificate missing": {
			err:       unsent(stepPreface, alertFromServer(116)),
			class:     kvd.ErrDenied,
			ambiguous: false,
			text:      "certificate required",
		},
		"TLS without HTTP/2": {
			err:       unsent(stepHandshake, alertFromServer(120)),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "check the port",
		},
		"server without TLS": {
			err:       unsent(stepHandshake, tls.RecordHeaderError{}),
			class:     kvd.ErrUnavailable,
			ambiguous: false,
			text:      "--credentials",
		},
		// A TLS alert on an established connection may arrive after a request was applied.
		"TLS alert after setup": {
			err:       status.Error(codes.Unavailable, "error reading from server: remote error: tls: bad record MAC"),
			class:     kvd.ErrUnavailable,
			ambiguous: true,
			text:      "bad record MAC",
		},
		"token missing": {
			err:       status.Error(codes.Unauthenticated, "missing token"),
			class:     kvd.ErrDenied,
			ambiguous: false,
			text:      "missing token",
		},
		"another gRPC service": {
			err:       status.Error(codes.Unimplemented, "unknown service kvd.v1.Access"),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "not a kvd node",
		},
		"web server": {
			err:       status.Error(codes.Unimplemented, "unexpected HTTP status code received from server: 404"),
			class:     kvd.ErrIncompatible,
			ambiguous: false,
			text:      "not a kvd node",
		},
		"deadline": {
			err:       status.Error(codes.DeadlineExceeded, "x"),
			class:     kvd.ErrUnavailable,
			ambiguous: true,
			text:      "did not respond",
		},
		"denied": {
			err:       status.Error(codes.PermissionDenied, "no"),
			class:     kvd.ErrDenied,
			ambiguous: false,
			text:      "no",
		},
		"data loss": {
			err:       status.Error(codes.DataLoss, "bad checksum"),
			class:     kvd.ErrCorrupt,
			ambiguous: true,
			text:      "bad checksum",
		},
		"known reason": {
			err:       failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_CORRUPT}),
			class:     kvd.ErrCorrupt,
			ambiguous: false,
		},
		"reason of a later version": {
			err: failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: 999}), class: kvd.ErrUnavailable, ambiguous: false,
		},
		"not a status": {err: errors.New("plain"), class: kvd.ErrUnavailable, ambiguous: true, text: "plain"},
	} {
		t.Run(name, func(t *testing.T) {
			err := FromRPC("X", c.err)
			require.ErrorIs(t, err, c.class)
			require.Equal(t, c.ambiguous, MayHaveApplied(err))
			require.Contains(t, err.Error(), c.text)
		})
	}
	require.NoError(t, FromRPC("X", nil))
	for r := range kvdv1.ErrorDetail_Reason_name {
		if r != 0 {
			require.Contains(t, classes, kvdv1.ErrorDetail_Reason(r), "every reason must map to an error class")
		}
	}
}

func failWith(code codes.Code, d *kvdv1.ErrorDetail) error {
	st, err := status.New(code, d.GetReason().String()).WithDetails(d)
	if err != nil {
		panic(err)
	}
	return st.Err()
}

func TestJoin(t *testing.T) {
	denied := &Error{Class: kvd.ErrDenied, Message: "b"}
	err := Join([]error{&Error{Class: kvd.ErrUnavailable, Message: "a"}, denied, denied})
	require.ErrorIs(t, err, kvd.ErrDenied)
	require.NotErrorIs(t, err, kvd.ErrUnavailable)
	require.EqualError(t, err, "a; b")

	err = Join([]error{FromDetail("x", nil, "a"), FromDetail("y", nil, "a"), FromDetail("z", nil, "b")})
	require.EqualError(t, err, "node at x: a; node at z: b")
}

func TestErrorsNameTheLocalCache(t *testing.T) {
	require.EqualError(t, FromDetail(LocalEndpoint, nil, "access denied"), "local cache: access denied")
}

func unsent(step setupStep, err error) error {
	return unsentError{status.Error(codes.Unavailable, "any text"), setupFailure{step, err}}
}

// alertFromServer returns the error with which package tls reports an alert.
func alertFromServer(code byte) error {
	c := replyingConn(1, string([]byte{21, 3, 3, 0, 2, 2, code}))
	defer c.Close()
	return tls.Client(c, &tls.Config{ServerName: "node"}).Handshake()
}

// replyingConn returns a connection to a server that sends a reply after some writes of the client, and hangs up.
func replyingConn(writes int, reply string) net.Conn {
	c, server := net.Pipe()
	go func() {
		defer server.Close()
		for range writes {
			_, _ = server.Read(make([]byte, 1<<16))
		}
		_, _ = io.WriteString(server, reply)
	}()
	return c
}

// callServer returns the error of a call to a server that answers the client's preface and settings with a reply.
func callServer(t *testing.T, reply string) error {
	return call(t, func(context.Context, string) (net.Conn, error) { return replyingConn(2, reply), nil })
}

func call(t *testing.T, dial func(context.Context, string) (net.Conn, error)) error {
	pool, err := NewPool(Config{Endpoints: []string{"node:1"}, ConnectTimeout: time.Minute, Dialer: dial})
	require.NoError(t, err)
	defer pool.Close()
	r, err := pool.Get("node:1")
	require.NoError(t, err)
	_, err = kvdv1.NewKVClient(r.cc).Lock(t.Context(), &kvdv1.LockRequest{})
	return err
}

func TestCallThatReachedAServerMayHaveApplied(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var server *grpc.Server
	server = grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		go server.Stop()
		<-stream.Context().Done()
		return status.Error(codes.Unavailable, "stopped")
	}))
	go func() { _ = server.Serve(l) }()
	dial := func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", l.Addr().String()) }
	require.True(t, MayHaveApplied(FromRPC("X", call(t, dial))))

	server.Stop()
	err = FromRPC("X", call(t, dial))
	require.False(t, MayHaveApplied(err))
	require.Equal(t, "connection refused", Cause(err))
}
