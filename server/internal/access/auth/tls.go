package auth

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/kvd-io/kvd/internal/base/pki"
)

// TLSConfig names a node's TLS files. TLS is disabled if CertFile is empty. The files are checked
// for changes on every new connection, so certificates and CAs can be renewed without a restart. If
// the new files are invalid, the node logs an error and keeps the previous ones.
type TLSConfig struct {
	// CertFile and KeyFile are in PEM format. The certificate must allow both server and client
	// authentication and be valid for the host at which peers reach this node.
	CertFile, KeyFile string
	// ClientCAFile contains the CAs that sign client certificates.
	ClientCAFile string
	// ClientCerts is "required" (the default if ClientCAFile is set) or "optional".
	ClientCerts string
	// PeerCAFile contains the CAs that sign node certificates. A multi-node cluster requires it.
	PeerCAFile string
	// ServerName, if set, is a name for which the certificates of all nodes are valid. It is verified
	// in place of their hosts, which therefore need not be known when the certificates are issued.
	ServerName string
}

// Enabled reports whether TLS is configured.
func (c TLSConfig) Enabled() bool { return c.CertFile != "" }

// RequiresClientCerts reports whether a client needs a certificate.
func (c TLSConfig) RequiresClientCerts() bool {
	return c.ClientCAFile != "" && c.ClientCerts != clientCertsOptional
}

const (
	clientCertsRequired = "required"
	clientCertsOptional = "optional"
)

func (c TLSConfig) validate(nodes int) error {
	switch {
	case !c.Enabled() && c != TLSConfig{}:
		return errors.New("TLS settings require --tls-cert and --tls-key")
	case !c.Enabled():
		return nil
	case c.KeyFile == "":
		return errors.New("--tls-cert requires --tls-key")
	case c.ClientCerts != "" && c.ClientCerts != clientCertsRequired && c.ClientCerts != clientCertsOptional:
		return fmt.Errorf("invalid --tls-client-certs %q: must be required or optional", c.ClientCerts)
	case c.ClientCerts != "" && c.ClientCAFile == "":
		return fmt.Errorf("--tls-client-certs=%s requires --tls-client-ca", c.ClientCerts)
	case nodes > 1 && c.PeerCAFile == "":
		return fmt.Errorf("TLS on a cluster of %d nodes requires --tls-peer-ca, a CA that signs only node certificates",
			nodes)
	}
	return nil
}

// tlsMaterial is one immutable version of the parsed TLS files.
type tlsMaterial struct {
	cert    tls.Certificate
	leaf    *x509.Certificate
	expiry  time.Time      // see TLS.Expiry
	clients *x509.CertPool // nil without ClientCAFile
	peers   *x509.CertPool // nil without PeerCAFile
	all     *x509.CertPool // union of clients and peers; nil if both are nil
}

// load parses and checks the TLS files. If the host argument is not empty, the certificate must be
// valid for that host.
func (c TLSConfig) load(host string) (*tlsMaterial, error) {
	m := &tlsMaterial{}
	var err error
	if m.cert, err = pki.LoadKeyPair(c.CertFile, c.KeyFile); err != nil {
		return nil, fmt.Errorf("load certificate %s with key %s: %w", c.CertFile, c.KeyFile, err)
	}
	m.leaf = m.cert.Leaf
	addTo := func(pool *x509.CertPool, file string) (*x509.CertPool, error) {
		if pool == nil {
			pool = x509.NewCertPool()
		}
		return pool, pki.AddCAs(pool, file)
	}
	for _, ca := range []struct {
		file string
		pool **x509.CertPool
	}{{c.ClientCAFile, &m.clients}, {c.PeerCAFile, &m.peers}} {
		if ca.file == "" {
			continue
		}
		if *ca.pool, err = addTo(nil, ca.file); err != nil {
			return nil, err
		}
		if m.all, err = addTo(m.all, ca.file); err != nil {
			return nil, err
		}
	}
	if err := cmp.Or(m.checkLeaf(), m.checkHost(host)); err != nil {
		return nil, fmt.Errorf("--tls-cert %s: %w", c.CertFile, err)
	}
	m.expiry = m.chainExpiry()
	return m, nil
}

// unchanged reports whether two states of a file are the same, without reading it. A state is nil if
// the file does not exist.
func unchanged(a, b fs.FileInfo) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

// TLS holds a node's certificate and CAs and reloads them when their files change.
type TLS struct {
	cfg TLSConfig
	log *slog.Logger
	mu  struct {
		sync.Mutex
		seen    []fs.FileInfo
		current *tlsMaterial
		host    string // advertised host, which reloaded certificates must cover; see SetAddress
	}
}

// LoadTLS loads the files named by cfg. It returns nil if TLS is disabled.
func LoadTLS(cfg TLSConfig, log *slog.Logger) (*TLS, error) {
	if !cfg.Enabled() {
		return nil, nil
	}
	t := &TLS{cfg: cfg, log: log}
	t.mu.seen = t.states()
	var err error
	if t.mu.current, err = cfg.load(""); err != nil {
		return nil, fmt.Errorf("load TLS files: %w", err)
	}
	t.mu.current.warnIfExpiring(log, cfg.CertFile)
	warnIfReadable(log, cfg.KeyFile)
	return t, nil
}

// warnIfReadable warns about a private key that other users can access. This is not an error,
// because the mode of a key mounted into a container cannot always be chosen.
func warnIfReadable(log *slog.Logger, file string) {
	if info, err := os.Stat(file); err == nil && pki.Exposed(info) {
		log.Warn("TLS private key is accessible to other users; run chmod 600 and consider replacing it", "file", file,
			"mode", fmt.Sprintf("%04o", info.Mode().Perm()))
	}
}

func (m *tlsMaterial) warnIfExpiring(log *slog.Logger, file string) {
	if time.Until(m.expiry) < pki.RenewBefore {
		log.Warn("TLS certificate expires soon; replace the file (no restart needed)", "file", file,
			"expires", m.expiry)
	}
}

func (t *TLS) states() []fs.FileInfo {
	var all []fs.FileInfo
	for _, f := range []string{t.cfg.CertFile, t.cfg.KeyFile, t.cfg.ClientCAFile, t.cfg.PeerCAFile} {
		info, _ := os.Stat(f) // nil if the file is missing or not configured
		all = append(all, info)
	}
	return all
}

// material reloads the files if they changed and returns the latest valid version.
func (t *TLS) material() *tlsMaterial {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.states()
	if slices.EqualFunc(now, t.mu.seen, unchanged) {
		return t.mu.current
	}
	t.mu.seen = now
	next, err := t.cfg.load(t.mu.host)
	if err != nil {
		t.log.Error("failed to reload TLS files; keeping the previous ones", "err", err)
		return t.mu.current
	}
	t.mu.current = next
	next.warnIfExpiring(t.log, t.cfg.CertFile)
	warnIfReadable(t.log, t.cfg.KeyFile)
	t.log.Info("reloaded TLS files", "certificate", t.cfg.CertFile, "until", next.leaf.NotAfter)
	return next
}

// ServerConfig returns a configuration for listeners that uses the current files for each
// connection.
func (t *TLS) ServerConfig() *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return t.serverConfig(), nil },
	}
}

func (t *TLS) serverConfig() *tls.Config {
	m := t.material()
	cfg := &tls.Config{
		MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{m.cert},
		// A resumed TLS session skips certificate verification, so it could admit a client whose CA
		// is no longer trusted. Disable resumption.
		SessionTicketsDisabled: true,
		NextProtos:             []string{"h2"},
	}
	switch {
	case m.clients != nil && t.cfg.ClientCerts != clientCertsOptional:
		cfg.ClientAuth = tls.RequireAndVerifyClientCert
		cfg.ClientCAs = m.all
	case m.all != nil:
		cfg.ClientAuth = tls.VerifyClientCertIfGiven
		cfg.ClientCAs = m.all
	}
	return cfg
}

// Expiry returns when the node's current certificate expires, or a CA that it depends on.
func (t *TLS) Expiry() time.Time { return t.material().expiry }

// peerConfig returns the configuration for dialing other nodes.
func (t *TLS) peerConfig() *tls.Config {
	m := t.material()
	pool := m.peers
	if pool == nil {
		pool = x509.NewCertPool() // nil would trust the system CAs
	}
	return &tls.Config{MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{m.cert}, RootCAs: pool}
}

// PeerReadConfig returns the configuration for reading the memory of other nodes, whose hosts are listed
// by the given function. It uses the current files for each connection.
func (t *TLS) PeerReadConfig(hosts func() []string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &t.material().cert, nil
		},
		// The standard verification uses RootCAs, a fixed pool that would miss later changes to the
		// CA file. Disable it, and verify against the current CAs in VerifyConnection instead.
		InsecureSkipVerify: true,
		VerifyConnection:   func(state tls.ConnectionState) error { return t.verifyPeer(state, hosts()) },
	}
}

// SignedByPeerCA reports whether a gRPC connection has a certificate from the peer CA that is valid now.
func (t *TLS) SignedByPeerCA(info credentials.AuthInfo) bool {
	secured, ok := info.(credentials.TLSInfo)
	return ok && t.verifyPeerChain(secured.State) == nil
}

func (t *TLS) verifyPeerChain(state tls.ConnectionState) error {
	m := t.material()
	if m.peers == nil {
		return errors.New("--tls-peer-ca is not set on this node")
	}
	if len(state.PeerCertificates) == 0 {
		return errors.New("no client certificate was presented")
	}
	leaf := state.PeerCertificates[0]
	intermediates := x509.NewCertPool()
	for _, c := range state.PeerCertificates[1:] {
		intermediates.AddCert(c)
	}
	_, err := leaf.Verify(x509.VerifyOptions{
		Roots: m.peers, Intermediates: intermediates, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
	return err
}

// verifyPeer checks that a connection's certificate belongs to a node of this cluster. The peer CA
// may sign other certificates too, so the certificate must also be valid for one of the given
// hosts.
func (t *TLS) verifyPeer(state tls.ConnectionState, hosts []string) error {
	if err := t.verifyPeerChain(state); err != nil {
		return err
	}
	leaf := state.PeerCertificates[0]
	if t.cfg.ServerName != "" {
		return leaf.VerifyHostname(t.cfg.ServerName)
	}
	for _, h := range hosts {
		if leaf.VerifyHostname(h) == nil {
			return nil
		}
	}
	return fmt.Errorf("the certificate of %q is not valid for the host of any cluster member (%v)",
		leaf.Subject.String(), hosts)
}
