package auth

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// Mode selects whether requests require a token.
type Mode string

// Authentication modes.
const (
	ModeOff    Mode = "off"
	ModeTokens Mode = "tokens"
)

// Config configures authentication.
type Config struct {
	// Mode defaults to ModeOff, which gives full access to any client that can reach the node.
	Mode Mode
	// RootTokenFile contains a token with admin rights in all namespaces, as written by "kvctl
	// token generate". It is read at startup and must be accessible only to its owner.
	RootTokenFile string
	// PeerSecretFile contains the secret with which nodes authenticate each other in the absence of
	// TLS. It must be at least 32 bytes long and the same on every node.
	PeerSecretFile string
	// AllowPlaintext accepts tokens and peer credentials from other hosts without TLS.
	AllowPlaintext bool
	// Kubernetes lets service accounts authenticate.
	Kubernetes IssuerConfig
}

// minSecretBytes is the minimum length of the peer secret.
const minSecretBytes = 32

// Validate checks the authentication and TLS settings for a cluster of the given size.
func (a Config) Validate(tlsCfg TLSConfig, nodes int) error {
	if err := tlsCfg.validate(nodes); err != nil {
		return err
	}
	switch a.Mode {
	case ModeOff, "":
		if a.RootTokenFile != "" || a.PeerSecretFile != "" || a.AllowPlaintext || a.Kubernetes.URL != "" {
			return fmt.Errorf("token settings have no effect with --auth=%s; set --auth=%s or remove them", ModeOff,
				ModeTokens)
		}
	case ModeTokens:
		switch {
		case a.Kubernetes.URL != "" && !strings.HasPrefix(a.Kubernetes.URL, "https://"):
			return fmt.Errorf("invalid --auth-kubernetes %q: use a URL such as https://kubernetes.default.svc",
				a.Kubernetes.URL)
		case a.Kubernetes.URL != "" && a.Kubernetes.Audience == "":
			return fmt.Errorf("--auth-kubernetes requires --auth-audience")
		case a.PeerSecretFile != "" && tlsCfg.PeerCAFile != "":
			return fmt.Errorf("--auth-peer-secret-file and --tls-peer-ca are mutually exclusive")
		case nodes > 1 && a.PeerSecretFile == "" && tlsCfg.PeerCAFile == "":
			return fmt.Errorf("--auth=%s on a cluster of %d nodes requires --tls-peer-ca or --auth-peer-secret-file",
				ModeTokens, nodes)
		}
	default:
		return fmt.Errorf("invalid --auth %q: must be %s or %s", a.Mode, ModeOff, ModeTokens)
	}
	return nil
}

// ReadSecret reads a file that must not be accessible to other users; see pki.Exposed.
func ReadSecret(file string, read func(string) ([]byte, error)) ([]byte, error) {
	info, err := os.Stat(file)
	if err != nil {
		return nil, err
	}
	if pki.Exposed(info) {
		return nil, fmt.Errorf("%s is accessible to other users (mode %04o); run chmod 600 %s and replace the secret",
			file, info.Mode().Perm(), file)
	}
	b, err := read(file)
	if err != nil {
		return nil, err
	}
	return bytes.TrimSpace(b), nil
}

// loadRootToken reads RootTokenFile. It returns nil if none is configured.
func (a Config) loadRootToken() (*meta.Token, error) {
	if a.RootTokenFile == "" {
		return nil, nil
	}
	b, err := ReadSecret(a.RootTokenFile, parse.ReadText)
	if err != nil {
		return nil, err
	}
	id, secret, err := meta.ParseToken(string(b))
	if err != nil || id != meta.RootTokenID {
		return nil, fmt.Errorf("%s does not contain a root token; create one with kvctl token generate --file %s",
			a.RootTokenFile, a.RootTokenFile)
	}
	sum := sha256.Sum256(secret[:])
	return &meta.Token{Record: &kvdv1.TokenRecord{
		Info: &kvdv1.TokenInfo{
			Id: meta.RootTokenID, Name: meta.RootTokenID,
			Grants: []*kvdv1.Grant{{Namespace: meta.AnyNamespace, Admin: true}},
		},
		SecretSha256: sum[:],
	}}, nil
}

// loadPeerProof derives the credential that nodes send each other from PeerSecretFile, so that the
// secret itself is never transmitted. It returns "" if no file is configured.
func (a Config) loadPeerProof() (string, error) {
	if a.PeerSecretFile == "" {
		return "", nil
	}
	b, err := ReadSecret(a.PeerSecretFile, parse.ReadFile) // it may be binary
	if err != nil {
		return "", err
	}
	if len(b) < minSecretBytes {
		return "", fmt.Errorf("peer secret in %s is %d bytes long; use at least %d random bytes", a.PeerSecretFile,
			len(b), minSecretBytes)
	}
	h := hmac.New(sha256.New, b)
	_, _ = h.Write([]byte("kvd peer 1"))
	return hex.EncodeToString(h.Sum(nil)), nil
}
