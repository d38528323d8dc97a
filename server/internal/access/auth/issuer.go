package auth

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net/http"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	lru "github.com/hashicorp/golang-lru/v2"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	issuerFile = "issuer.json"

	// keysMaxAge is the time between fetches of the issuer's keys, and thus how long a node still
	// accepts a key that the issuer has withdrawn.
	keysMaxAge = 5 * time.Minute
	// keysRetryInterval is how long a node waits to fetch the keys again after a failure.
	keysRetryInterval = 10 * time.Second
	// keysMinInterval is the shortest time between fetches. It limits the load that callers with
	// unknown keys can put on the issuer.
	keysMinInterval = time.Second
	keysTimeout     = 10 * time.Second
	maxDocument     = 1 << 20

	// maxRemembered limits both the cache of verified tokens and the set of unknown key IDs.
	maxRemembered = 4096
	// maxKeyID limits the length of a key ID, in bytes. The key IDs of Kubernetes have 43 bytes.
	maxKeyID = 256

	subjectPrefix = "system:serviceaccount:"
)

// signatureAlgorithms lists the algorithms with which Kubernetes can sign a token.
var signatureAlgorithms = []jose.SignatureAlgorithm{jose.RS256, jose.ES256, jose.ES384, jose.ES512}

// IssuerConfig names the Kubernetes cluster whose service accounts may authenticate.
type IssuerConfig struct {
	// URL is the address of the API server. If it is empty, no service account is accepted.
	URL string
	// CredentialsDir may hold ca.crt, to verify the API server, and token, to present to it.
	CredentialsDir string
	// Audience must be among a token's audiences.
	Audience string
}

// issuerKeys holds the name and the public keys that an issuer publishes. It is immutable.
type issuerKeys struct {
	URL  string             `json:"url"`  // where the keys were fetched from
	Name string             `json:"name"` // the "iss" claim
	Set  jose.JSONWebKeySet `json:"set"`
}

// An Issuer verifies the JSON Web Tokens (RFC 7519) of Kubernetes service accounts. It never waits for
// the API server, and saves its keys, so that an outage of Kubernetes stops no job even if the node
// restarts. It is safe for concurrent use.
type Issuer struct {
	cfg    IssuerConfig
	fs     vfs.FS
	path   string
	log    *slog.Logger
	wanted syncutil.Signal // requests a fetch, because a token names an unknown key

	mu struct {
		sync.Mutex
		keys      *issuerKeys
		fetchedAt time.Time // when the latest successful fetch began
		fault     error     // the error of the latest fetch of the keys
		// unknownSince holds when each unknown key ID was first presented.
		unknownSince *lru.Cache[string, time.Time]
		// verified saves checking a signature on each request. It is indexed by the token's hash.
		verified *lru.Cache[[sha256.Size]byte, *jwt.Claims]
	}
}

// NewIssuer returns an Issuer that saves the API server's public keys in dir. It knows no keys
// until Run is called.
func NewIssuer(cfg IssuerConfig, fs vfs.FS, dir string, log *slog.Logger) *Issuer {
	i := &Issuer{cfg: cfg, fs: fs, path: fs.PathJoin(dir, issuerFile), log: log, wanted: syncutil.NewSignal()}
	i.mu.keys = &issuerKeys{}
	i.mu.unknownSince, _ = lru.New[string, time.Time](maxRemembered) // the size is positive
	i.mu.verified, _ = lru.New[[sha256.Size]byte, *jwt.Claims](maxRemembered)
	return i
}

// Run keeps the API server's public keys current until ctx is done.
func (i *Issuer) Run(ctx context.Context) {
	if i.cfg.URL == "" {
		return
	}
	i.load()
	for {
		pause := keysMaxAge
		if err := i.refresh(ctx); err != nil {
			pause = keysRetryInterval
		}
		if !syncutil.Sleep(ctx, keysMinInterval) {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-i.wanted:
		case <-time.After(pause):
		}
	}
}

func (i *Issuer) load() {
	saved := &issuerKeys{}
	if err := datadir.ReadRecord(i.fs, i.path, saved); err != nil {
		i.log.Warn("failed to load the saved keys of Kubernetes; fetching them again", "err", err)
		return
	}
	if saved.URL == i.cfg.URL {
		i.setKeys(saved)
	}
}

// setKeys replaces the issuer's keys, and reports whether they have changed.
func (i *Issuer) setKeys(keys *issuerKeys) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	if reflect.DeepEqual(keys, i.mu.keys) {
		return false
	}
	i.mu.keys = keys
	i.mu.verified.Purge()
	return true
}

func (i *Issuer) refresh(ctx context.Context) error {
	began := time.Now()
	keys, err := i.fetch(ctx)
	if err == nil && i.setKeys(keys) {
		i.log.Info("fetched the keys of Kubernetes", "issuer", keys.Name, "keys", len(keys.Set.Keys))
		if err := datadir.WriteRecord(i.fs, i.path, keys); err != nil {
			i.log.Warn("failed to save the keys of Kubernetes; a restart will need the API server", "err", err)
		}
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if err == nil {
		i.mu.fetchedAt = began
	} else if i.mu.fault == nil && ctx.Err() == nil {
		i.log.Warn("failed to fetch the keys of Kubernetes; using those that are known", "err", err)
	}
	i.mu.fault = err
	return err
}

// fetch gets the keys directly from the API server. It ignores the jwks_uri in the discovery
// document, which is for callers outside the Kubernetes cluster and may be unreachable from inside.
func (i *Issuer) fetch(ctx context.Context) (*issuerKeys, error) {
	ctx, cancel := context.WithTimeout(ctx, keysTimeout)
	defer cancel()
	var discovery struct {
		Issuer string `json:"issuer"`
	}
	if err := i.get(ctx, "/.well-known/openid-configuration", &discovery); err != nil {
		return nil, err
	}
	keys := &issuerKeys{URL: i.cfg.URL, Name: discovery.Issuer}
	if err := i.get(ctx, "/openid/v1/jwks", &keys.Set); err != nil {
		return nil, err
	}
	if keys.Name == "" || len(keys.Set.Keys) == 0 {
		return nil, fmt.Errorf("%s publishes no issuer or no keys", i.cfg.URL)
	}
	return keys, nil
}

// get fetches the JSON document at path from the Kubernetes API server and decodes it into
// document. It rereads the credential files on each call, because the kubelet rotates them.
func (i *Issuer) get(ctx context.Context, path string, document any) error {
	url := strings.TrimSuffix(i.cfg.URL, "/") + path
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	token, tokenErr := i.credential("token")
	ca, caErr := i.credential("ca.crt")
	if err := errors.Join(tokenErr, caErr); err != nil {
		return err
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	trust := &tls.Config{MinVersion: tls.VersionTLS12}
	if ca != "" {
		trust.RootCAs = x509.NewCertPool()
		trust.RootCAs.AppendCertsFromPEM([]byte(ca))
	}
	// Use an http.Transport directly, because an http.Client follows redirects, which could lead to
	// plain HTTP.
	transport := &http.Transport{TLSClientConfig: trust, DisableKeepAlives: true}
	// CloseIdleConnections also aborts an unfinished TLS handshake, which would otherwise continue
	// in the background after the request has timed out.
	defer transport.CloseIdleConnections()
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return fmt.Errorf("get %s: %w", url, err)
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: %s", url, resp.Status)
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxDocument)).Decode(document); err != nil {
		return fmt.Errorf("get %s: %w", url, err)
	}
	return nil
}

// credential returns the contents of a file in CredentialsDir, or "" if there is none.
func (i *Issuer) credential(name string) (string, error) {
	text, err := parse.ReadText(filepath.Join(i.cfg.CredentialsDir, name))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return strings.TrimSpace(string(text)), err
}

// Fault returns why the latest attempt to fetch the API server's public keys has failed, or "".
func (i *Issuer) Fault() string {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.mu.fault == nil {
		return ""
	}
	return i.mu.fault.Error()
}

// Verify returns the service account, as NAMESPACE/NAME, for which a token is valid at the given time.
// It fails with REASON_NOT_READY while it cannot tell whether the issuer has the token's key.
func (i *Issuer) Verify(token string, now time.Time) (account string, err error) {
	if i.cfg.URL == "" {
		return "", unauthenticated("node accepts no tokens of service accounts; start it with --auth-kubernetes")
	}
	claims, err := i.claimsOf(token)
	if err != nil {
		return "", err
	}
	switch err := claims.Validate(jwt.Expected{AnyAudience: jwt.Audience{i.cfg.Audience}, Time: now}); {
	case errors.Is(err, jwt.ErrInvalidAudience):
		return "", unauthenticated("service account's token is for %q; request one with the audience %q",
			[]string(claims.Audience), i.cfg.Audience)
	case errors.Is(err, jwt.ErrExpired):
		return "", unauthenticated("service account's token expired at %s; use a token file that the kubelet renews",
			claims.Expiry.Time().UTC().Format(time.RFC3339))
	case err != nil:
		return "", unauthenticated("service account's token is not valid yet; check the clocks of the hosts")
	case claims.Expiry == nil:
		return "", unauthenticated("service account's token never expires; use a projected token")
	}
	qualified, ok := strings.CutPrefix(claims.Subject, subjectPrefix)
	if !ok {
		return "", unauthenticated("token's subject %q is not a service account", claims.Subject)
	}
	return strings.Replace(qualified, ":", "/", 1), nil
}

// claimsOf returns the claims of a token that the issuer has signed. The caller must not change them.
func (i *Issuer) claimsOf(token string) (*jwt.Claims, error) {
	hash := sha256.Sum256([]byte(token))
	i.mu.Lock()
	keys := i.mu.keys
	claims, verified := i.mu.verified.Get(hash)
	i.mu.Unlock()
	if verified {
		return claims, nil
	}

	parsed, err := jwt.ParseSigned(token, signatureAlgorithms)
	if err != nil || len(parsed.Headers[0].KeyID) > maxKeyID {
		return nil, unauthenticated("malformed token: expected that of a service account, or kvd_ID_SECRET")
	}
	keyID := parsed.Headers[0].KeyID
	candidates := keys.Set.Key(keyID)
	if len(candidates) == 0 {
		return nil, i.unknownKey(keyID, keys)
	}
	claims = &jwt.Claims{}
	if parsed.Claims(candidates[0].Public(), claims) != nil || claims.Issuer != keys.Name {
		return nil, errForeignToken
	}

	i.mu.Lock()
	defer i.mu.Unlock()
	// Cache the verified token only if the issuer's public keys were not replaced during the
	// verification. Otherwise the key that signed the token may have been withdrawn, and the cache
	// would keep accepting the token.
	if i.mu.keys == keys {
		i.mu.verified.Add(hash, claims)
	}
	return claims, nil
}

var errForeignToken = unauthenticated("token was not issued by the Kubernetes cluster in --auth-kubernetes")

// unknownKey returns the error for a token whose signing key is not in searched, and triggers a
// fetch of the issuer's public keys. The issuer may have just added the key, and clients do not
// retry a denial, so the error is retryable at first. It becomes a denial once a successful fetch
// that began after the key ID was first seen still lacks the key.
func (i *Issuer) unknownKey(id string, searched *issuerKeys) error {
	defer i.wanted.Notify()
	i.mu.Lock()
	defer i.mu.Unlock()
	since, seen := i.mu.unknownSince.Get(id)
	if seen && i.mu.fetchedAt.After(since) && i.mu.keys == searched {
		return errForeignToken
	}
	if !seen {
		i.mu.unknownSince.Add(id, time.Now())
	}
	const pause = keysMinInterval / 4
	if i.mu.fault != nil {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, pause,
			"node does not know the token's key, and cannot fetch the keys of Kubernetes; see kvctl cluster health")
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, pause, "node is fetching the keys of Kubernetes")
}
