package auth

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"log/slog"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/rawconn"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Metadata keys that carry credentials.
const (
	AuthorizationKey = "authorization"
	PeerProofKey     = "kvd-peer-proof"
)

// Credentials are a node's own secrets, loaded from its files.
type Credentials struct {
	// TLS is nil if TLS is disabled.
	TLS *TLS
	// PeerProof authenticates this node to its peers without TLS. It is empty without a peer
	// secret.
	PeerProof string
	// RootToken is nil if none is configured.
	RootToken *meta.Token
}

// LoadCredentials reads the files named by cfg and tlsCfg.
func LoadCredentials(cfg Config, tlsCfg TLSConfig, log *slog.Logger) (c Credentials, err error) {
	if c.TLS, err = LoadTLS(tlsCfg, log); err != nil {
		return c, err
	}
	if c.PeerProof, err = cfg.loadPeerProof(); err != nil {
		return c, err
	}
	c.RootToken, err = cfg.loadRootToken()
	return c, err
}

// Transport returns the transport credentials for incoming and outgoing gRPC connections.
func (c Credentials) Transport() credentials.TransportCredentials {
	if c.TLS == nil {
		return insecure.NewCredentials()
	}
	return c.TLS.creds()
}

// DialOptions returns the options that authenticate this node to its peers. They attach the
// credentials to the connection, so that no individual call can forget them.
func (c Credentials) DialOptions() []grpc.DialOption {
	// Without TLS, a node proves that it belongs to the cluster by sending a secret with each RPC.
	// With TLS, its certificate proves that, so the secret is left empty.
	var proof peerProof
	if c.TLS == nil {
		proof = peerProof(c.PeerProof)
	}
	transport := rawconn.ClientCredentials(c.Transport())
	return []grpc.DialOption{grpc.WithTransportCredentials(transport), grpc.WithPerRPCCredentials(proof)}
}

// peerProof implements credentials.PerRPCCredentials.
type peerProof string

func (p peerProof) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{PeerProofKey: string(p)}, nil
}

func (peerProof) RequireTransportSecurity() bool { return false }

// Members describes the nodes of the cluster. membership.Manager implements it.
type Members interface {
	// Hosts returns the hosts of all known nodes.
	Hosts() []string
	// Identity returns this node's identity, or nil if it has not joined a cluster yet.
	Identity() *datadir.Identity
}

// Freshness relates this node's tokens to the cluster's. cluster.Cluster implements it.
type Freshness interface {
	// RefreshTokens waits until this node has every token that was created before the call.
	RefreshTokens(context.Context) error
	// ReceivesRevocations reports whether this node would know that a token was revoked.
	ReceivesRevocations() bool
}

// Authenticator verifies the credentials of incoming RPCs. Its fields must not change
// after first use.
type Authenticator struct {
	Config      Config
	Credentials Credentials
	Tokens      *meta.Tokens
	Issuer      *Issuer
	Members     Members
	// Refresher and Trust are used only once Life reports that the node is ready to serve.
	Refresher *Refresher
	Trust     *Trust
	Life      *lifecycle.State
	Clock     clock.Clock
}

// Client authenticates a client by its token. It does not block, so it cannot tell an invalid token
// from one that has not reached this node yet, and fails with a retryable error for both. See
// [IsUnknownToken] and [Authenticator.Recheck].
func (a *Authenticator) Client(ctx context.Context) (Principal, error) {
	conn := connectionOf(ctx)
	if a.Config.Mode != ModeTokens {
		return Principal{Unrestricted: true, Secure: conn.tls != nil}, nil
	}
	authorization := header(ctx, AuthorizationKey)
	if authorization == "" {
		return Principal{}, unauthenticated("a token is required")
	}
	if conn.tls == nil && !conn.loopback && !a.Config.AllowPlaintext {
		return Principal{}, denied("token was sent without TLS and may be compromised; revoke it and enable TLS, " +
			"or set --auth-allow-plaintext on a trusted network")
	}
	token, err := a.verifyToken(authorization)
	return Principal{Token: token, Secure: conn.tls != nil, clientSecret: header(ctx, kvdv1.ClientSecretHeader)}, err
}

// Recheck is like Client, but first catches up with the meta group's leader, so that it can deny a
// token that is still unknown. Call it only after Client has reported an unknown token.
func (a *Authenticator) Recheck(ctx context.Context) (Principal, error) {
	refreshErr := a.Refresher.Refresh(ctx)
	p, err := a.Client(ctx)
	var unknown unknownTokenError
	if refreshErr == nil && errors.As(err, &unknown) {
		return p, unknown.denial
	}
	return p, err
}

// RecheckDenial returns the error to send for a request of p that has ended with err. That is err,
// unless it denies a service account whose grants prove to have changed, which should retry. Other
// tokens never gain a grant.
func (a *Authenticator) RecheckDenial(ctx context.Context, p Principal, err error) error {
	if err == nil || p.Token == nil || !p.Token.IsAccount() || rpcerr.ReasonOf(err) != kvdv1.ErrorDetail_REASON_DENIED {
		return err
	}
	// If the leader does not answer, the node goes by the grants that it has, as it does when it allows
	// a request.
	_ = a.Refresher.Refresh(ctx)
	if a.Tokens.Find(p.ID()) != p.Token {
		return errGrantsChanged
	}
	return err
}

// RecheckRevocation returns the error to send for a stream of p that Watch has ended. If p's token has only lost
// a grant, the stream may not have needed that grant, so the caller should retry. ctx is the stream's context.
func (a *Authenticator) RecheckRevocation(ctx context.Context, p Principal) error {
	if current, err := a.Recheck(ctx); err != nil || current.Token == p.Token {
		return meta.ErrTokenRevoked
	}
	// REASON_NOT_READY would tell the client that its unanswered writes have had no effect.
	return status.Error(codes.Unavailable, "the token has lost a grant; repeat the request")
}

// WithLatestGrants returns p with the grants that its service account has now. A stream that
// authorizes each of its requests calls it, because the stream stays open when grants are added.
func (a *Authenticator) WithLatestGrants(p Principal) Principal {
	if p.Token != nil && p.Token.IsAccount() {
		p.Token = cmp.Or(a.Tokens.FindAccount(p.Token.Name()), p.Token)
	}
	return p
}

// ClientOrPeer is like Client, but also accepts a node. A caller counts as a node only if it claims
// to be one, so that a client that was given a node's certificate still needs a token.
func (a *Authenticator) ClientOrPeer(ctx context.Context) (Principal, error) {
	if a.Config.Mode == ModeTokens && header(ctx, AuthorizationKey) == "" && ClaimsPeer(ctx) {
		return a.Peer(ctx)
	}
	return a.Client(ctx)
}

// ClaimsPeer reports whether the caller says that it is a node, as nodes do even if authentication is
// disabled. The claim grants nothing.
func ClaimsPeer(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, PeerProofKey)) > 0
}

func (a *Authenticator) verifyToken(authorization string) (*meta.Token, error) {
	scheme, text, _ := strings.Cut(authorization, " ")
	if !strings.EqualFold(scheme, "Bearer") {
		return nil, unauthenticated(`authorization header must have the form "Bearer TOKEN"`)
	}
	if strings.Count(text, ".") == 2 {
		return a.verifyAccount(text)
	}
	id, secret, err := meta.ParseToken(text)
	if err != nil {
		return nil, unauthenticated("malformed token: %v", err)
	}
	if id == meta.RootTokenID { // it is not replicated, and never expires
		if token := a.findToken(id, secret); token != nil {
			return token, nil
		}
		return nil, errInvalidToken
	}
	// Trust comes first, or a node that catches up meanwhile would vouch for a token from its old set.
	if err := a.checkTrust(); err != nil {
		return nil, err
	}
	token := a.findToken(id, secret)
	if token == nil {
		return nil, unknownTokenError{denial: errInvalidToken}
	}
	// Do not look the token up again, or one that has just lost an unrelated grant would seem revoked.
	if token.Expired(a.now().UnixMilli()) {
		return nil, errInvalidToken
	}
	return token, nil
}

// verifyAccount returns the access rights of the Kubernetes service account that a JSON Web Token
// identifies.
func (a *Authenticator) verifyAccount(jwt string) (*meta.Token, error) {
	account, err := a.Issuer.Verify(jwt, a.now())
	if err != nil {
		return nil, err
	}
	if err := a.checkTrust(); err != nil {
		return nil, err
	}
	token := a.Tokens.FindAccount(account)
	if token == nil {
		denial := denied("service account %s has no grants; ask an operator to add it to the chart's grants, "+
			"or if it has none, to run: kvctl grant %[1]s URL:read", account)
		return nil, unknownTokenError{denial: denial}
	}
	return token, nil
}

// checkTrust returns a retryable error unless this node may rely on its replicated tokens.
func (a *Authenticator) checkTrust() error {
	if !a.Life.Ready() {
		return rpcerr.ErrStarting
	}
	return a.Trust.Check()
}

// findToken returns the token that has both the ID and the secret, or nil. Neither its result nor its
// timing reveals whether the ID alone exists.
func (a *Authenticator) findToken(id string, secret [32]byte) *meta.Token {
	if token := cmp.Or(a.Tokens.Find(id), decoyToken); token.HasSecret(secret) {
		return token
	}
	return nil
}

var (
	// decoyToken stands in for an unknown token, so that checking its secret takes the usual time.
	decoyToken         = &meta.Token{Record: &kvdv1.TokenRecord{SecretSha256: make([]byte, sha256.Size)}}
	errInvalidToken    = unauthenticated("token is invalid, revoked or expired")
	errTokenUnverified = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 50*time.Millisecond,
		"node does not know the token, but may lack recent changes to the cluster; retry later or on another node")
	errGrantsChanged = rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
		"the service account's grants have just changed; retry the request")
)

// An unknownTokenError reports a token that this node does not have. A client receives it as
// errTokenUnverified.
type unknownTokenError struct {
	denial error // the answer if the token proves not to exist
}

func (unknownTokenError) Error() string              { return errTokenUnverified.Error() }
func (unknownTokenError) GRPCStatus() *status.Status { return status.Convert(errTokenUnverified) }

// IsUnknownToken reports whether err says that this node does not have a token, which may yet exist.
func IsUnknownToken(err error) bool { return errors.As(err, new(unknownTokenError)) }

// Peer authenticates a node of this cluster.
func (a *Authenticator) Peer(ctx context.Context) (Principal, error) {
	// A node's certificate must normally name the host of a cluster member. Until this node has
	// joined, it does not know those hosts, yet any member may contact it. It therefore accepts any
	// certificate that the peer CA has signed, whichever host the certificate names.
	if a.Members.Identity() == nil {
		return a.peerOn(ctx, connectionOf(ctx).certifiedHosts())
	}
	return a.peerOn(ctx, a.Members.Hosts())
}

// Joiner authenticates a node that requests to join with the given address. Its host is not yet
// known to the cluster, so its certificate must match that address instead.
func (a *Authenticator) Joiner(ctx context.Context, addr string) (Principal, error) {
	if host, _, err := net.SplitHostPort(addr); err == nil && !meta.IsForwarded(ctx) {
		return a.peerOn(ctx, []string{host})
	}
	return a.Peer(ctx)
}

// peerOn authenticates the caller as a node. With TLS, its certificate must be valid for one of the
// hosts.
func (a *Authenticator) peerOn(ctx context.Context, hosts []string) (Principal, error) {
	conn := connectionOf(ctx)
	if err := a.verifyPeer(conn, header(ctx, PeerProofKey), hosts); err != nil {
		return Principal{}, denied("this RPC is restricted to cluster nodes: %v", err)
	}
	return Principal{Peer: true, Secure: conn.tls != nil}, nil
}

func (a *Authenticator) verifyPeer(conn connection, proof string, hosts []string) error {
	switch own := a.Credentials; {
	case own.TLS != nil && conn.tls == nil:
		return errors.New("the connection does not use TLS")
	case own.TLS != nil:
		return own.TLS.verifyPeer(conn.tls.State, hosts)
	case a.Config.Mode != ModeTokens:
		return nil
	case !conn.loopback && !a.Config.AllowPlaintext:
		return errors.New("plaintext connection from another host; enable TLS or set --auth-allow-plaintext")
	case own.PeerProof == "":
		return errors.New("neither --tls-peer-ca nor --auth-peer-secret-file is set on this node")
	case subtle.ConstantTimeCompare([]byte(proof), []byte(own.PeerProof)) != 1:
		return errors.New("the caller's peer secret does not match --auth-peer-secret-file")
	}
	return nil
}

// Watch returns a context that is canceled with cause meta.ErrTokenRevoked when p's token is
// revoked or expires. The caller must call the returned stop function.
func (a *Authenticator) Watch(ctx context.Context, p Principal) (_ context.Context, stop func()) {
	if p.Token == nil {
		return context.WithCancel(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	unwatch := a.Tokens.Watch(p.Token, cancel, a.now())
	return ctx, func() {
		unwatch()
		cancel(nil)
	}
}

// WarnIfExposed logs a warning if the settings are unsafe for a node that listens on addr.
func (a *Authenticator) WarnIfExposed(log *slog.Logger, addr net.Addr) {
	tcp, ok := addr.(*net.TCPAddr)
	isExposed := ok && !tcp.IP.IsLoopback()
	if isExposed && a.Config.Mode == ModeTokens && a.Credentials.TLS == nil && a.Config.AllowPlaintext {
		log.Warn("tokens are accepted in plaintext and can be intercepted; enable TLS", "listen", addr.String())
	}
}

type connection struct {
	loopback bool
	tls      *credentials.TLSInfo // nil for plaintext
}

func connectionOf(ctx context.Context) (c connection) {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok {
		return c
	}
	if tcp, ok := p.Addr.(*net.TCPAddr); ok {
		c.loopback = tcp.IP.IsLoopback()
	}
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
		c.tls = &info
	}
	return c
}

// certifiedHosts returns the hosts that the caller's certificate names, without verifying it.
func (c connection) certifiedHosts() (hosts []string) {
	if c.tls == nil || len(c.tls.State.PeerCertificates) == 0 {
		return nil
	}
	leaf := c.tls.State.PeerCertificates[0]
	for _, ip := range leaf.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return append(hosts, leaf.DNSNames...)
}

// header returns the value of a key in the request's gRPC metadata. It returns "" if the key has no
// value or several.
func header(ctx context.Context, key string) string {
	if v := metadata.ValueFromIncomingContext(ctx, key); len(v) == 1 {
		return v[0]
	}
	return ""
}

func unauthenticated(format string, args ...any) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_UNAUTHENTICATED, format, args...)
}

// now returns the time against which tokens are checked. If the clocks disagree and none has a
// majority, it is the later one, because accepting an expired token is worse than rejecting a valid
// one.
func (a *Authenticator) now() time.Time { return clock.Latest(a.Clock) }
