package conn

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/tuning"
)

func TestFromRPC(t *testing.T) {
	for name, c := range map[string]struct {
		err       error
		class     error
		ambiguous bool
		text      string
	}{
		"connection refused": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "transport: Error while dialing: dial tcp 127.0.0.1:1: connect: connection refused"`,
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "node at X cannot be reached: dial tcp 127.0.0.1:1: connect: connection refused",
		},
		"preface of another protocol": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: http2: frame too large"`),
			class:     ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"preface of HTTP/1.1": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "error reading server preface: http2: failed reading the frame payload: unexpected EOF, note that the frame header looked like an HTTP/1.1 header"`,
			),
			class:     ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"preface without settings": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "initial http2 frame from server is not a settings frame: *http2.PingFrame"`,
			),
			class:     ErrIncompatible,
			ambiguous: false,
			text:      "does not speak gRPC",
		},
		"closed before the preface": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: EOF"`),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"closed within the preface": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: unexpected EOF"`),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"reset during setup": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "error reading server preface: read tcp 127.0.0.1:1->127.0.0.1:2: read: connection reset by peer"`,
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"broken pipe during setup": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "transport: failed to write client preface: write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe"`,
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "closed the connection",
		},
		"broken pipe after setup": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe"`),
			class:     ErrUnavailable,
			ambiguous: true,
			text:      "closed the connection",
		},
		"reset after setup": {
			err: status.Error(
				codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: connection reset by peer"`,
			),
			class:     ErrUnavailable,
			ambiguous: true,
			text:      "closed the connection",
		},
		"no preface in time": {
			err:       status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: read: i/o timeout"`),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "did not respond",
		},
		"closed by gRPC after a timeout": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "error reading server preface: read tcp 127.0.0.1:1->127.0.0.1:2: use of closed network connection"`,
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "did not respond",
		},
		"unknown authority": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "transport: authentication handshake failed: tls: failed to verify certificate: x509: certificate signed by unknown authority"`,
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "unknown authority",
		},
		"client certificate missing": {
			err: status.Error(
				codes.Unavailable,
				`connection error: desc = "error reading server preface: remote error: tls: certificate required"`,
			),
			class:     ErrDenied,
			ambiguous: false,
			text:      "certificate required",
		},
		"TLS without HTTP/2": {
			err: status.Error(codes.Unavailable,
				"authentication handshake failed: remote error: tls: no application protocol"),
			class:     ErrIncompatible,
			ambiguous: false,
			text:      "check the port",
		},
		"server without TLS": {
			err: status.Error(
				codes.Unavailable, "authentication handshake failed: tls: first record does not look like a TLS handshake",
			),
			class:     ErrUnavailable,
			ambiguous: false,
			text:      "--credentials",
		},
		// A TLS alert on an established connection may arrive after a request was applied.
		"TLS alert after setup": {
			err:       status.Error(codes.Unavailable, "error reading from server: remote error: tls: bad record MAC"),
			class:     ErrUnavailable,
			ambiguous: true,
			text:      "bad record MAC",
		},
		"token missing": {
			err:       status.Error(codes.Unauthenticated, "missing token"),
			class:     ErrDenied,
			ambiguous: false,
			text:      "missing token",
		},
		"another gRPC service": {
			err:       status.Error(codes.Unimplemented, "unknown service kvd.v1.Access"),
			class:     ErrIncompatible,
			ambiguous: false,
			text:      "not a kvd node",
		},
		"web server": {
			err:       status.Error(codes.Unknown, "unexpected HTTP status code received from server: 404"),
			class:     ErrIncompatible,
			ambiguous: true,
			text:      "not a kvd node",
		},
		"deadline": {
			err:       status.Error(codes.DeadlineExceeded, "x"),
			class:     ErrUnavailable,
			ambiguous: true,
			text:      "did not respond",
		},
		"denied": {
			err:       status.Error(codes.PermissionDenied, "no"),
			class:     ErrDenied,
			ambiguous: false,
			text:      "no",
		},
		"data loss": {
			err:       status.Error(codes.DataLoss, "bad checksum"),
			class:     ErrCorrupt,
			ambiguous: true,
			text:      "bad checksum",
		},
		"known reason": {
			err:       failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_CORRUPT}),
			class:     ErrCorrupt,
			ambiguous: false,
		},
		"reason of a later version": {
			err: failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: 999}), class: ErrUnavailable, ambiguous: false,
		},
		"not a status": {err: errors.New("plain"), class: ErrUnavailable, ambiguous: true, text: "plain"},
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
	denied := &Error{Class: ErrDenied, Message: "b"}
	err := Join([]error{&Error{Class: ErrUnavailable, Message: "a"}, denied, denied})
	require.ErrorIs(t, err, ErrDenied)
	require.NotErrorIs(t, err, ErrUnavailable)
	require.EqualError(t, err, "a; b")

	err = Join([]error{FromDetail("x", nil, "a"), FromDetail("y", nil, "a"), FromDetail("z", nil, "b")})
	require.EqualError(t, err, "node at x: a; node at z: b")
}

func TestErrorsNameTheLocalCache(t *testing.T) {
	require.EqualError(t, FromDetail(tuning.LocalEndpoint, nil, "access denied"), "local cache: access denied")
}
