package conn

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestRenewalWaitsForACertificate(t *testing.T) {
	r := NewRenewal(slog.New(slog.DiscardHandler))
	classify := func(err error) error { return FromRPC("node", r.mark("node", err)) }
	expired := unsent(stepPreface, alertFromServer(45))
	require.ErrorIs(t, classify(expired), kvd.ErrUnauthenticated)

	r.Enable()
	require.True(t, Retryable(classify(expired)))
	require.False(t, Permanent(classify(expired)))
	require.False(t, MayHaveApplied(classify(expired)))
	require.ErrorIs(t, classify(status.Error(codes.PermissionDenied, "no grant")), kvd.ErrDenied)

	ofNode := unsent(stepHandshake, &tls.CertificateVerificationError{Err: errors.New("expired")})
	require.ErrorIs(t, classify(ofNode), kvd.ErrNodeCertificate)
}
