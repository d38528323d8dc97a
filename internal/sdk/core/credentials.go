package core

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"os"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// LoadTLS builds a TLS configuration from files.
func LoadTLS(f kvd.TLSFiles) (*tls.Config, error) {
	cfg := &tls.Config{MinVersion: tls.VersionTLS13, ServerName: f.ServerName}
	if f.CA != "" {
		var err error
		if cfg.RootCAs, err = conn.ReadCAs(f.CA); err != nil {
			return nil, err
		}
	}
	if (f.Cert == "") != (f.Key == "") {
		return nil, fmt.Errorf("%w: the client certificate and key must be set together", kvd.ErrInvalid)
	}
	if f.Cert != "" {
		p := &conn.KeyPair{CertFile: f.Cert, KeyFile: f.Key}
		if _, err := p.Load(); err != nil {
			return nil, err
		}
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return p.Load() }
	}
	return cfg, nil
}

// FromEnv fills the unset fields of cfg from environment variables.
func FromEnv(cfg Config) (Config, error) {
	if endpoints := os.Getenv("KVD_ENDPOINTS"); len(cfg.Endpoints) == 0 && endpoints != "" {
		cfg.Endpoints = strings.Split(endpoints, ",")
	}
	if cfg.Token == "" && cfg.TokenFile == "" {
		cfg.Token = os.Getenv("KVD_TOKEN")
		cfg.TokenFile = os.Getenv("KVD_TOKEN_FILE")
	}
	if cfg.TLS != nil {
		return cfg, nil
	}
	f := kvd.TLSFiles{
		CA: os.Getenv("KVD_CA"), Cert: os.Getenv("KVD_CERT"),
		Key: os.Getenv("KVD_KEY"), ServerName: os.Getenv("KVD_SERVER_NAME"),
	}
	if f == (kvd.TLSFiles{}) && os.Getenv("KVD_TLS") != "1" {
		return cfg, nil
	}
	var err error
	cfg.TLS, err = LoadTLS(f)
	cfg.CAFile = cmp.Or(cfg.CAFile, f.CA)
	return cfg, err
}

// AwaitCredentials makes later calls of the Client and its views treat [kvd.ErrUnauthenticated] and
// [kvd.ErrOriginCredentials] like an outage: they log a warning, and wait until the credentials are renewed
// or their time is up. Call it once the credentials have worked, so that a mistake still fails at once.
func (c *Client) AwaitCredentials() { c.backend.awaitCredentials() }

// SecretFileWarning returns a warning if a token or private key file is accessible to other users,
// and "" otherwise.
func SecretFileWarning(file string) string { return conn.SecretFileWarning(file) }
