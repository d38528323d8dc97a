package server

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
)

// A right in one namespace is none in another, whatever the names are.
func TestRights(t *testing.T) {
	tok := &meta.Token{Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{
		{Namespace: "r", Read: true}, {Namespace: "w", Write: true}, {Namespace: "rw", Read: true, Write: true}, {Namespace: "a", Admin: true},
	}}}}
	for ns, want := range map[string]meta.Right{"r": meta.RightRead, "w": meta.RightWrite, "rw": meta.RightRead | meta.RightWrite, "a": meta.RightRead | meta.RightWrite | meta.RightAdmin, "": 0, "*": 0, "r.": 0, "R": 0} {
		for _, r := range []meta.Right{meta.RightRead, meta.RightWrite, meta.RightAdmin} {
			require.Equal(t, want&r != 0, tok.Allows(r, ns), "%v in %q", r, ns)
		}
	}
	require.True(t, tok.AllowsAnywhere(meta.RightAdmin))
	require.False(t, (&caller{token: tok}).operator(), "admin in a namespace is not the operator")
	all := &meta.Token{Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{{Namespace: "*", Write: true}}}}}
	require.True(t, all.Allows(meta.RightWrite, "x"))
	require.False(t, all.Allows(meta.RightRead, "x"))
}

// Files with secrets are for their owner alone, and hold what they should.
func TestSecretFiles(t *testing.T) {
	dir := t.TempDir()
	file := func(content string, mode os.FileMode) string {
		f := filepath.Join(dir, "f")
		_ = os.Remove(f)
		require.NoError(t, os.WriteFile(f, []byte(content), mode))
		require.NoError(t, os.Chmod(f, mode))
		return f
	}
	root := tokenOf(meta.RootTokenID, "x")
	tok, err := AuthConfig{RootTokenFile: file(root+"\n", 0o600)}.loadRootToken()
	require.NoError(t, err)
	require.True(t, (&caller{token: tok}).operator())
	for words, f := range map[string]func() error{
		"mode 0640": func() error {
			_, err := AuthConfig{RootTokenFile: file(root, 0o640)}.loadRootToken()
			return err
		},
		"mode 0604": func() error {
			_, err := AuthConfig{PeerSecretFile: file(peerSecret, 0o604)}.loadPeerProof()
			return err
		},
		"no root token": func() error {
			_, err := AuthConfig{RootTokenFile: file(tokenOf("0123456789abcdef", "x"), 0o600)}.loadRootToken()
			return err
		},
		"kvctl token generate": func() error {
			_, err := AuthConfig{RootTokenFile: file("secret", 0o600)}.loadRootToken()
			return err
		},
		"no such file": func() error {
			_, err := AuthConfig{RootTokenFile: dir + "/none"}.loadRootToken()
			return err
		},
		"want at least 32": func() error {
			_, err := AuthConfig{PeerSecretFile: file("short", 0o600)}.loadPeerProof()
			return err
		},
	} {
		err := f()
		require.ErrorIs(t, err, ErrConfig)
		require.ErrorContains(t, err, words)
		require.NotContains(t, err.Error(), root[20:])
	}
	one, err := AuthConfig{PeerSecretFile: file(peerSecret, 0o600)}.loadPeerProof()
	require.NoError(t, err)
	two, err := AuthConfig{PeerSecretFile: file(peerSecret+"\n", 0o400)}.loadPeerProof()
	require.NoError(t, err)
	require.Equal(t, one, two)
	require.NotContains(t, one, peerSecret)
}

// Settings that would leave a door open, or mean nothing, are refused with a sentence.
func TestAuthSettings(t *testing.T) {
	base := testConfigs(t, 3, 1)[0]
	for words, change := range map[string]func(*Config){
		"want off or tokens":        func(c *Config) { c.Auth.Mode = "on" },
		"mean nothing":              func(c *Config) { c.Auth.RootTokenFile = "x" },
		"no way to know each other": func(c *Config) { c.Auth.Mode = AuthTokens },
		"leave the secret out": func(c *Config) {
			c.Auth = AuthConfig{Mode: AuthTokens, PeerSecretFile: "x"}
			c.TLS = TLSConfig{CertFile: "x", KeyFile: "x", PeerCAFile: "x"}
		},
		"without tls-cert":         func(c *Config) { c.TLS.PeerCAFile = "x" },
		"tls-cert without tls-key": func(c *Config) { c.TLS.CertFile = "x" },
		"without tls-peer-ca":      func(c *Config) { c.TLS = TLSConfig{CertFile: "x", KeyFile: "x"} },
		"want required or optional": func(c *Config) {
			c.TLS = TLSConfig{CertFile: "x", KeyFile: "x", PeerCAFile: "x", ClientCerts: "perhaps"}
		},
		"name the CAs": func(c *Config) {
			c.TLS = TLSConfig{CertFile: "x", KeyFile: "x", PeerCAFile: "x", ClientCerts: "optional"}
		},
	} {
		c := base
		change(&c)
		err := c.Validate()
		require.ErrorIs(t, err, ErrConfig, words)
		require.ErrorContains(t, err, words)
	}
	require.NoError(t, base.Validate())
	base.Auth = AuthConfig{Mode: AuthTokens, PeerSecretFile: "x"}
	require.NoError(t, base.Validate())
}
