//go:build e2e || rdmaguest

package e2e

import (
	"crypto/tls"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/app/devcluster"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// authority is a test CA whose certificate is stored in a file.
type authority struct {
	*testutil.CA
	t    testing.TB
	file string
}

func newAuthority(t testing.TB, dir, name string) *authority {
	a := &authority{testutil.NewCA(t, name), t, filepath.Join(dir, name+"-ca.pem")}
	testutil.ReplaceFile(t, a.file, a.PEM)
	return a
}

// issue writes a key and a certificate that is valid for loopback and the given hosts.
func (a *authority) issue(certFile, keyFile string, hosts ...string) {
	cert, key := a.Issue("node", time.Now().Add(12*time.Hour), append([]string{"127.0.0.1"}, hosts...)...)
	testutil.ReplaceFile(a.t, keyFile, key)
	testutil.ReplaceFile(a.t, certFile, cert)
}

func (a *authority) trust() *tls.Config { return a.Client(nil, time.Time{}) }

// secured is a cluster with TLS and token authentication, along with its credentials.
type secured struct {
	*cluster
	ca       *authority
	root     string // path of the root token file
	certFile string
	keyFile  string
}

// startSecured starts a cluster from cfg with TLS and token authentication enabled.
func startSecured(t testing.TB, cfg devcluster.Config) *secured {
	dir := tempDir(t)
	s := &secured{ca: newAuthority(t, dir, "nodes"), root: filepath.Join(dir, "root.token"), certFile: filepath.Join(dir, "cert.pem"), keyFile: filepath.Join(dir, "key.pem")}
	s.ca.issue(s.certFile, s.keyFile, cfg.Hosts...)
	require.Zero(t, kvctl(t, nil, "token", "generate", "--file", s.root).code)
	cfg.TLS = s.ca.trust()
	cfg.Args = append(cfg.Args, "--tls-cert", s.certFile, "--tls-key", s.keyFile, "--tls-peer-ca", s.ca.file, "--auth", "tokens", "--auth-root-token-file", s.root)
	s.cluster = newClusterIn(t, dir, cfg)
	s.cluster.secured = s
	return s
}

// as runs kvctl over TLS with the token in tokenFile.
func (s *secured) as(t testing.TB, tokenFile string, args ...string) result {
	t.Helper()
	return s.kvctl(t, append([]string{"--ca", s.ca.file, "--token-file", tokenFile}, args...)...)
}

// token creates a token and returns its file and ID.
func (s *secured) token(t testing.TB, name string, grants ...string) (file, id string) {
	t.Helper()
	file = filepath.Join(s.dir, name+".token")
	args := []string{"-o", "json", "token", "create", name, "--file", file, "--expires", "30d"}
	for _, g := range grants {
		args = append(args, "--grant", g)
	}
	r := s.as(t, s.root, args...)
	require.Zero(t, r.code, r.text())
	var made struct{ ID, Expires string }
	require.NoError(t, json.Unmarshal([]byte(r.stdout), &made))
	require.NotEmpty(t, made.Expires)
	info, err := os.Stat(file)
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode().Perm())
	s.awaitConverged(t) // A lagging node would reject the token.
	return file, made.ID
}

func readFile(t testing.TB, file string) string {
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return strings.TrimSpace(string(b))
}
