package conn

import (
	"cmp"
	"context"
	"crypto/rand"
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

	"google.golang.org/grpc/credentials"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/pki"
)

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

// KeyPair reloads a certificate when its files change. If the files are invalid, as they may be
// during renewal, it keeps the last valid certificate.
type KeyPair struct {
	CertFile, KeyFile string

	mu struct {
		sync.Mutex
		stamps [2]fileStamp
		good   *tls.Certificate
	}
}

// Load returns the current certificate.
func (p *KeyPair) Load() (*tls.Certificate, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	c, cerr := stampOf(p.CertFile)
	k, kerr := stampOf(p.KeyFile)
	now := [2]fileStamp{c, k}
	if p.mu.good != nil && now == p.mu.stamps {
		return p.mu.good, nil
	}
	err := errors.Join(cerr, kerr)
	if err == nil {
		var pair tls.Certificate
		if pair, err = pki.LoadKeyPair(p.CertFile, p.KeyFile); err == nil {
			p.mu.stamps, p.mu.good = now, &pair
		}
	}
	if p.mu.good == nil {
		return nil, fmt.Errorf("%w: load certificate %s with key %s: %w", kvd.ErrInvalid, p.CertFile, p.KeyFile, err)
	}
	return p.mu.good, nil
}

// ReadCAs returns the certificates in a PEM file.
func ReadCAs(file string) (*x509.CertPool, error) {
	pool := x509.NewCertPool()
	if err := pki.AddCAs(pool, file); err != nil {
		return nil, fmt.Errorf("%w: %w; set KVD_CA to the cluster's ca.crt", kvd.ErrInvalid, err)
	}
	return pool, nil
}

// ReloadCAs returns a function that returns the certificates in a file as it changes, or nil without a file or
// cfg. While the file is invalid, as it may be during a copy, the result is the last valid one, and at first the CAs of
// cfg. It is never nil, which would stand for the system's CAs.
func ReloadCAs(file string, cfg *tls.Config) func() *x509.CertPool {
	if file == "" || cfg == nil {
		return nil
	}
	var mu sync.Mutex
	var loaded fileStamp
	current := cmp.Or(cfg.RootCAs, x509.NewCertPool())
	return func() *x509.CertPool {
		mu.Lock()
		defer mu.Unlock()
		stamp, err := stampOf(file)
		if err != nil || stamp == loaded {
			return current
		}
		if pool, err := ReadCAs(file); err == nil {
			current = pool
			loaded = stamp
		}
		return current
	}
}

// clientTLS verifies each connection with the current CAs, and adds a remedy to the error of a handshake.
type clientTLS struct {
	credentials.TransportCredentials
	cfg     *tls.Config
	rootCAs func() *x509.CertPool // may be nil
}

// ClientHandshake implements credentials.TransportCredentials.
func (c clientTLS) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	cfg := c.cfg.Clone()
	if c.rootCAs != nil {
		cfg.RootCAs = c.rootCAs()
	}
	secured, info, err := credentials.NewTLS(cfg).ClientHandshake(ctx, authority, raw)
	if _, untrusted := errors.AsType[x509.UnknownAuthorityError](err); untrusted {
		err = fmt.Errorf("%w; the client's CA is missing or wrong: set KVD_CA to the cluster's ca.crt", err)
	}
	return secured, info, err
}

// tokenCheckInterval is how often the token file is checked for changes.
const tokenCheckInterval = time.Second

// bearer sends the token with each call. It implements credentials.PerRPCCredentials.
type bearer struct {
	file   string // empty if the token is static
	secret string // see kvdv1.ClientSecretHeader
	log    *slog.Logger
	mu     struct {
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
	b := &bearer{file: cfg.TokenFile, secret: rand.Text(), log: cfg.Logger}
	b.mu.token = strings.TrimSpace(cfg.Token)
	if b.file != "" {
		if err := b.readLocked(); err != nil {
			return nil, err
		}
		if why := SecretFileWarning(b.file); why != "" {
			b.log.Warn(why)
		}
		return b, nil
	}
	return b, checkToken("the configuration", b.mu.token)
}

// jwtPrefix starts every JSON Web Token. It encodes the start of a JSON object.
const jwtPrefix = "eyJ"

// SecretFileWarning returns a warning if a token or private key file is accessible to other users.
// It returns "" if the file is private or cannot be inspected.
func SecretFileWarning(file string) string {
	info, err := os.Stat(file)
	if err != nil || !info.Mode().IsRegular() || !pki.Exposed(info) {
		return ""
	}
	// Kubernetes shows a service account's token to all users of its pod, and nobody can change that.
	if content, _ := parse.ReadText(file); strings.HasPrefix(string(content), jwtPrefix) {
		return ""
	}
	return fmt.Sprintf("%s has mode %04o and is accessible to other users; run chmod 600 %s and replace the secret",
		file, info.Mode().Perm(), file)
}

// maxTokenSize leaves ample room for the token of a Kubernetes service account, which has about 1 KiB.
const maxTokenSize = 16 << 10

// checkToken rejects tokens that are not valid in an HTTP header.
func checkToken(from, token string) error {
	switch {
	case token == "":
		return fmt.Errorf("%w: token from %s is empty", kvd.ErrInvalid, from)
	case len(token) > maxTokenSize:
		return fmt.Errorf("%w: token from %s has %d bytes, but the limit is %d",
			kvd.ErrInvalid, from, len(token), maxTokenSize)
	}
	if i := strings.IndexFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }); i >= 0 {
		return fmt.Errorf("%w: token from %s has an invalid character at byte %d; "+
			"a token is one line of ASCII without spaces",
			kvd.ErrInvalid, from, i)
	}
	return nil
}

// readLocked loads the token file. Its errors never include the file's contents.
func (b *bearer) readLocked() error {
	of, err := stampOf(b.file)
	var content []byte
	if err == nil {
		content, err = parse.ReadText(b.file)
	}
	if err != nil {
		return fmt.Errorf("%w: read token file: %w", kvd.ErrInvalid, err)
	}
	token := strings.TrimSpace(string(content))
	if err := checkToken("file "+b.file, token); err != nil {
		return err
	}
	b.mu.token, b.mu.stamp = token, of
	return nil
}

// token returns the token, or "" if b is nil. It reloads the file if that has changed, unless it has
// checked within maxAge. If reloading fails, it returns the previous token.
func (b *bearer) token(maxAge time.Duration) string {
	if b == nil {
		return ""
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if now := time.Now(); b.file != "" && now.Sub(b.mu.checkedAt) >= maxAge {
		b.mu.checkedAt = now
		of, err := stampOf(b.file)
		if err == nil && of != b.mu.stamp {
			err = b.readLocked()
		}
		if err != nil && !b.mu.failed {
			b.log.Warn("failed to reload token file; using the previous token", slog.Any("err", err))
		}
		b.mu.failed = err != nil
	}
	return b.mu.token
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (b *bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	token := b.token(tokenCheckInterval)
	return map[string]string{"authorization": "Bearer " + token, kvdv1.ClientSecretHeader: b.secret}, nil
}

// RequireTransportSecurity returns false because CheckPlaintext decides for each address whether
// TLS is required.
func (b *bearer) RequireTransportSecurity() bool { return false }

// CheckPlaintext returns an error if connecting to addr would expose the token on the network.
func (c Config) CheckPlaintext(addr string) error {
	if (c.Token == "" && c.TokenFile == "") || c.TLS != nil || c.AllowPlaintextToken || isLoopback(addr) {
		return nil
	}
	return fmt.Errorf("%w: endpoint %s: refusing to send a token without TLS; "+
		"set KVD_CA to the cluster's ca.crt or, on a trusted network, "+
		"set AllowPlaintextToken (kvctl: --allow-plaintext-token)", kvd.ErrInvalid, addr)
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
