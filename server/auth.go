package server

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/kvd-io/kvd/server/internal/access/auth"
)

type (
	// AuthConfig configures token authentication and the peer secret.
	AuthConfig = auth.Config
	// TLSConfig names a node's certificate, key and CA files.
	TLSConfig = auth.TLSConfig
	// TLS holds a node's certificate and CAs and reloads them when their files change.
	TLS = auth.TLS
)

// Authentication modes.
const (
	AuthOff    = auth.ModeOff
	AuthTokens = auth.ModeTokens
)

// LoadTLS loads the files named by cfg. It returns nil if TLS is disabled. Errors wrap ErrConfig.
func LoadTLS(cfg TLSConfig, log *slog.Logger) (*TLS, error) {
	t, err := auth.LoadTLS(cfg, log)
	if err != nil {
		return nil, configError(err)
	}
	return t, nil
}

func loadCredentials(cfg Config) (auth.Credentials, error) {
	creds, err := auth.LoadCredentials(cfg.Auth, cfg.TLS, cfg.Logger)
	if err != nil {
		return auth.Credentials{}, configError(err)
	}
	mayBootstrap := cfg.BootstrapExpect > 0 || len(cfg.Join) == 0
	if cfg.Auth.Mode == AuthTokens && mayBootstrap && creds.RootToken == nil {
		cfg.Logger.Warn("token authentication is enabled without a root token; a new cluster needs --auth-root-token-file")
	}
	return creds, nil
}

// recordRootToken fails if the node's root token is one that has been replaced.
func (n *Node) recordRootToken() error {
	err := auth.RecordRootToken(n.cfg.FS, n.cfg.DataDir, n.creds.RootToken, n.log)
	if errors.Is(err, auth.ErrRootTokenReplaced) {
		return configError(fmt.Errorf("load %s: %w", n.cfg.Auth.RootTokenFile, err))
	}
	return err
}
