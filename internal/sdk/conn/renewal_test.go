package conn

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestRenewalWaitsForACertificate(t *testing.T) {
	r := NewRenewal(slog.New(slog.DiscardHandler))
	classify := func(err error) error { return FromRPC("node", r.mark("node", err)) }
	expired := status.Error(codes.Unavailable, "error reading server preface: remote error: tls: expired certificate")
	require.ErrorIs(t, classify(expired), ErrUnauthenticated)

	r.Enable()
	require.True(t, Retryable(classify(expired)))
	require.False(t, Permanent(classify(expired)))
	require.False(t, MayHaveApplied(classify(expired)))
	require.ErrorIs(t, classify(status.Error(codes.PermissionDenied, "no grant")), ErrDenied)

	ofNode := status.Error(codes.Unavailable, "authentication handshake failed: x509: certificate has expired")
	require.ErrorIs(t, classify(ofNode), ErrNodeCertificate)
}
