package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"time"
)

// TLSFiles names the PEM files for a client's TLS configuration.
type TLSFiles struct {
	// CA contains the trusted root certificates. The default is the system pool. It is read only
	// once, so long-running clients must be given both roots before a CA rotation.
	CA string
	// Cert and Key are the client certificate for mutual TLS. Set both or neither. They are
	// reloaded when the files change.
	Cert, Key string
	// ServerName is the name expected in node certificates. The default is the dialed host.
	ServerName string
}

// LoadTLS builds a TLS configuration from files. Any error that it returns matches [ErrInvalid].
func LoadTLS(f TLSFiles) (*tls.Config, error) {
	cfg := &tls.Config{MinVersion: tls.VersionTLS13, ServerName: f.ServerName}
	if f.CA != "" {
		pem, err := os.ReadFile(f.CA)
		if err != nil {
			return nil, fmt.Errorf("%w: read CA file: %w", ErrInvalid, err)
		}
		cfg.RootCAs = x509.NewCertPool()
		if !cfg.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%w: CA file %s contains no PEM certificate", ErrInvalid, f.CA)
		}
	}
	if (f.Cert == "") != (f.Key == "") {
		return nil, fmt.Errorf("%w: the client certificate and key must be set together", ErrInvalid)
	}
	if f.Cert != "" {
		p := &keyPair{cert: f.Cert, key: f.Key}
		if _, err := p.get(); err != nil {
			return nil, err
		}
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return p.get() }
	}
	return cfg, nil
}

// fileStamp is used to detect changes to a file.
type fileStamp struct {
	modified time.Time
	size     int64
}

func stampOf(file string) (fileStamp, error) {
	info, err := os.Stat(file)
	if err != nil {
		return fileStamp{}, err
	}
	return fileStamp{info.ModTime(), info.Size()}, nil
}

// keyPair reloads a certificate when its files change. If they are invalid, as they may be during
// renewal, it keeps the last valid certificate.
type keyPair struct {
	cert, key string
	mu        struct {
		sync.Mutex
		stamps [2]fileStamp
		good   *tls.Certificate
	}
}

func (p *keyPair) get() (*tls.Certificate, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c, cerr := stampOf(p.cert)
	k, kerr := stampOf(p.key)
	now := [2]fileStamp{c, k}
	if p.mu.good != nil && now == p.mu.stamps {
		return p.mu.good, nil
	}
	err := errors.Join(cerr, kerr)
	if err == nil {
		var pair tls.Certificate
		if pair, err = tls.LoadX509KeyPair(p.cert, p.key); err == nil {
			p.mu.stamps, p.mu.good = now, &pair
		}
	}
	if p.mu.good == nil {
		return nil, fmt.Errorf("%w: load certificate %s with key %s: %w", ErrInvalid, p.cert, p.key, err)
	}
	return p.mu.good, nil
}

// tokenCheckInterval is how often the token file is checked for changes.
const tokenCheckInterval = time.Second

// bearer sends the token with each call. It implements credentials.PerRPCCredentials.
type bearer struct {
	file string // empty if the token is static
	log  *slog.Logger
	mu   struct {
		sync.Mutex
		token     string
		stamp     fileStamp
		checkedAt time.Time
		failed    bool // the last reload failed and was logged
	}
}

// newBearer returns the configured token credentials, or nil if there are none.
func newBearer(cfg *Config) (*bearer, error) {
	if cfg.Token == "" && cfg.TokenFile == "" {
		return nil, nil
	}
	b := &bearer{file: cfg.TokenFile, log: cfg.Logger}
	if b.log == nil {
		b.log = slog.New(slog.DiscardHandler)
	}
	b.mu.token = cfg.Token
	if b.file != "" {
		if err := b.readLocked(); err != nil {
			return nil, err
		}
		if why := SecretFileWarning(b.file); why != "" {
			b.log.Warn(why)
		}
		return b, nil
	}
	return b, checkToken("Config.Token", cfg.Token)
}

// SecretFileWarning returns a warning if a token or private key file is accessible to other users.
// It returns "" if the file is private or cannot be inspected.
func SecretFileWarning(file string) string {
	info, err := os.Stat(file)
	if err != nil || !info.Mode().IsRegular() || info.Mode().Perm()&0o077 == 0 {
		return ""
	}
	return fmt.Sprintf("%s has mode %04o and is accessible to other users; run chmod 600 %s and replace the secret", file, info.Mode().Perm(), file)
}

// checkToken rejects tokens that are not valid in an HTTP header.
func checkToken(from, token string) error {
	if i := strings.IndexFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }); i >= 0 {
		return fmt.Errorf("%w: token from %s has an invalid character at byte %d; a token is printable ASCII without spaces", ErrInvalid, from, i)
	}
	return nil
}

// readLocked loads the token file. Its errors never include the file's contents.
func (b *bearer) readLocked() error {
	of, err := stampOf(b.file)
	var content []byte
	if err == nil {
		content, err = os.ReadFile(b.file)
	}
	if err != nil {
		return fmt.Errorf("%w: token file: %w", ErrInvalid, err)
	}
	token := strings.TrimSpace(string(content))
	if token == "" {
		return fmt.Errorf("%w: token file %s is empty", ErrInvalid, b.file)
	}
	if err := checkToken("file "+b.file, token); err != nil {
		return err
	}
	b.mu.token, b.mu.stamp = token, of
	return nil
}

// current returns the token, reloading it if the file has changed. If reloading fails, it returns
// the previous token.
func (b *bearer) current() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	if now := time.Now(); b.file != "" && now.Sub(b.mu.checkedAt) >= tokenCheckInterval {
		b.mu.checkedAt = now
		of, err := stampOf(b.file)
		if err == nil && of != b.mu.stamp {
			err = b.readLocked()
		}
		if err != nil && !b.mu.failed {
			b.log.Warn("failed to reload token file; using the previous token", slog.Any("error", err))
		}
		b.mu.failed = err != nil
	}
	return b.mu.token
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b *bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + b.current()}, nil
}

// RequireTransportSecurity returns false because CheckPlaintext enforces this per address.
func (b *bearer) RequireTransportSecurity() bool { return false }

// CheckPlaintext returns an error if connecting to addr would expose the token on the network.
func (c *Config) checkPlaintext(addr string) error {
	if c.Token == "" && c.TokenFile == "" || c.TLS != nil || c.AllowPlaintextToken || isLoopback(addr) {
		return nil
	}
	return fmt.Errorf("%w: endpoint %s: refusing to send a token without TLS; configure TLS or, on a trusted network, set AllowPlaintextToken (kvctl: --allow-plaintext-token)", ErrInvalid, addr)
}

// isLoopback reports whether addr is a loopback address, without consulting DNS.
func isLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	if strings.EqualFold(host, "localhost") {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.Unmap().IsLoopback()
}

// FromEnv fills the unset fields of cfg from environment variables:
//
//   - KVD_ENDPOINTS is a comma-separated list of endpoints.
//   - KVD_TOKEN or KVD_TOKEN_FILE provides the token.
//   - KVD_CA, KVD_CERT, KVD_KEY and KVD_SERVER_NAME enable TLS; see [TLSFiles].
//   - KVD_TLS=1 enables TLS with the system's root certificates.
func FromEnv(cfg Config) (Config, error) {
	if e := os.Getenv("KVD_ENDPOINTS"); len(cfg.Endpoints) == 0 && e != "" {
		cfg.Endpoints = strings.Split(e, ",")
	}
	if cfg.Token == "" && cfg.TokenFile == "" {
		cfg.Token, cfg.TokenFile = os.Getenv("KVD_TOKEN"), os.Getenv("KVD_TOKEN_FILE")
	}
	if cfg.TLS != nil {
		return cfg, nil
	}
	f := TLSFiles{CA: os.Getenv("KVD_CA"), Cert: os.Getenv("KVD_CERT"), Key: os.Getenv("KVD_KEY"), ServerName: os.Getenv("KVD_SERVER_NAME")}
	if f == (TLSFiles{}) && os.Getenv("KVD_TLS") != "1" {
		return cfg, nil
	}
	var err error
	cfg.TLS, err = LoadTLS(f)
	return cfg, err
}
