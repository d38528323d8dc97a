package server

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net"
	"os"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// Mode selects whether requests require a token.
type AuthMode string

// Authentication modes.
const (
	AuthOff    AuthMode = "off"
	AuthTokens AuthMode = "tokens"
)

// Config configures authentication.
type AuthConfig struct {
	// Mode defaults to ModeOff, which gives full access to any client that can reach the node.
	Mode AuthMode
	// RootTokenFile contains a token with admin rights in all namespaces, as written by "kvctl
	// token generate". It is read at startup and must be accessible only to its owner.
	RootTokenFile string
	// PeerSecretFile contains the secret with which nodes authenticate each other in the absence of
	// TLS. It must be at least 32 bytes long and the same on every node.
	PeerSecretFile string
	// AllowPlaintext accepts tokens and peer credentials from other hosts without TLS.
	AllowPlaintext bool
}

// minSecretBytes is the minimum length of the peer secret.
const minSecretBytes = 32

func (c Config) validateAuth() error {
	nodes := max(1, len(c.Peers))
	if err := c.TLS.validate(nodes); err != nil {
		return err
	}
	switch a := c.Auth; a.Mode {
	case AuthOff, "":
		if a.RootTokenFile != "" || a.PeerSecretFile != "" || a.AllowPlaintext {
			return fmt.Errorf("token settings have no effect with --auth=%s; set --auth=%s or remove them", AuthOff, AuthTokens)
		}
	case AuthTokens:
		switch {
		case a.PeerSecretFile != "" && c.TLS.PeerCAFile != "":
			return fmt.Errorf("--auth-peer-secret-file and --tls-peer-ca are mutually exclusive")
		case nodes > 1 && a.PeerSecretFile == "" && c.TLS.PeerCAFile == "":
			return fmt.Errorf("--auth=%s on a cluster of %d nodes requires --tls-peer-ca or --auth-peer-secret-file", AuthTokens, nodes)
		}
	default:
		return fmt.Errorf("invalid --auth %q: must be %s or %s", a.Mode, AuthOff, AuthTokens)
	}
	return nil
}

// readSecret reads a file that must be accessible only to its owner.
func readSecret(file string) ([]byte, error) {
	info, err := os.Stat(file)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrConfig, err)
	}
	if mode := info.Mode().Perm(); mode&0o077 != 0 {
		return nil, fmt.Errorf("%w: %s is accessible to other users (mode %04o); run chmod 600 %s and replace the secret", ErrConfig, file, mode, file)
	}
	b, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrConfig, err)
	}
	return bytes.TrimSpace(b), nil
}

// LoadRootToken reads RootTokenFile. It returns nil if none is configured.
func (a AuthConfig) loadRootToken() (*meta.Token, error) {
	if a.RootTokenFile == "" {
		return nil, nil
	}
	b, err := readSecret(a.RootTokenFile)
	if err != nil {
		return nil, err
	}
	id, secret, err := meta.ParseToken(string(b))
	if err != nil || id != meta.RootTokenID {
		return nil, fmt.Errorf("%w: %s does not contain a root token; create one with kvctl token generate --file %s", ErrConfig, a.RootTokenFile, a.RootTokenFile)
	}
	sum := sha256.Sum256(secret[:])
	return &meta.Token{Record: &kvdv1.TokenRecord{
		Info:         &kvdv1.TokenInfo{Id: meta.RootTokenID, Name: meta.RootTokenID, Grants: []*kvdv1.Grant{{Namespace: meta.AnyNamespace, Admin: true}}},
		SecretSha256: sum[:],
	}}, nil
}

// loadPeerProof derives the credential that nodes send each other from PeerSecretFile, so that the
// secret itself is never transmitted. It returns "" if no file is configured.
func (a AuthConfig) loadPeerProof() (string, error) {
	if a.PeerSecretFile == "" {
		return "", nil
	}
	b, err := readSecret(a.PeerSecretFile)
	if err != nil {
		return "", err
	}
	if len(b) < minSecretBytes {
		return "", fmt.Errorf("%w: peer secret in %s is %d bytes long; use at least %d random bytes", ErrConfig, a.PeerSecretFile, len(b), minSecretBytes)
	}
	h := hmac.New(sha256.New, b)
	_, _ = h.Write([]byte("kvd peer 1"))
	return hex.EncodeToString(h.Sum(nil)), nil
}

// warnOfOpenDoors tells, once and loudly, what anyone may do, and where nobody may do
// anything.
func (n *Node) warnOfOpenDoors() {
	if n.auth.mode == AuthTokens && n.cfg.Bootstrap && n.cfg.Auth.RootTokenFile == "" {
		n.log.Warn("auth by tokens without a root token: unless this cluster has an operator's token already, nobody can do anything here, nor make a token, until nodes are started with auth-root-token-file")
	}
	tcp, ok := n.listener.Addr().(*net.TCPAddr)
	if !ok || tcp.IP.IsLoopback() {
		return
	}
	if n.auth.mode != AuthTokens {
		n.log.Warn("ANYONE WHO REACHES THIS NODE MAY READ AND WRITE EVERYTHING: auth is off and it listens beyond loopback; set auth to tokens, or keep it on a network that you trust", "listen", n.cfg.ListenAddr)
	}
	if n.auth.mode == AuthTokens && n.auth.tls == nil && n.cfg.Auth.AllowPlaintext {
		n.log.Warn("tokens are taken over plain text, where whoever sees the network can read them: set up TLS", "listen", n.cfg.ListenAddr)
	}
}
