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
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	tokenPrefix = "kvd"
	// RootTokenID is that of the token in a file of the node: it is in no list, and no
	// other token can have it.
	RootTokenID = "root"
	SecretBytes = 32
	// MaxTokens is looked at by who proposes one; a few more do no harm.
	MaxTokens = 4096
	// MaxGrants of one token.
	MaxGrants = 256
	// AnyNamespace in a grant means all of them.
	AnyNamespace = "*"
)

var (
	TokenID   = regexp.MustCompile(`^[0-9a-f]{16}$`)
	TokenName = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._@-]{0,61}[A-Za-z0-9])?$`)
)

var errTokenFormat = errors.New("want kvd_ID_SECRET as kvctl token create printed it")

// ParseToken takes a token apart. The error never repeats any of it.
func ParseToken(s string) (id string, secret [SecretBytes]byte, err error) {
	prefix, rest, _ := strings.Cut(s, "_")
	id, digits, ok := strings.Cut(rest, "_")
	if !ok || prefix != tokenPrefix || id != RootTokenID && !TokenID.MatchString(id) || len(digits) != 2*SecretBytes || digits != strings.ToLower(digits) {
		return "", secret, errTokenFormat
	}
	if _, err := hex.Decode(secret[:], []byte(digits)); err != nil {
		return "", secret, errTokenFormat
	}
	return id, secret, nil
}

// Token is one that this node knows. Immutable: who holds one sees by tokens.alive
// whether it still counts.
type Token struct {
	Record *kvdv1.TokenRecord
}

func (t *Token) ID() string   { return t.Record.GetInfo().GetId() }
func (t *Token) Name() string { return t.Record.GetInfo().GetName() }

// Expired tells whether the token's time is over at that time.
func (t *Token) Expired(nowUnixMs int64) bool {
	e := t.Record.GetInfo().GetExpiresUnixMs()
	return e != 0 && e <= nowUnixMs
}

func (t *Token) HasSecret(secret [SecretBytes]byte) bool {
	sum := sha256.Sum256(secret[:])
	return subtle.ConstantTimeCompare(sum[:], t.Record.GetSecretSha256()) == 1
}

// Right is what a grant gives.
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

func RightsOf(g *kvdv1.Grant) Right {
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

// Allows tells whether the token has one of the rights in the namespace.
func (t *Token) Allows(want Right, namespace string) bool {
	for _, g := range t.Record.GetInfo().GetGrants() {
		if (g.GetNamespace() == AnyNamespace || g.GetNamespace() == namespace) && RightsOf(g)&want != 0 {
			return true
		}
	}
	return false
}

// AllowsAnywhere tells whether there is a namespace in which it has one of the rights.
func (t *Token) AllowsAnywhere(want Right) bool {
	return slices.ContainsFunc(t.Record.GetInfo().GetGrants(), func(g *kvdv1.Grant) bool { return RightsOf(g)&want != 0 })
}

// Tokens are those of group 0 and the one in the node's file.
type Tokens struct {
	root *Token // nil: none; never changes
	// known is replaced, never changed.
	known atomic.Pointer[map[string]*Token]
	mu    struct {
		sync.Mutex
		// watches end what was opened by a token when the token ends.
		watches map[*Token]map[*watch]struct{}
	}
}

type watch struct{ end context.CancelCauseFunc }

// ErrTokenRevoked is the cause with which everything ends that a token had open.
var ErrTokenRevoked = rpcerr.New(kvdv1.ErrorDetail_REASON_UNAUTHENTICATED, "the token was revoked, or its time is over: ask the cluster's operator for another")

func NewTokens(root *Token) *Tokens {
	t := &Tokens{root: root}
	t.known.Store(&map[string]*Token{})
	t.mu.watches = map[*Token]map[*watch]struct{}{}
	return t
}

// Find returns the token of that id; nil where there is none.
func (t *Tokens) Find(id string) *Token {
	if id == RootTokenID {
		return t.root
	}
	return (*t.known.Load())[id]
}

// Valid tells whether what was found by find still counts.
func (t *Tokens) Valid(x *Token, now time.Time) bool {
	return t.Find(x.ID()) == x && !x.Expired(now.UnixMilli())
}

// Watch calls end once the token is no more; it may be at once. forget must follow.
func (t *Tokens) Watch(x *Token, end context.CancelCauseFunc, now time.Time) (forget func()) {
	w := &watch{end}
	t.mu.Lock()
	if t.mu.watches[x] == nil {
		t.mu.watches[x] = map[*watch]struct{}{}
	}
	t.mu.watches[x][w] = struct{}{}
	t.mu.Unlock()
	// After it was noted: whoever takes the token away later finds it.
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

// CancelInvalid ends what was opened by tokens that are no more, or whose time is over by
// this node's clock: a node that is cut off hears of no expiry.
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

// set replaces all tokens of group 0. One that stays the same stays itself.
func (t *Tokens) set(recs []*kvdv1.TokenRecord) {
	old, next := *t.known.Load(), map[string]*Token{}
	for _, rec := range recs {
		id := rec.GetInfo().GetId()
		if have := old[id]; have != nil && proto.Equal(have.Record, rec) {
			next[id] = have
			continue
		}
		next[id] = &Token{rec}
	}
	t.known.Store(&next)
	t.CancelInvalid(time.UnixMilli(0)) // of no expiry here: that is up to the entry, or to the node's clock
}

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

// Infos is what may be told of the tokens.
func (t *Tokens) Infos() []*kvdv1.TokenInfo {
	var all []*kvdv1.TokenInfo
	for _, rec := range t.Records() {
		all = append(all, rec.GetInfo())
	}
	return all
}

// Expired lists the tokens whose time is over.
func (t *Tokens) Expired(now time.Time) []string {
	var ids []string
	for id, x := range *t.known.Load() {
		if x.Expired(now.UnixMilli()) {
			ids = append(ids, id)
		}
	}
	return ids
}

// DecodeToken decodes and validates a stored record. Errors wrap engine.ErrCorrupt.
func DecodeToken(key, value []byte) (*kvdv1.TokenRecord, error) {
	rec := &kvdv1.TokenRecord{}
	if err := proto.Unmarshal(value, rec); err != nil {
		return nil, fmt.Errorf("%w: token record: %w", engine.ErrCorrupt, err)
	}
	if rec.GetInfo().GetId() != string(key) || !TokenID.Match(key) || len(rec.GetSecretSha256()) != sha256.Size {
		return nil, fmt.Errorf("%w: token record %q has id %q and a sum of %d bytes", engine.ErrCorrupt, key, rec.GetInfo().GetId(), len(rec.GetSecretSha256()))
	}
	return rec, nil
}

// TokenResult is the outcome of a TokenOp.
type TokenResult struct {
	Info    *kvdv1.TokenInfo // create: what is stored
	Existed bool             // create: another one has the name or the id
	Unknown bool             // revoke: there is none
}

// apply is a function of the log alone; what is open by a token that goes ends here.
func (t *Tokens) apply(b *engine.Batch, now int64, op *kvdv1.TokenOp) (r TokenResult, err error) {
	recs := t.Records()
	drop := func(id string) error {
		recs = slices.DeleteFunc(recs, func(x *kvdv1.TokenRecord) bool { return x.GetInfo().GetId() == id })
		return b.DeleteAux(AuxToken, []byte(id))
	}
	switch {
	case op.GetCreate() != nil:
		rec := op.GetCreate()
		info := rec.GetInfo()
		for _, have := range recs {
			if proto.Equal(have, rec) {
				return TokenResult{Info: info}, nil // the same once more
			}
			if have.GetInfo().GetId() == info.GetId() || have.GetInfo().GetName() == info.GetName() {
				return TokenResult{Info: have.GetInfo(), Existed: true}, nil
			}
		}
		v, err := proto.Marshal(rec)
		if err != nil {
			return r, fmt.Errorf("server: encode token: %w", err)
		}
		if _, err := DecodeToken([]byte(info.GetId()), v); err != nil {
			return r, err
		}
		r.Info = info
		recs = append(recs, rec)
		err = b.PutAux(AuxToken, []byte(info.GetId()), v)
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
		for _, id := range op.GetExpire().GetIds() {
			if x := (*t.known.Load())[id]; x == nil || !x.Expired(now) {
				continue
			}
			if err := drop(id); err != nil {
				return r, err
			}
		}
	default:
		return r, errUnsupported(op)
	}
	t.set(recs)
	return r, nil
}
