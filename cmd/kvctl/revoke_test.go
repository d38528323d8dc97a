package main

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
)

func (n *fakeNode) ListTokens(context.Context, *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
	return &kvdv1.ListTokensResponse{}, nil
}

// RevokeToken times out on the first call, as during an election, then reports an unknown token.
func (n *fakeNode) RevokeToken(ctx context.Context, _ *kvdv1.RevokeTokenRequest) (*kvdv1.RevokeTokenResponse, error) {
	n.mu.Lock()
	n.calls++
	first := n.calls == 1
	n.mu.Unlock()
	if first {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return nil, injectedError(codes.NotFound, kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN)
}

// Revoking a mistyped token ID must not report success, even if the first attempt timed out.
func TestRevokeUnknownTokenWhileElecting(t *testing.T) {
	n := newFakeNode(t)
	out, _, err := n.run(t, nil, "--connect-timeout", "300ms", "token", "revoke", "0123456789abcdef")
	require.ErrorIs(t, err, client.ErrNotFound, string(out))
}
