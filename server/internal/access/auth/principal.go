package auth

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Principal is an authenticated caller. The zero Principal has no rights.
type Principal struct {
	// Token is the token that the caller presented, or nil.
	Token *meta.Token
	// Unrestricted grants all rights without a token. It is set when authentication is disabled.
	Unrestricted bool
	// Peer marks a node of this cluster. It has all rights.
	Peer bool
	// ForClients is set if a peer makes the request on behalf of its clients. Admission control
	// applies to such requests, but not to those that a peer makes for itself.
	ForClients bool
	// Secure is set if the caller's connection uses TLS.
	Secure bool

	clientSecret string // see kvdv1.ClientSecretHeader
}

type principalKey struct{}

// NewContext returns a context that carries p from an interceptor to an RPC handler.
func NewContext(ctx context.Context, p Principal) context.Context {
	return context.WithValue(ctx, principalKey{}, p)
}

// FromContext returns the principal stored by NewContext, or the zero Principal.
func FromContext(ctx context.Context) Principal {
	p, _ := ctx.Value(principalKey{}).(Principal)
	return p
}

// ID returns the ID of the caller's token, or "" if there is no token.
func (p Principal) ID() string {
	if p.Token == nil {
		return ""
	}
	return p.Token.ID()
}

// Owner identifies the client to which sessions, writer IDs, open blobs and backup exports
// belong, in at most 16 bytes. It outlasts the replacement of the client's token, and is no
// permission: each request is authorized by the token that comes with it.
//
// It is a hash of the client's secret, so that a record does not reveal how to pass for its owner.
// Callers without a secret are identified by their token.
func (p Principal) Owner() string {
	if p.clientSecret == "" {
		return p.ID()
	}
	sum := sha256.Sum256([]byte(p.clientSecret))
	return base64.RawStdEncoding.EncodeToString(sum[:12])
}

// String describes p in error messages.
func (p Principal) String() string {
	if p.Token == nil {
		return "a caller without a token"
	}
	if p.Token.IsAccount() {
		return "service account " + p.Token.Name()
	}
	return fmt.Sprintf("token %s (ID %s)", p.Token.Name(), p.Token.ID())
}

// Account returns the account to which admission control charges p's requests.
func (p Principal) Account() admission.Account {
	return admission.Account{
		TokenID:  p.ID(),
		Operator: p.Token != nil && p.IsOperator(),
		Exempt:   p.Peer && !p.ForClients,
	}
}

// Allows reports whether p has at least one of the given rights in the namespace.
func (p Principal) Allows(want meta.Right, ns *kvdv1.NamespaceInfo) bool {
	return p.Peer || p.Unrestricted || (p.Token != nil && p.Token.AllowsIn(want, ns))
}

// MayWriteBack reports whether p may change the objects of a namespace's origin. Unless an operator has made the
// namespace writable, write permission on its name or on all namespaces covers only tags and evictions.
func (p Principal) MayWriteBack(ns *kvdv1.NamespaceInfo) bool {
	if ns.GetWritable() {
		return p.Allows(meta.RightWrite, ns)
	}
	return p.IsOperator() || p.Token.GrantsURL(meta.RightWrite, ns.GetOrigin())
}

// RequireWriteBack is like MayWriteBack, but fails with REASON_DENIED.
func (p Principal) RequireWriteBack(ns *kvdv1.NamespaceInfo) error {
	if p.MayWriteBack(ns) {
		return nil
	}
	remedy := p.Token.GrantRemedy(ns.GetOrigin(), meta.RightRead|meta.RightWrite)
	return denied("%v may not write to %s; %s", p, ns.GetOrigin(), remedy)
}

// GrantedURL returns the widest URL that p may open around the origin of a namespace to which p has access. A
// grant on the namespace's name covers only the origin itself. The result is "" if p may open any URL.
func (p Principal) GrantedURL(ns *kvdv1.NamespaceInfo) string {
	if p.IsOperator() {
		return ""
	}
	return cmp.Or(p.Token.GrantContaining(ns.GetOrigin()), ns.GetOrigin())
}

// allowsOn is like Allows for a name or meta.AnyNamespace.
func (p Principal) allowsOn(want meta.Right, scope string) bool {
	return p.Peer || p.Unrestricted || (p.Token != nil && p.Token.Allows(want, scope))
}

// IsOperator reports whether p has admin rights in all namespaces.
func (p Principal) IsOperator() bool { return p.allowsOn(meta.RightAdmin, meta.AnyNamespace) }

// RequireOperator is like IsOperator, but fails with REASON_DENIED.
func (p Principal) RequireOperator() error {
	if p.IsOperator() {
		return nil
	}
	return denied("%v needs %v permission on all namespaces", p, meta.RightAdmin)
}

// errLacks returns the denial of a right on a namespace. isStranger says that p has no other right there
// either, so that p may have meant another namespace.
func (p Principal) errLacks(want meta.Right, name string, isStranger bool) error {
	problem := fmt.Sprintf("%v lacks %v permission on %s", p, want, objecturl.Describe(name))
	if objecturl.Is(name) {
		return denied("%s", problem) // the URL may contain others' grants, and could then not be granted
	}
	remedy := p.Token.GrantRemedy(name, want)
	if want == meta.RightRead|meta.RightWrite {
		// Either right opens a namespace, and the request does not say whether writes will follow.
		remedy = fmt.Sprintf("writing needs the grant %s:read,write; to read, %s",
			name, p.Token.GrantRemedy(name, meta.RightRead))
	}
	if isStranger {
		remedy = p.Token.SpellingRemedy(name) + remedy
	}
	return denied("%s; %s", problem, remedy)
}

// RequireAnywhere fails with REASON_DENIED unless p has the wanted access right in at least one
// namespace.
func (p Principal) RequireAnywhere(want meta.Right) error {
	if p.Peer || p.Unrestricted || (p.Token != nil && p.Token.AllowsAnywhere(want)) {
		return nil
	}
	return denied("%v has no %v permission on any namespace", p, want)
}

// Namespaces looks up namespaces. It fails with REASON_UNKNOWN_NAMESPACE if there is no match.
type Namespaces interface {
	NamespaceByID(ctx context.Context, id uint32) (*kvdv1.NamespaceInfo, error)
	NamespaceByName(ctx context.Context, name string) (*kvdv1.NamespaceInfo, error)
}

// AuthorizeID returns the namespace with the given ID if p may access it. Unless p has another right
// there, a denial reveals neither the namespace's name nor whether it exists.
func (p Principal) AuthorizeID(
	ctx context.Context, all Namespaces, want meta.Right, id uint32,
) (*kvdv1.NamespaceInfo, error) {
	ns, err := all.NamespaceByID(ctx, id)
	if err != nil {
		if rpcerr.ReasonOf(err) != kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE || p.allowsOn(want, meta.AnyNamespace) {
			return nil, err
		}
	} else if p.Allows(want, ns) {
		return ns, p.CheckTLS(ns)
	} else if p.Allows(meta.RightRead|meta.RightWrite, ns) {
		return nil, p.errLacks(want, meta.PreferredName(ns), false)
	}
	return nil, denied("%v lacks %v permission on the requested data, or its namespace was dropped; open it again",
		p, want)
}

// AuthorizeName returns the named namespace if p may access it. An empty name selects the default
// namespace. A denial does not reveal whether the namespace exists.
func (p Principal) AuthorizeName(
	ctx context.Context, all Namespaces, want meta.Right, name string,
) (*kvdv1.NamespaceInfo, error) {
	name = cmp.Or(name, meta.DefaultNamespace)
	if len(name) > meta.MaxURLBytes {
		return nil, rpcerr.Invalid("namespace name is %d bytes long; the limit is %d", len(name), meta.MaxURLBytes)
	}
	const anyRight = meta.RightRead | meta.RightWrite | meta.RightAdmin
	ns, err := all.NamespaceByName(ctx, name)
	switch {
	case err == nil && p.Allows(want, ns):
		return ns, p.CheckTLS(ns)
	case err == nil:
		return nil, p.errLacks(want, name, !p.Allows(anyRight, ns))
	case rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE && !p.allowsOn(want, name):
		return nil, p.errLacks(want, name, !p.allowsOn(anyRight, name))
	}
	return nil, err
}

// CheckTLS fails with REASON_DENIED if ns requires TLS and p is not using it.
func (p Principal) CheckTLS(ns *kvdv1.NamespaceInfo) error {
	if ns.GetRequireTls() && !p.Secure {
		return denied("%s requires TLS; set KVD_CA to the cluster's ca.crt", objecturl.Describe(ns.GetName()))
	}
	return nil
}

func denied(format string, args ...any) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, format, args...)
}
