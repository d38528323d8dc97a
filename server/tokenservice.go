package server

import (
	"context"
	"crypto/sha256"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

// CreateToken implements kvdv1.ClusterServer. The caller drew the id and the secret, so
// the secret is never sent, and the same request once more makes the same token.
func (n *Node) CreateToken(ctx context.Context, req *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if err := checkTokenRequest(req); err != nil {
		return nil, err
	}
	var resp *kvdv1.CreateTokenResponse
	err := n.metaLeader(ctx, func(ctx context.Context) (err error) {
		resp, err = n.createTokenHere(ctx, req)
		return err
	}, func(ctx context.Context, c kvdv1.ClusterClient) (err error) {
		resp, err = c.CreateToken(ctx, req)
		return err
	})
	if err != nil {
		return nil, err
	}
	// So that it can be used here at once.
	err = n.awaitMeta(ctx, func() bool {
		ends := resp.GetToken().GetExpiresUnixMs()
		return n.tokens.Find(req.GetId()) != nil || ends != 0 && ends <= n.cfg.Clock.Now().UnixMilli()
	})
	if err != nil {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "token %s was made, but has not reached node %d yet", req.GetName(), n.id())
	}
	return resp, nil
}

func checkTokenRequest(req *kvdv1.CreateTokenRequest) error {
	bad := func(format string, args ...any) error {
		return rpcerr.Invalid(format, args...)
	}
	switch {
	case !meta.TokenID.MatchString(req.GetId()):
		return bad("token ID must be 16 random hexadecimal digits")
	case !meta.TokenName.MatchString(req.GetName()) || req.GetName() == meta.RootTokenID:
		return bad("invalid token name %q: use 1 to 63 letters, digits and .-_@, starting and ending with a letter or digit (%s is reserved)", req.GetName(), meta.RootTokenID)
	case len(req.GetSecretSha256()) != sha256.Size:
		return bad("token secret hash is %d bytes long; a SHA-256 hash has %d", len(req.GetSecretSha256()), sha256.Size)
	case len(req.GetGrants()) == 0 || len(req.GetGrants()) > meta.MaxGrants:
		return bad("token has %d grants; it must have 1 to %d", len(req.GetGrants()), meta.MaxGrants)
	case req.GetTtlMs() > uint64(1)<<50:
		return bad("token TTL of %d ms is too long; omit it for a token that never expires", req.GetTtlMs())
	}
	seen := map[string]bool{}
	for _, g := range req.GetGrants() {
		switch {
		case g.GetNamespace() != meta.AnyNamespace && !meta.NamespaceName.MatchString(g.GetNamespace()):
			return bad("invalid namespace %q in grant: use a namespace name, or * for all", g.GetNamespace())
		case seen[g.GetNamespace()]:
			return bad("duplicate grant for namespace %s; combine the rights in one grant", g.GetNamespace())
		case meta.RightsOf(g) == 0:
			return bad("grant for namespace %s has no rights; specify read, write or admin", g.GetNamespace())
		}
		seen[g.GetNamespace()] = true
	}
	return nil
}

func (n *Node) createTokenHere(ctx context.Context, req *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
	if len(n.tokens.Records()) >= meta.MaxTokens {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "there are %d tokens, the limit: revoke some", meta.MaxTokens)
	}
	now := n.cfg.Clock.Now().UnixMilli()
	rec := &kvdv1.TokenRecord{
		Info:         &kvdv1.TokenInfo{Id: req.GetId(), Name: req.GetName(), CreatedUnixMs: now, Grants: req.GetGrants()},
		SecretSha256: req.GetSecretSha256(),
	}
	if req.GetTtlMs() > 0 {
		rec.Info.ExpiresUnixMs = now + int64(req.GetTtlMs())
	}
	// A retried request has another time, and means the token that is there.
	if have := n.tokens.Find(req.GetId()); have != nil && sameToken(have.Record, rec) {
		return &kvdv1.CreateTokenResponse{Token: have.Record.GetInfo()}, nil
	}
	r, err := n.changeTokens(ctx, &kvdv1.TokenOp{Create: rec})
	if err != nil {
		return nil, err
	}
	if r.Existed {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS, "there is a token named %s already (id %s): revoke it first, or choose another name", r.Info.GetName(), r.Info.GetId())
	}
	return &kvdv1.CreateTokenResponse{Token: r.Info}, nil
}

// sameToken tells whether two records are of one request.
func sameToken(a, b *kvdv1.TokenRecord) bool {
	return string(a.GetSecretSha256()) == string(b.GetSecretSha256()) && a.GetInfo().GetId() == b.GetInfo().GetId() && a.GetInfo().GetName() == b.GetInfo().GetName()
}

// changeTokens proposes a change and returns its outcome. This node leads group 0.
func (n *Node) changeTokens(ctx context.Context, op *kvdv1.TokenOp) (meta.TokenResult, error) {
	return decide[meta.TokenResult](ctx, n, &kvdv1.Command{Op: &kvdv1.Command_Token{Token: op}}, "the tokens may or may not have been changed: list them")
}

// awaitMeta returns once what this node has applied of group 0 makes done true.
func (n *Node) awaitMeta(ctx context.Context, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, metaWait)
	defer cancel()
	for {
		// The index first: what is applied after it is waited for, whatever comes between.
		next := n.meta.AppliedIndex() + 1
		if done() {
			return nil
		}
		if err := n.meta.WaitApplied(ctx, next); err != nil {
			return err
		}
	}
}

// ListTokens implements kvdv1.ClusterServer; the answer is the leader's.
func (n *Node) ListTokens(ctx context.Context, req *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	var resp *kvdv1.ListTokensResponse
	err := n.metaLeader(ctx, func(ctx context.Context) error {
		if err := n.metaBarrier(ctx); err != nil {
			return err
		}
		resp = &kvdv1.ListTokensResponse{Tokens: n.tokens.Infos()}
		return nil
	}, func(ctx context.Context, c kvdv1.ClusterClient) (err error) {
		resp, err = c.ListTokens(ctx, req)
		return err
	})
	return resp, err
}

// metaBarrier returns once this node, which leads group 0, has applied everything that
// was acknowledged before.
func (n *Node) metaBarrier(ctx context.Context) error {
	g := n.host.Group(0)
	index, err := g.ReadIndex(ctx)
	if err == nil {
		err = n.meta.WaitApplied(ctx, index)
	}
	return rpcerr.FromRaft(err, 0, g)
}

// RevokeToken implements kvdv1.ClusterServer.
func (n *Node) RevokeToken(ctx context.Context, req *kvdv1.RevokeTokenRequest) (*kvdv1.RevokeTokenResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if req.GetId() == meta.RootTokenID {
		return nil, rpcerr.Invalid("the root token is in a file of each node (auth-root-token-file): change it there and restart the nodes")
	}
	var resp *kvdv1.RevokeTokenResponse
	err := n.metaLeader(ctx, func(ctx context.Context) error {
		// A token that another leader made may not have been applied here.
		if err := n.metaBarrier(ctx); err != nil {
			return err
		}
		if n.tokens.Find(req.GetId()) == nil {
			return failUnknownToken(req.GetId())
		}
		r, err := n.changeTokens(ctx, &kvdv1.TokenOp{Revoke: req.GetId()})
		if err == nil && r.Unknown {
			err = failUnknownToken(req.GetId())
		}
		resp = &kvdv1.RevokeTokenResponse{}
		return err
	}, func(ctx context.Context, c kvdv1.ClusterClient) (err error) {
		resp, err = c.RevokeToken(ctx, req)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := n.awaitMeta(ctx, func() bool { return n.tokens.Find(req.GetId()) == nil }); err != nil {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "the token is revoked, but node %d has not heard of it yet", n.id())
	}
	if err := n.sessions.awaitOwner(ctx, req.GetId()); err != nil {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "the token is revoked, but node %d has not ended yet all that it had open: it goes on with that", n.id())
	}
	return resp, nil
}

func failUnknownToken(id string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN, "there is no token with id %q: kvctl token ls lists them", id)
}

// expireTokens proposes what is past its time, where this node leads group 0, and ends
// here what such tokens have open.
func (n *Node) expireTokens(ctx context.Context) {
	now := n.cfg.Clock.Now()
	n.tokens.CancelInvalid(now)
	g := n.host.Group(0)
	ids := n.tokens.Expired(now)
	if len(ids) == 0 || !g.Status().Leading {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, expireWait)
	defer cancel()
	if _, err := n.changeTokens(ctx, &kvdv1.TokenOp{Expire: &kvdv1.TokenExpiry{Ids: ids}}); err != nil {
		n.log.Info("the end of tokens was not proposed; it will be tried again", "tokens", len(ids), "err", err)
		return
	}
	n.log.Info("tokens ended by their expiry", "tokens", len(ids))
}

// RotateKeys implements kvdv1.ClusterServer: for the answering node.
func (n *Node) RotateKeys(ctx context.Context, req *kvdv1.RotateKeysRequest) (*kvdv1.RotateKeysResponse, error) {
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	name := req.GetNamespace()
	if name == "" {
		name = meta.DefaultNamespace
	}
	ns, err := n.findNamespace(ctx, name)
	if err != nil {
		return nil, err
	}
	// Looked at again: it may have been unknown here before.
	if err := wantsSecure(callerOf(ctx), ns); err != nil {
		return nil, err
	}
	began := time.Now()
	ended := n.sessions.evict(ns.GetId(), "the keys of namespace "+name+" are rotated: open a new session")
	if err := n.export.rotateKeys(ns.GetId()); err != nil {
		return nil, failTransport("of namespace "+name, err)
	}
	n.log.Info("keys rotated", "namespace", name, "sessions ended", ended, "took", time.Since(began))
	return &kvdv1.RotateKeysResponse{Sessions: uint32(ended)}, nil
}
