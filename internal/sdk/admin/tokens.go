package admin

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Grant gives permissions in one namespace, or in all if Namespace is "*". Admin implies Read and
// Write. Admin on all namespaces also permits cluster administration.
//
// Namespace can also be a URL. The URLs of all grants and named namespaces must be equal or disjoint, and a call that
// would nest them returns [kvd.ErrInvalid]. A call that adds a URL waits for the uploads under it until its context
// ends. It returns [kvd.ErrConflict] if the URL has open writers or unacknowledged losses.
type Grant struct {
	Namespace          string
	Read, Write, Admin bool
}

// TokenSpec describes a token to create.
type TokenSpec struct {
	Name   string
	Grants []Grant
	TTL    time.Duration // zero means no expiry
}

// Token describes an existing token. It does not include the secret.
type Token struct {
	ID      string
	Name    string
	Created time.Time
	Expires time.Time // zero if the token does not expire
	Grants  []Grant
}

// NewRootToken generates a token for a node's --auth-root-token-file.
func NewRootToken() string { return tokenText("root", newSecret()) }

func newSecret() (secret [32]byte) {
	_, _ = rand.Read(secret[:]) // never fails
	return secret
}

func tokenText(id string, secret [32]byte) string {
	return "kvd_" + id + "_" + hex.EncodeToString(secret[:])
}

// CreateToken creates a token and returns its secret text, which cannot be retrieved later because
// the cluster stores only a hash. It returns [kvd.ErrAlreadyExists] if the name is taken.
//
// With [kvd.ErrNotSaved] the token exists, so its text, ID, name and grants are returned too.
func (a *Client) CreateToken(ctx context.Context, spec TokenSpec) (text string, created Token, err error) {
	if spec.Name == "" || len(spec.Grants) == 0 || spec.TTL < 0 {
		return "", Token{}, fmt.Errorf(
			"create token: %w: a name and at least one grant are required, and the TTL must not be negative",
			kvd.ErrInvalid)
	}
	secret, id := newSecret(), [8]byte{}
	_, _ = rand.Read(id[:]) // never fails
	sum := sha256.Sum256(secret[:])
	req := &kvdv1.CreateTokenRequest{
		Id: hex.EncodeToString(id[:]), Name: spec.Name,
		SecretSha256: sum[:], TtlMs: uint64(spec.TTL / time.Millisecond),
		Grants: encodeGrants(spec.Grants),
	}
	err = a.callChange(ctx, "create token", func(ctx context.Context, r *conn.Remote) error {
		// The request is idempotent because the client chooses the token ID.
		resp, err := r.Cluster.CreateToken(ctx, req)
		if err != nil {
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		}
		created = decodeToken(resp.GetToken())
		return nil
	})
	if errors.Is(err, kvd.ErrNotSaved) {
		created = Token{ID: req.GetId(), Name: spec.Name, Grants: spec.Grants}
	} else if err != nil {
		return "", Token{}, err
	}
	return tokenText(req.GetId(), secret), created, err
}

// GrantAccount sets the permissions of a Kubernetes service account, given as NAMESPACE/NAME, on the
// namespaces of the grants. A grant without permissions removes the one on its namespace. GrantAccount
// returns all grants of the account, as a token that [Client.Tokens] lists and [Client.RevokeToken] revokes.
func (a *Client) GrantAccount(ctx context.Context, account string, grants ...Grant) (token Token, err error) {
	req := &kvdv1.GrantAccountRequest{Account: account, Grants: encodeGrants(grants)}
	err = a.callChange(ctx, "grant access", func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.GrantAccount(ctx, req)
		if err != nil {
			return conn.Idempotent(conn.FromRPC(r.Addr, err))
		}
		token = decodeToken(resp.GetToken())
		return nil
	})
	return token, err
}

func encodeGrants(grants []Grant) (encoded []*kvdv1.Grant) {
	for _, g := range grants {
		encoded = append(encoded, &kvdv1.Grant{Namespace: g.Namespace, Read: g.Read, Write: g.Write, Admin: g.Admin})
	}
	return encoded
}

func decodeToken(t *kvdv1.TokenInfo) Token {
	tok := Token{ID: t.GetId(), Name: t.GetName(), Created: time.UnixMilli(t.GetCreatedUnixMs())}
	if ms := t.GetExpiresUnixMs(); ms != 0 {
		tok.Expires = time.UnixMilli(ms)
	}
	for _, g := range t.GetGrants() {
		tok.Grants = append(tok.Grants, Grant{
			Namespace: g.GetNamespace(),
			Read:      g.GetRead(),
			Write:     g.GetWrite(),
			Admin:     g.GetAdmin(),
		})
	}
	return tok
}

// Tokens returns all tokens except the root token, sorted by name.
func (a *Client) Tokens(ctx context.Context) ([]Token, error) {
	var list []Token
	err := a.callMeta(ctx, "list tokens", func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.ListTokens(ctx, &kvdv1.ListTokensRequest{})
		for _, t := range resp.GetTokens() {
			list = append(list, decodeToken(t))
		}
		return conn.FromRPC(r.Addr, err)
	})
	return list, err
}

// RevokeToken revokes a token. Each node closes the token's sessions when it applies the
// revocation. It returns [kvd.ErrNotFound] if there is no such token.
func (a *Client) RevokeToken(ctx context.Context, id string) error {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	// Check for the token first, to distinguish an unknown ID from a retry of a revocation that
	// succeeded.
	known, err := a.Tokens(ctx)
	if err != nil {
		return fmt.Errorf("revoke token: %w", err)
	}
	existed := slices.ContainsFunc(known, func(t Token) bool { return t.ID == id })
	var notFound error
	err = a.callChange(ctx, "revoke token", func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Cluster.RevokeToken(ctx, &kvdv1.RevokeTokenRequest{Id: id})
		err = conn.FromRPC(r.Addr, err)
		switch {
		case errors.Is(err, kvd.ErrNotFound):
			if !existed { // if the token existed, an earlier attempt probably revoked it
				notFound = err
			}
			return nil // stop retrying: the leader confirmed that the token does not exist
		case err != nil && conn.MayHaveApplied(err):
			return conn.Idempotent(err) // revocation is idempotent
		}
		return err
	})
	if err == nil && notFound != nil {
		return fmt.Errorf("revoke token: %w", notFound)
	}
	return err
}
