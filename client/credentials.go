package client

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"os"
	"strings"

	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// TLSFiles names the PEM files for a client's TLS configuration.
type TLSFiles struct {
	// CA contains the trusted root certificates. The default is the system pool. To have a Client
	// reload it when it changes, also set Config.CAFile.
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
		var err error
		if cfg.RootCAs, err = conn.ReadCAs(f.CA); err != nil {
			return nil, err
		}
	}
	if (f.Cert == "") != (f.Key == "") {
		return nil, fmt.Errorf("%w: the client certificate and key must be set together", ErrInvalid)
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

// FromEnv fills the unset fields of cfg from environment variables:
//
//   - KVD_ENDPOINTS is a comma-separated list of endpoints. The default is 127.0.0.1:7400, where
//     "kvd dev" listens.
//   - KVD_TOKEN or KVD_TOKEN_FILE provides the token.
//   - KVD_CA, KVD_CERT, KVD_KEY and KVD_SERVER_NAME enable TLS; see [TLSFiles].
//   - KVD_TLS=1 enables TLS with the system's root certificates.
func FromEnv(cfg Config) (Config, error) {
	if len(cfg.Endpoints) == 0 {
		cfg.Endpoints = strings.Split(cmp.Or(os.Getenv("KVD_ENDPOINTS"), "127.0.0.1:7400"), ",")
	}
	if cfg.Token == "" && cfg.TokenFile == "" {
		cfg.Token = os.Getenv("KVD_TOKEN")
		cfg.TokenFile = os.Getenv("KVD_TOKEN_FILE")
	}
	if cfg.TLS != nil {
		return cfg, nil
	}
	f := TLSFiles{
		CA: os.Getenv("KVD_CA"), Cert: os.Getenv("KVD_CERT"),
		Key: os.Getenv("KVD_KEY"), ServerName: os.Getenv("KVD_SERVER_NAME"),
	}
	if f == (TLSFiles{}) && os.Getenv("KVD_TLS") != "1" {
		return cfg, nil
	}
	var err error
	cfg.TLS, err = LoadTLS(f)
	cfg.CAFile = cmp.Or(cfg.CAFile, f.CA)
	return cfg, err
}
