package meta

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// The grants of a Kubernetes service account are stored as a token without a secret, whose name is
// NAMESPACE/NAME. The code that lists, backs up or revokes tokens therefore handles service
// accounts too.

var accountName = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?/[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$`)

// AccountTokenID returns the ID of the token that holds the grants of a service account.
func AccountTokenID(account string) string {
	sum := sha256.Sum256([]byte(account))
	return hex.EncodeToString(sum[:8])
}

// IsAccount reports whether t holds the grants of a service account.
func (t *Token) IsAccount() bool { return strings.Contains(t.Name(), "/") }

// FindAccount returns the token that holds the grants of a service account, or nil if the account
// has no grants.
func (t *Tokens) FindAccount(account string) *Token {
	if x := t.Find(AccountTokenID(account)); x != nil && x.Name() == account {
		return x
	}
	return nil
}

// extends reports whether t belongs to the same service account as old, and has all of its rights.
func (t *Token) extends(old *Token) bool {
	if t == nil || !t.IsAccount() || t.Name() != old.Name() {
		return false
	}
	for _, g := range old.Record.GetInfo().GetGrants() {
		for _, right := range []Right{RightRead, RightWrite, RightAdmin} {
			if rightsOf(g)&right != 0 && !t.Allows(right, g.GetNamespace()) {
				return false
			}
		}
	}
	return true
}

// recordAfterGrant returns the record that a service account would have after req, without storing
// it. If the request takes away the account's last right, the record has no grants.
func (t *Tokens) recordAfterGrant(req *kvdv1.GrantAccountRequest, now int64) *kvdv1.TokenRecord {
	info := &kvdv1.TokenInfo{Id: AccountTokenID(req.GetAccount()), Name: req.GetAccount(), CreatedUnixMs: now}
	if have := t.FindAccount(req.GetAccount()); have != nil {
		info.CreatedUnixMs = have.Record.GetInfo().GetCreatedUnixMs()
		info.Grants = slices.Clone(have.Record.GetInfo().GetGrants())
	}
	for _, g := range req.GetGrants() {
		replaced := func(old *kvdv1.Grant) bool { return old.GetNamespace() == g.GetNamespace() }
		info.Grants = slices.DeleteFunc(info.Grants, replaced)
		if rightsOf(g) != 0 {
			info.Grants = append(info.Grants, g)
		}
	}
	slices.SortFunc(info.Grants, func(a, b *kvdv1.Grant) int {
		return strings.Compare(a.GetNamespace(), b.GetNamespace())
	})
	return &kvdv1.TokenRecord{Info: info}
}

// GrantAccount changes the grants of a service account, and waits until this node has applied the
// change.
func (c *Client) GrantAccount(
	ctx context.Context, req *kvdv1.GrantAccountRequest, releaser Releaser,
) (*kvdv1.GrantAccountResponse, error) {
	if !accountName.MatchString(req.GetAccount()) {
		return nil, rpcerr.Invalid("invalid service account %q: use its Kubernetes namespace and name, as in team/default",
			req.GetAccount())
	}
	if err := checkGrants(req.GetGrants()); err != nil {
		return nil, err
	}
	change := func(b Boundaries) Boundaries { return b.withToken(c.Tokens.recordAfterGrant(req, 0).GetInfo()) }
	if err := c.prepareBoundaries(ctx, releaser, change); err != nil {
		return nil, err
	}
	resp, err := Serve(ctx, c, kvdv1.Cluster_GrantAccount_FullMethodName, req, c.grantAccount)
	if err != nil {
		return nil, err
	}
	return resp, c.Await(ctx, func() bool { return c.Machine.AppliedIndex() >= resp.GetAppliedIndex() })
}

func (c *Client) grantAccount(
	ctx context.Context, req *kvdv1.GrantAccountRequest,
) (*kvdv1.GrantAccountResponse, error) {
	if c.Tokens.FindAccount(req.GetAccount()) == nil && len(c.Tokens.Records()) >= maxTokens {
		return nil, errTooManyTokens
	}
	if n := len(c.Tokens.recordAfterGrant(req, 0).GetInfo().GetGrants()); n > maxGrants {
		return nil, rpcerr.Invalid("service account would have %d grants; the limit is %d", n, maxGrants)
	}
	r, err := c.proposeToken(ctx, &kvdv1.TokenOp{Grant: req})
	if err != nil {
		return nil, err
	}
	if r.Existed {
		return nil, tokenConflict(&kvdv1.TokenRecord{Info: r.Info})
	}
	return &kvdv1.GrantAccountResponse{Token: r.Info, AppliedIndex: r.Index}, nil
}
