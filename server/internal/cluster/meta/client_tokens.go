package meta

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const expireTimeout = 2 * time.Second

var errTooManyTokens = rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED,
	"cluster has reached its limit of %d tokens; revoke unused ones", maxTokens)

// CreateToken creates a token and waits until this node has applied the change. The caller
// generates the ID and the secret and sends only the secret's hash, so the request is idempotent
// and never contains the secret.
func (c *Client) CreateToken(
	ctx context.Context, req *kvdv1.CreateTokenRequest, releaser Releaser,
) (*kvdv1.CreateTokenResponse, error) {
	if err := checkTokenRequest(req); err != nil {
		return nil, err
	}
	info := &kvdv1.TokenInfo{Id: req.GetId(), Name: req.GetName(), Grants: req.GetGrants()}
	if err := c.prepareBoundaries(ctx, releaser, func(b Boundaries) Boundaries { return b.withToken(info) }); err != nil {
		return nil, err
	}
	resp, err := Serve(ctx, c, kvdv1.Cluster_CreateToken_FullMethodName, req, c.createToken)
	if err != nil {
		return nil, err
	}
	expiry := resp.GetToken().GetExpiresUnixMs()
	return resp, c.Await(ctx, func() bool {
		return c.Tokens.Find(req.GetId()) != nil || (expiry != 0 && expiry <= c.Clock.Now().UnixMilli())
	})
}

func checkTokenRequest(req *kvdv1.CreateTokenRequest) error {
	switch {
	case !tokenID.MatchString(req.GetId()):
		return rpcerr.Invalid("token ID must be 16 random hexadecimal digits")
	case !tokenName.MatchString(req.GetName()) || req.GetName() == RootTokenID:
		return rpcerr.Invalid("invalid token name %q: use 1 to 63 letters, digits and .-_@, "+
			"starting and ending with a letter or digit (%s is reserved)", req.GetName(), RootTokenID)
	case len(req.GetSecretSha256()) != sha256.Size:
		return rpcerr.Invalid("token secret hash is %d bytes long; a SHA-256 hash has %d", len(req.GetSecretSha256()),
			sha256.Size)
	case req.GetTtlMs() > uint64(1)<<50:
		return rpcerr.Invalid("token TTL of %d ms is too long; omit it for a token that never expires", req.GetTtlMs())
	}
	for _, g := range req.GetGrants() {
		if rightsOf(g) == 0 {
			return rpcerr.Invalid("grant for %s has no rights; specify read, write or admin", g.GetNamespace())
		}
	}
	return checkGrants(req.GetGrants())
}

// checkGrants validates grants, and makes their URLs canonical.
func checkGrants(grants []*kvdv1.Grant) error {
	if len(grants) == 0 || len(grants) > maxGrants {
		return rpcerr.Invalid("token has %d grants; it must have 1 to %d", len(grants), maxGrants)
	}
	seen := map[string]bool{}
	for _, g := range grants {
		scope, err := parseScope(g.GetNamespace())
		if err != nil {
			return rpcerr.Invalid("invalid grant: %v", err)
		}
		g.Namespace = scope
		if seen[scope] {
			return rpcerr.Invalid("duplicate grant for %s; combine the rights in one grant", scope)
		}
		seen[scope] = true
	}
	return nil
}

// parseScope returns the canonical form of what a grant applies to.
func parseScope(scope string) (string, error) {
	switch {
	case len(scope) > MaxURLBytes:
		return "", fmt.Errorf("its URL is %d bytes long; the limit is %d", len(scope), MaxURLBytes)
	case strings.Contains(scope, "/"):
		return objecturl.ParseDir(scope)
	case scope != AnyNamespace && !namespaceName.MatchString(scope):
		return "", fmt.Errorf("invalid namespace %q; use a URL, a namespace's name, or * for all", scope)
	}
	return scope, nil
}

// hasCreated reports whether an attempt at req has created its token.
func (c *Client) hasCreated(req *kvdv1.CreateTokenRequest) bool {
	have := c.Tokens.Find(req.GetId())
	return have != nil && have.Name() == req.GetName() &&
		bytes.Equal(have.Record.GetSecretSha256(), req.GetSecretSha256())
}

func (c *Client) createToken(ctx context.Context, req *kvdv1.CreateTokenRequest) (*kvdv1.CreateTokenResponse, error) {
	if len(c.Tokens.Records()) >= maxTokens && !c.hasCreated(req) {
		return nil, errTooManyTokens
	}
	now := clock.Latest(c.Clock).UnixMilli()
	info := &kvdv1.TokenInfo{Id: req.GetId(), Name: req.GetName(), CreatedUnixMs: now, Grants: req.GetGrants()}
	if req.GetTtlMs() > 0 {
		info.ExpiresUnixMs = now + int64(req.GetTtlMs())
	}
	rec := &kvdv1.TokenRecord{Info: info, SecretSha256: req.GetSecretSha256()}
	r, err := c.proposeToken(ctx, &kvdv1.TokenOp{Create: rec})
	if err != nil {
		return nil, err
	}
	// A retry conflicts with the token of an earlier attempt, because their creation times differ. Only
	// now is that attempt certain to have been applied.
	if r.Existed && !c.hasCreated(req) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ALREADY_EXISTS,
			"token %s already exists (ID %s); revoke it or choose another name", r.Info.GetName(), r.Info.GetId())
	}
	return &kvdv1.CreateTokenResponse{Token: r.Info}, nil
}

func (c *Client) proposeToken(ctx context.Context, op *kvdv1.TokenOp) (TokenResult, error) {
	r, err := Propose[TokenResult](ctx, c, &kvdv1.Command{Op: &kvdv1.Command_Token{Token: op}},
		"the token change may or may not have been applied; check kvctl token ls")
	if r.conflict != nil {
		return r, errConflict(r.conflict)
	}
	return r, err
}

// ListTokens returns all tokens with a linearizable read.
func (c *Client) ListTokens(ctx context.Context, req *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
	return Serve(ctx, c, kvdv1.Cluster_ListTokens_FullMethodName, req,
		func(ctx context.Context, _ *kvdv1.ListTokensRequest) (*kvdv1.ListTokensResponse, error) {
			err := c.Barrier(ctx)
			return &kvdv1.ListTokensResponse{Tokens: c.Tokens.Infos()}, err
		})
}

// RevokeToken deletes a token and waits until this node has applied the change, so that it rejects
// requests with that token.
func (c *Client) RevokeToken(ctx context.Context, req *kvdv1.RevokeTokenRequest) error {
	if req.GetId() == RootTokenID {
		return rpcerr.Invalid("the root token cannot be revoked; replace --auth-root-token-file and restart the nodes")
	}
	if _, err := Serve(ctx, c, kvdv1.Cluster_RevokeToken_FullMethodName, req, c.revokeToken); err != nil {
		return err
	}
	return c.Await(ctx, func() bool { return c.Tokens.Find(req.GetId()) == nil })
}

func (c *Client) revokeToken(ctx context.Context, req *kvdv1.RevokeTokenRequest) (*kvdv1.RevokeTokenResponse, error) {
	if !c.replacing.TryRLock() {
		return nil, errTokensChanging
	}
	defer c.replacing.RUnlock()
	// A newly elected leader may not have applied all committed entries yet. Wait until it has, or
	// an existing token could be reported as unknown and stay valid.
	if err := c.Barrier(ctx); err != nil {
		return nil, err
	}
	if c.Tokens.Find(req.GetId()) != nil {
		if r, err := c.proposeToken(ctx, &kvdv1.TokenOp{Revoke: req.GetId()}); err != nil || !r.Unknown {
			return &kvdv1.RevokeTokenResponse{}, err
		}
	}
	return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_UNKNOWN_TOKEN,
		"no token has ID %q; see kvctl token ls", req.GetId())
}

// ExpireTokens closes this node's gRPC streams that were opened with a token that has since
// expired. On the meta group's leader, it also deletes the expired tokens.
func (c *Client) ExpireTokens(ctx context.Context) {
	// If the clocks disagree, a token is refused by the later one but deleted only by the earlier, so
	// that it works again if the later one was wrong.
	c.Tokens.CancelInvalid(clock.Latest(c.Clock))
	ids := c.Tokens.Expired(c.Clock.Now())
	if len(ids) == 0 || !c.Group.Status().Leading {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, expireTimeout)
	defer cancel()
	if _, err := c.proposeToken(ctx, &kvdv1.TokenOp{Expire: &kvdv1.TokenExpiry{}}); err != nil {
		c.Logger.Info("failed to delete expired tokens; will retry", "tokens", len(ids), "err", err)
		return
	}
	c.Logger.Info("deleted expired tokens", "tokens", len(ids))
}
