// Package testcreds secures the clusters of the end-to-end, mount and Jepsen suites in the way that
// the Helm chart and the Slurm script do: with TLS and tokens, through kvd start --credentials.
package testcreds

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// lifetime is long enough that no node warns of a certificate that is about to expire.
const lifetime = 365 * 24 * time.Hour

// A Set holds the credentials of a cluster. Several clusters may share one.
type Set struct {
	RootToken string

	dir   string
	ca    pki.KeyPair
	hosts []string
	trust *tls.Config
}

// Create writes a new CA certificate, a root token, and a node certificate to dir. The certificate
// is valid for loopback and the given hosts. Every user can read the CA certificate.
func Create(dir string, hosts ...string) (*Set, error) {
	ca, err := pki.NewCA()
	if err != nil {
		return nil, fmt.Errorf("create a CA: %w", err)
	}
	s := &Set{
		RootToken: admin.NewRootToken(),
		dir:       dir,
		ca:        ca,
		hosts:     append([]string{"localhost", "127.0.0.1", "::1"}, hosts...),
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	err = errors.Join(s.write(pki.CAFile, ca.Cert, 0o644), s.write(pki.RootTokenFile, []byte(s.RootToken), 0o600))
	if err != nil {
		return nil, err
	}
	if _, err := s.Renew(); err != nil {
		return nil, err
	}
	s.trust, err = core.LoadTLS(kvd.TLSFiles{CA: s.CAFile()})
	return s, err
}

// Renew replaces the node certificate and its key, and returns the new certificate.
func (s *Set) Renew() (*x509.Certificate, error) {
	node, err := pki.Issue(s.ca, "node", lifetime, s.hosts...)
	if err != nil {
		return nil, fmt.Errorf("issue the node certificate: %w", err)
	}
	pair, err := tls.X509KeyPair(node.Cert, node.Key)
	if err != nil {
		return nil, err
	}
	return pair.Leaf, errors.Join(s.write(pki.KeyFile, node.Key, 0o600), s.write(pki.CertFile, node.Cert, 0o644))
}

// write replaces a file atomically, because a running node may reload it at any time.
func (s *Set) write(name string, data []byte, mode os.FileMode) error {
	path := filepath.Join(s.dir, name)
	if err := os.WriteFile(path+".new", data, mode); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// NodeArgs returns the arguments that make kvd start use the credentials.
func (s *Set) NodeArgs() []string { return []string{"--credentials", s.dir} }

// CAFile returns the path of the CA certificate.
func (s *Set) CAFile() string { return filepath.Join(s.dir, pki.CAFile) }

// TLS returns a new client configuration that trusts the nodes.
func (s *Set) TLS() *tls.Config { return s.trust.Clone() }

// Env returns the environment variables with which a program connects as the holder of token.
func (s *Set) Env(token string) []string {
	return []string{"KVD_CA=" + s.CAFile(), "KVD_TOKEN=" + token}
}

// Operator returns the configuration of a client that holds the root token.
func (s *Set) Operator(endpoints []string) core.Config {
	return core.Config{Config: kvd.Config{Endpoints: endpoints, TLS: s.TLS(), Token: s.RootToken}}
}

// HTTPClient returns a client for status pages and metrics that holds the root token. It leaves no
// idle connections open.
func (s *Set) HTTPClient() *http.Client {
	transport := &http.Transport{TLSClientConfig: s.TLS(), DisableKeepAlives: true}
	return &http.Client{Transport: bearer{token: s.RootToken, next: transport}}
}

// bearer adds a token to each request.
type bearer struct {
	token string
	next  http.RoundTripper
}

func (b bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+b.token)
	return b.next.RoundTrip(r)
}

// JobToken creates a token with the least rights that a job needs in a namespace: it may read, and
// write unless the namespace is a read-only cache.
func JobToken(ctx context.Context, operator *admin.Client, ns admin.NamespaceSpec) (string, error) {
	grant := admin.Grant{Namespace: ns.Name, Read: true, Write: ns.Origin == "" || ns.Writable}
	token, _, err := operator.CreateToken(ctx, admin.TokenSpec{Name: "job-" + rand.Text(), Grants: []admin.Grant{grant}})
	return token, err
}
