package core

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// LoadTLS builds a TLS configuration from files.
func LoadTLS(f kvd.TLSFiles) (*tls.Config, error) {
	if err := checkSize("server name", f.ServerName); err != nil {
		return nil, err
	}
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
	var errs []error
	path := func(variable string) string {
		path, err := parse.Env(variable, parse.Path)
		errs = append(errs, err)
		return path
	}
	var err error
	if len(cfg.Endpoints) == 0 {
		cfg.Endpoints, err = parse.Env("KVD_ENDPOINTS", parse.Words)
		errs = append(errs, err)
	}
	if cfg.Token == "" && cfg.TokenFile == "" {
		cfg.Token = os.Getenv("KVD_TOKEN")
		cfg.TokenFile = path("KVD_TOKEN_FILE")
	}
	var files kvd.TLSFiles
	var useTLS bool
	if cfg.TLS == nil {
		files = kvd.TLSFiles{
			CA:         path("KVD_CA"),
			Cert:       path("KVD_CERT"),
			Key:        path("KVD_KEY"),
			ServerName: os.Getenv("KVD_SERVER_NAME"),
		}
		useTLS, err = parse.Env("KVD_TLS", parse.Bool)
		errs = append(errs, err)
	}
	if err := errors.Join(errs...); err != nil {
		return cfg, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if !useTLS && files == (kvd.TLSFiles{}) {
		return cfg, nil
	}
	cfg.TLS, err = LoadTLS(files)
	cfg.CAFile = cmp.Or(cfg.CAFile, files.CA)
	return cfg, err
}

// AwaitCredentials makes later calls of the Client and its views treat [kvd.ErrUnauthenticated] and
// [kvd.ErrOriginCredentials] like an outage: they log a warning, and wait until the credentials are renewed
// or their time is up. Call it once the credentials have worked, so that a mistake still fails at once.
func (c *Client) AwaitCredentials() { c.backend.awaitCredentials() }

// SecretFileWarning returns a warning if a token or private key file is accessible to other users,
// and "" otherwise.
func SecretFileWarning(file string) string { return conn.SecretFileWarning(file) }
