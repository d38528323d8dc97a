package conn

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/tuning"
)

func TestFromRPC(t *testing.T) {
	for _, c := range []struct {
		err       error
		class     error
		ambiguous bool
		text      string
	}{
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "transport: Error while dialing: dial tcp 127.0.0.1:1: connect: connection refused"`,
		), ErrUnavailable, false, "node at X cannot be reached: dial tcp 127.0.0.1:1: connect: connection refused"},
		{status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: http2: frame too large"`),
			ErrIncompatible, false, "does not speak gRPC"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "error reading server preface: http2: failed reading the frame payload: unexpected EOF, note that the frame header looked like an HTTP/1.1 header"`,
		), ErrIncompatible, false, "does not speak gRPC"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "initial http2 frame from server is not a settings frame: *http2.PingFrame"`,
		), ErrIncompatible, false, "does not speak gRPC"},
		{status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: EOF"`),
			ErrUnavailable, false, "closed the connection"},
		{status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: unexpected EOF"`),
			ErrUnavailable, false, "closed the connection"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "error reading server preface: read tcp 127.0.0.1:1->127.0.0.1:2: read: connection reset by peer"`,
		), ErrUnavailable, false, "closed the connection"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "transport: failed to write client preface: write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe"`,
		), ErrUnavailable, false, "closed the connection"},
		{status.Error(codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: broken pipe"`),
			ErrUnavailable, true, "closed the connection"},
		{status.Error(
			codes.Unavailable, `connection error: desc = "write tcp 127.0.0.1:1->127.0.0.1:2: write: connection reset by peer"`,
		), ErrUnavailable, true, "closed the connection"},
		{status.Error(codes.Unavailable, `connection error: desc = "error reading server preface: read: i/o timeout"`),
			ErrUnavailable, false, "did not respond"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "error reading server preface: read tcp 127.0.0.1:1->127.0.0.1:2: use of closed network connection"`,
		), ErrUnavailable, false, "did not respond"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "transport: authentication handshake failed: tls: failed to verify certificate: x509: certificate signed by unknown authority"`,
		), ErrUnavailable, false, "unknown authority"},
		{status.Error(
			codes.Unavailable,
			`connection error: desc = "error reading server preface: remote error: tls: certificate required"`,
		), ErrDenied, false, "certificate required"},
		{status.Error(codes.Unavailable, "authentication handshake failed: remote error: tls: no application protocol"),
			ErrIncompatible, false, "check the port"},
		{status.Error(
			codes.Unavailable, "authentication handshake failed: tls: first record does not look like a TLS handshake",
		), ErrUnavailable, false, "--credentials"},
		// A TLS alert on an established connection may arrive after a request was applied.
		{status.Error(codes.Unavailable, "error reading from server: remote error: tls: bad record MAC"),
			ErrUnavailable, true, "bad record MAC"},
		{status.Error(codes.Unauthenticated, "missing token"), ErrDenied, false, "missing token"},
		{status.Error(codes.Unimplemented, "unknown service kvd.v1.Access"), ErrIncompatible, false, "not a kvd node"},
		{status.Error(codes.Unknown, "unexpected HTTP status code received from server: 404"),
			ErrIncompatible, true, "not a kvd node"},
		{status.Error(codes.DeadlineExceeded, "x"), ErrUnavailable, true, "did not respond"},
		{status.Error(codes.PermissionDenied, "no"), ErrDenied, false, "no"},
		{status.Error(codes.DataLoss, "bad checksum"), ErrCorrupt, true, "bad checksum"},
		{failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: kvdv1.ErrorDetail_REASON_CORRUPT}), ErrCorrupt, false, ""},
		{failWith(codes.Internal, &kvdv1.ErrorDetail{Reason: 999}), ErrUnavailable, false, ""},
		{errors.New("plain"), ErrUnavailable, true, "plain"},
	} {
		err := FromRPC("X", c.err)
		require.ErrorIs(t, err, c.class)
		require.Equal(t, c.ambiguous, MayHaveApplied(err), "%v", c.err)
		require.Contains(t, err.Error(), c.text)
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
