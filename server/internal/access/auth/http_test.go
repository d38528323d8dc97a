package auth

import (
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestHTTPClientToken(t *testing.T) {
	token := tokenOf(meta.RootTokenID, "root")
	cfg := Config{Mode: ModeTokens, RootTokenFile: filepath.Join(t.TempDir(), "root")}
	require.NoError(t, os.WriteFile(cfg.RootTokenFile, []byte(token), 0o600))
	root, err := cfg.loadRootToken()
	require.NoError(t, err)
	a := &Authenticator{Config: cfg, Tokens: meta.NewTokens(root), Clock: clock.System}
	for _, c := range []struct {
		name                string
		scheme, from, token string
		ok                  bool
	}{
		{name: "TLS", scheme: "https", from: "10.0.0.5:1", token: token, ok: true},
		{name: "plaintext from this host", scheme: "http", from: "[::1]:1", token: token, ok: true},
		{name: "plaintext from another host", scheme: "http", from: "10.0.0.5:1", token: token, ok: false},
		{name: "no token", scheme: "https", from: "[::1]:1", ok: false},
		{name: "wrong token", scheme: "https", from: "[::1]:1", token: tokenOf(meta.RootTokenID, "wrong"), ok: false},
	} {
		r := httptest.NewRequest(http.MethodGet, c.scheme+"://node/", nil)
		r.RemoteAddr = c.from
		r.Header.Set("Authorization", "Bearer "+c.token)
		p, err := a.HTTPClient(r)
		require.Equal(t, c.ok, err == nil, "%s: %v", c.name, err)
		require.Equal(t, c.ok, p.IsOperator())
	}
}

// The HTTP listener completes the TLS handshake without a client certificate. This must not give
// such callers access to a node that requires mutual TLS.
func TestHTTPClientCertificate(t *testing.T) {
	files := tlsFiles(t, testutil.NewCA(t, "ca"), t.TempDir(), "node")
	files.ClientCAFile = files.PeerCAFile
	creds, err := LoadCredentials(Config{}, files, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	listener, err := creds.TLS.HTTPConfig().GetConfigForClient(nil)
	require.NoError(t, err)
	require.Equal(t, tls.VerifyClientCertIfGiven, listener.ClientAuth)

	a, r := &Authenticator{Credentials: creds}, httptest.NewRequest(http.MethodGet, "https://node/", nil)
	_, err = a.HTTPClient(r)
	require.Error(t, err)
	r.TLS.VerifiedChains = [][]*x509.Certificate{{{}}}
	_, err = a.HTTPClient(r)
	require.NoError(t, err)
}
