// Package issuer is the part of a Kubernetes API server that issues the tokens of service accounts.
package issuer

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/stretchr/testify/require"
)

const (
	name      = "https://kubernetes.default.svc.cluster.local"
	nodeToken = "token-of-the-node"
)

// A Server publishes its keys to callers that have the credentials in Dir.
type Server struct {
	URL string
	Dir string

	t    testing.TB
	mu   sync.Mutex
	keys []jose.JSONWebKey // the last one signs
	down bool
}

// Start runs a Server until the test ends.
func Start(t testing.TB) *Server {
	s := &Server{Dir: t.TempDir(), t: t}
	s.AddKey()
	server := httptest.NewTLSServer(http.HandlerFunc(s.serve))
	t.Cleanup(server.Close)
	s.URL = server.URL
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	require.NoError(t, os.WriteFile(filepath.Join(s.Dir, "ca.crt"), ca, 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(s.Dir, "token"), []byte(nodeToken), 0o600))
	return s
}

func (s *Server) serve(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.down:
		w.WriteHeader(http.StatusServiceUnavailable)
	case r.Header.Get("Authorization") != "Bearer "+nodeToken:
		w.WriteHeader(http.StatusForbidden)
	case r.URL.Path == "/.well-known/openid-configuration":
		_ = json.NewEncoder(w).Encode(map[string]string{"issuer": name})
	case r.URL.Path == "/openid/v1/jwks":
		var set jose.JSONWebKeySet
		for _, key := range s.keys {
			set.Keys = append(set.Keys, key.Public())
		}
		_ = json.NewEncoder(w).Encode(set)
	default:
		http.NotFound(w, r)
	}
}

// NodeArgs returns the arguments that make kvd start accept the Server's tokens.
func (s *Server) NodeArgs() []string {
	return []string{"--auth-kubernetes", s.URL, "--auth-kubernetes-credentials", s.Dir}
}

// SetDown makes all requests fail, or work again.
func (s *Server) SetDown(down bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down = down
}

// NewKey returns a private key that no Server publishes.
func NewKey(t testing.TB) jose.JSONWebKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	return jose.JSONWebKey{Key: key, KeyID: rand.Text(), Algorithm: string(jose.ES256), Use: "sig"}
}

// AddKey publishes a new key, and signs with it from now on.
func (s *Server) AddKey() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keys = append(s.keys, NewKey(s.t))
}

// WithdrawOldKeys stops publishing all keys but the newest.
func (s *Server) WithdrawOldKeys() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keys = s.keys[len(s.keys)-1:]
}

// Key returns the private key with which the Server signs.
func (s *Server) Key() jose.JSONWebKey {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keys[len(s.keys)-1]
}

// Token returns a token for a service account, given as NAMESPACE/NAME.
func (s *Server) Token(account string, expires time.Time) string {
	return Sign(s.t, s.Key(), Claims(account, expires))
}

// Claims returns those that [Server.Token] signs.
func Claims(account string, expires time.Time) jwt.Claims {
	return jwt.Claims{
		ID:       rand.Text(),
		Issuer:   name,
		Subject:  "system:serviceaccount:" + strings.Replace(account, "/", ":", 1),
		Audience: jwt.Audience{"kvd"},
		Expiry:   jwt.NewNumericDate(expires),
	}
}

// Sign returns a token with any key and claims.
func Sign(t testing.TB, key jose.JSONWebKey, claims jwt.Claims) string {
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.SignatureAlgorithm(key.Algorithm), Key: key}, nil)
	require.NoError(t, err)
	token, err := jwt.Signed(signer).Claims(claims).Serialize()
	require.NoError(t, err)
	return token
}
