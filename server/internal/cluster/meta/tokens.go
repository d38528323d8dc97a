package meta

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	tokenPrefix = "kvd"
	// RootTokenID is the reserved ID of the root token, which each node reads from a file.
	RootTokenID = "root"
	secretBytes = 32
	// maxTokens limits the number of tokens in a cluster. It is checked before proposing, so
	// concurrent requests may exceed it.
	maxTokens = 4096
	// maxGrants is the maximum number of grants per token.
	maxGrants = 256
	// AnyNamespace is the wildcard that makes a grant apply to all named namespaces. See Token.AllowsIn.
	AnyNamespace = "*"
)

var (
	tokenID   = regexp.MustCompile(`^[0-9a-f]{16}$`)
	tokenName = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._@-]{0,61}[A-Za-z0-9])?$`)
)

var errTokenFormat = errors.New("expected kvd_ID_SECRET, as printed by kvctl token create")

// ParseToken splits a token into its ID and secret. The error never contains any of the input.
func ParseToken(s string) (id string, secret [secretBytes]byte, err error) {
	prefix, rest, _ := strings.Cut(s, "_")
	id, digits, ok := strings.Cut(rest, "_")
	if !ok || prefix != tokenPrefix || (id != RootTokenID && !tokenID.MatchString(id)) ||
		len(digits) != 2*secretBytes || digits != strings.ToLower(digits) {
		return "", secret, errTokenFormat
	}
	if _, err := hex.Decode(secret[:], []byte(digits)); err != nil {
		return "", secret, errTokenFormat
	}
	return id, secret, nil
}

// Token is an immutable access token. Use Tokens.Valid to check that it has not been revoked.
type Token struct {
	Record *kvdv1.TokenRecord
}

// ID returns the token's ID.
func (t *Token) ID() string { return t.Record.GetInfo().GetId() }

// Name returns the token's name.
func (t *Token) Name() string { return t.Record.GetInfo().GetName() }

// Expired reports whether the token has expired at the given time.
func (t *Token) Expired(nowUnixMs int64) bool {
	e := t.Record.GetInfo().GetExpiresUnixMs()
	return e != 0 && e <= nowUnixMs
}

// HasSecret reports, in constant time, whether secret is the token's secret.
func (t *Token) HasSecret(secret [secretBytes]byte) bool {
	sum := sha256.Sum256(secret[:])
	return subtle.ConstantTimeCompare(sum[:], t.Record.GetSecretSha256()) == 1
}

// Right is a bit set of permissions.
type Right uint8

const (
	RightRead Right = 1 << iota
	RightWrite
	RightAdmin
)

func (r Right) String() string {
	switch r {
	case RightRead:
		return "read"
	case RightWrite:
		return "write"
	case RightAdmin:
		return "admin"
	}
	return "read or write"
}

// rightsOf returns the rights of a grant. Admin implies read and write.
func rightsOf(g *kvdv1.Grant) Right {
	var r Right
	switch {
	case g.GetAdmin():
		return RightRead | RightWrite | RightAdmin
	case g.GetRead() && g.GetWrite():
		return RightRead | RightWrite
	case g.GetRead():
		r = RightRead
	case g.GetWrite():
		r = RightWrite
	}
	return r
}

// Allows reports whether the token grants any of the given rights on a scope, which is the name of a
// namespace, a canonical URL or AnyNamespace.
func (t *Token) Allows(want Right, scope string) bool {
	for _, g := range t.Record.GetInfo().GetGrants() {
		granted := g.GetNamespace()
		if (granted == AnyNamespace || granted == scope || containsURL(granted, scope)) && rightsOf(g)&want != 0 {
			return true
		}
	}
	return false
}

// isURL reports whether a granted scope is a URL. Only URLs end in a slash.
func isURL(scope string) bool { return strings.HasSuffix(scope, "/") }

// containsURL reports whether a granted scope is a URL that contains url.
func containsURL(granted, url string) bool { return isURL(granted) && strings.HasPrefix(url, granted) }

// AllowsIn reports whether the token grants any of the given rights in a namespace, by one of its names
// or by its origin.
//
// Except for operators, AnyNamespace does not cover an unnamed namespace. That exists only because someone has
// opened a URL in it, which must not give others access to the whole bucket.
func (t *Token) AllowsIn(want Right, ns *kvdv1.NamespaceInfo) bool {
	if IsUnnamed(ns) {
		return t.Allows(RightAdmin, AnyNamespace) || t.GrantsURL(want, ns.GetOrigin())
	}
	return t.Allows(want, ns.GetName()) || t.Allows(want, ns.GetAlias()) || t.Allows(want, ns.GetOrigin())
}

// GrantsURL reports whether the token, which may be nil, has any of the given rights on a URL that contains url.
func (t *Token) GrantsURL(want Right, url string) bool {
	return slices.ContainsFunc(t.grantedURLs(want), func(granted string) bool { return containsURL(granted, url) })
}

// GrantContaining returns the URL of the token's grant to read that contains url, or "" if there is none.
func (t *Token) GrantContaining(url string) string {
	for _, granted := range t.grantedURLs(RightRead) {
		if containsURL(granted, url) {
			return granted
		}
	}
	return ""
}

// GrantedInside returns the URLs of the token's grants that lie inside url, and differ from it. The token may be nil.
func (t *Token) GrantedInside(url string) []string {
	isOutside := func(granted string) bool { return granted == url || !containsURL(url, granted) }
	return slices.DeleteFunc(t.grantedURLs(RightRead|RightWrite), isOutside)
}

func (t *Token) grantedURLs(want Right) (urls []string) {
	if t == nil {
		return nil
	}
	for _, g := range t.Record.GetInfo().GetGrants() {
		if isURL(g.GetNamespace()) && rightsOf(g)&want != 0 {
			urls = append(urls, g.GetNamespace())
		}
	}
	return urls
}

// GrantedURLs returns the URLs on which some token has any of the given rights, in no order.
func (t *Tokens) GrantedURLs(want Right) (urls []string) {
	for _, token := range *t.known.Load() {
		urls = append(urls, token.grantedURLs(want)...)
	}
	return urls
}

// AllowsAnywhere reports whether the token grants any of the given rights in some namespace.
func (t *Token) AllowsAnywhere(want Right) bool {
	return slices.ContainsFunc(t.Record.GetInfo().GetGrants(),
		func(g *kvdv1.Grant) bool { return rightsOf(g)&want != 0 })
}

// Tokens holds the replicated tokens and the node's root token.
type Tokens struct {
	root  *Token // may be nil
	known atomic.Pointer[map[string]*Token]
	mu    struct {
		sync.Mutex
		// watches holds the streams and sessions to cancel when a token becomes invalid.
		watches map[*Token]map[*watch]struct{}
	}
}

type watch struct{ end context.CancelCauseFunc }

// ErrTokenRevoked ends the streams and sessions of a revoked or expired token.
var ErrTokenRevoked = rpcerr.New(kvdv1.ErrorDetail_REASON_UNAUTHENTICATED,
	"token was revoked or has expired; request a new one from the cluster operator")

// NewTokens returns a set that contains only the root token, which may be nil.
func NewTokens(root *Token) *Tokens {
	t := &Tokens{root: root}
	t.known.Store(&map[string]*Token{})
	t.mu.watches = map[*Token]map[*watch]struct{}{}
	return t
}

// Find returns the token with the given ID, or nil.
func (t *Tokens) Find(id string) *Token {
	if id == RootTokenID {
		return t.root
	}
	return (*t.known.Load())[id]
}

// Valid reports whether x, an earlier result of Find, has neither expired nor lost any right.
func (t *Tokens) Valid(x *Token, now time.Time) bool {
	current := t.Find(x.ID())
	return (current == x || current.extends(x)) && !x.Expired(now.UnixMilli())
}

// Watch arranges for the given cancel function to be called when token x is revoked or expires. If
// x is already invalid, that happens before Watch returns. The caller must call the returned
// function to release the watch.
func (t *Tokens) Watch(x *Token, end context.CancelCauseFunc, now time.Time) (forget func()) {
	w := &watch{end}
	t.mu.Lock()
	if t.mu.watches[x] == nil {
		t.mu.watches[x] = map[*watch]struct{}{}
	}
	t.mu.watches[x][w] = struct{}{}
	t.mu.Unlock()
	// Check the token only after adding the watch. In the opposite order, a revocation between the
	// two steps would find no watch, and end would not be called.
	if !t.Valid(x, now) {
		end(ErrTokenRevoked)
	}
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.mu.watches[x], w)
		if len(t.mu.watches[x]) == 0 {
			delete(t.mu.watches, x)
		}
	}
}

// CancelInvalid cancels the streams and sessions (see Watch) of revoked and expired tokens. Expiry
// uses the local clock, because a partitioned node never receives the log entry that deletes the
// token.
func (t *Tokens) CancelInvalid(now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for x, watches := range t.mu.watches {
		if !t.Valid(x, now) {
			for w := range watches {
				w.end(ErrTokenRevoked)
			}
		}
	}
}

// CancelAll cancels the streams and sessions of all tokens but the root token.
func (t *Tokens) CancelAll() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for x, watches := range t.mu.watches {
		for w := range watches {
			if x != t.root {
				w.end(ErrTokenRevoked)
			}
		}
	}
}

// set replaces all replicated tokens. It reuses the *Token of each unchanged token, because Valid
// detects revocation by comparing pointers.
func (t *Tokens) set(recs []*kvdv1.TokenRecord) {
	old := *t.known.Load()
	next := map[string]*Token{}
	for _, rec := range recs {
		id := rec.GetInfo().GetId()
		if have := old[id]; have != nil && proto.Equal(have.Record, rec) {
			next[id] = have
			continue
		}
		next[id] = &Token{rec}
	}
	t.known.Store(&next)
	// Cancel the streams and sessions whose tokens were deleted or lost a permission. Expiry is not
	// this function's concern, so pass time 0, at which no token has expired.
	t.CancelInvalid(time.UnixMilli(0))
}

// Records returns the replicated tokens, sorted by name.
func (t *Tokens) Records() []*kvdv1.TokenRecord {
	var all []*kvdv1.TokenRecord
	for _, x := range *t.known.Load() {
		all = append(all, x.Record)
	}
	slices.SortFunc(all, func(a, b *kvdv1.TokenRecord) int {
		return strings.Compare(a.GetInfo().GetName(), b.GetInfo().GetName())
	})
	return all
}

// Infos returns the public part of each replicated token, sorted by name.
func (t *Tokens) Infos() []*kvdv1.TokenInfo {
	var all []*kvdv1.TokenInfo
	for _, rec := range t.Records() {
		all = append(all, rec.GetInfo())
	}
	return all
}

// Expired returns the IDs of the expired tokens.
func (t *Tokens) Expired(now time.Time) []string {
	var ids []string
	for id, x := range *t.known.Load() {
		if x.Expired(now.UnixMilli()) {
			ids = append(ids, id)
		}
	}
	return ids
}

// decodeToken decodes and validates a stored record. Errors wrap engine.ErrCorrupt.
func decodeToken(key, value []byte) (*kvdv1.TokenRecord, error) {
	rec := &kvdv1.TokenRecord{}
	if err := proto.Unmarshal(value, rec); err != nil {
		return nil, fmt.Errorf("%w: decode token record: %w", engine.ErrCorrupt, err)
	}
	hashBytes := sha256.Size
	if accountName.MatchString(rec.GetInfo().GetName()) {
		hashBytes = 0
	}
	if rec.GetInfo().GetId() != string(key) || !tokenID.Match(key) || len(rec.GetSecretSha256()) != hashBytes {
		return nil, fmt.Errorf("%w: invalid token record at key %q: ID %q, %d-byte hash",
			engine.ErrCorrupt, key, rec.GetInfo().GetId(), len(rec.GetSecretSha256()))
	}
	return rec, nil
}

// TokenResult is the outcome of a TokenOp.
type TokenResult struct {
	Info    *kvdv1.TokenInfo // the created token, or the conflicting one if Existed is set
	Existed bool             // creation failed: another token has the same name or ID
	Unknown bool             // the token to revoke does not exist
	Index   uint64           // the log index of the change, if it changed a service account's grants

	conflict *conflict // why the grants were refused
}

// deleteExpired deletes the tokens that have expired at a log entry's time.
func (t *Tokens) deleteExpired(b *engine.Batch, now int64) error {
	ids := t.Expired(time.UnixMilli(now))
	if len(ids) == 0 {
		return nil
	}
	for _, id := range ids {
		if err := b.DeleteAux(auxToken, []byte(id)); err != nil {
			return err
		}
	}
	t.set(slices.DeleteFunc(t.Records(), func(rec *kvdv1.TokenRecord) bool { return (&Token{rec}).Expired(now) }))
	return nil
}

// apply applies a token change, using the leader's timestamp from the log entry as the current
// time. It cancels the streams and sessions of any token that it deletes.
func (t *Tokens) apply(b *engine.Batch, bounds Boundaries, now int64, op *kvdv1.TokenOp) (r TokenResult, err error) {
	recs := t.Records()
	without := func(id string) []*kvdv1.TokenRecord {
		return slices.DeleteFunc(recs, func(x *kvdv1.TokenRecord) bool { return x.GetInfo().GetId() == id })
	}
	drop := func(id string) error {
		recs = without(id)
		return b.DeleteAux(auxToken, []byte(id))
	}
	put := func(rec *kvdv1.TokenRecord) error {
		id := rec.GetInfo().GetId()
		v, err := proto.Marshal(rec)
		if err != nil {
			return fmt.Errorf("encode token: %w", err)
		}
		if _, err := decodeToken([]byte(id), v); err != nil {
			return err
		}
		recs = append(without(id), rec)
		return b.PutAux(auxToken, []byte(id), v)
	}
	switch {
	case op.GetCreate() != nil:
		rec := op.GetCreate()
		info := rec.GetInfo()
		for _, have := range recs {
			if proto.Equal(have, rec) {
				return TokenResult{Info: info}, nil // the request is a retry of one that created this token
			}
			if have.GetInfo().GetId() == info.GetId() || have.GetInfo().GetName() == info.GetName() {
				return TokenResult{Info: have.GetInfo(), Existed: true}, nil
			}
		}
		if c := bounds.checkChange(bounds.withToken(info)); c != nil {
			return TokenResult{conflict: c}, nil
		}
		r.Info = info
		if err := put(rec); err != nil {
			return r, err
		}
	case op.GetGrant() != nil:
		rec := t.recordAfterGrant(op.GetGrant(), now)
		r.Info = rec.GetInfo()
		if have := t.Find(r.Info.GetId()); have != nil && have.Name() != r.Info.GetName() {
			return TokenResult{Info: have.Record.GetInfo(), Existed: true}, nil
		}
		if c := bounds.checkChange(bounds.withToken(r.Info)); c != nil {
			return TokenResult{conflict: c}, nil
		}
		if len(r.Info.GetGrants()) == 0 {
			err = drop(r.Info.GetId())
		} else {
			err = put(rec)
		}
		if err != nil {
			return r, err
		}
	case op.GetRevoke() != "":
		if (*t.known.Load())[op.GetRevoke()] == nil {
			return TokenResult{Unknown: true}, nil
		}
		if err := drop(op.GetRevoke()); err != nil {
			return r, err
		}
	case op.GetExpire() != nil:
		// State.ApplyCommand has already deleted the expired tokens.
	default:
		return r, errUnsupported(op)
	}
	t.set(recs)
	return r, nil
}
