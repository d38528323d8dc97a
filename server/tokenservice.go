package server

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// CreateToken implements kvdv1.ClusterServer. The caller drew the id and the secret, so
// the secret is never sent, and the same request once more makes the same token.
func (n *Node) CreateToken(ctx context.Context, req *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.metaClient.CreateToken(ctx, req)
}

// ListTokens implements kvdv1.ClusterServer; the answer is the leader's.
func (n *Node) ListTokens(ctx context.Context, req *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return n.metaClient.ListTokens(ctx, req)
}

// metaBarrier returns once this node, which leads group 0, has applied everything that
// was acknowledged before.
func (n *Node) metaBarrier(ctx context.Context) error {
	return n.metaClient.Barrier(ctx)
}

// RevokeToken implements kvdv1.ClusterServer.
func (n *Node) RevokeToken(ctx context.Context, req *kvdv1.RevokeTokenRequest) (*kvdv1.RevokeTokenResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if err := n.metaClient.RevokeToken(ctx, req); err != nil {
		return nil, err
	}
	if err := n.sessions.AwaitOwner(ctx, req.GetId()); err != nil {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond,
			"the token is revoked, but this node is still closing its sessions")
	}
	return &kvdv1.RevokeTokenResponse{}, nil
}

// RotateKeys implements kvdv1.ClusterServer: for the answering node.
func (n *Node) RotateKeys(ctx context.Context, req *kvdv1.RotateKeysRequest) (*kvdv1.RotateKeysResponse, error) {
	return n.sessions.RotateKeys(ctx, req)
}
