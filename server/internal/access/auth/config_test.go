package auth

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// Secret files must be private and well-formed, and errors must not reveal their content.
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
	tok, err := Config{RootTokenFile: file(root+"\n", 0o600)}.loadRootToken()
	require.NoError(t, err)
	require.True(t, Principal{Token: tok}.IsOperator())
	for words, f := range map[string]func() error{
		"mode 0640": func() error {
			_, err := Config{RootTokenFile: file(root, 0o640)}.loadRootToken()
			return err
		},
		"mode 0604": func() error {
			_, err := Config{PeerSecretFile: file(peerSecret, 0o604)}.loadPeerProof()
			return err
		},
		"root token": func() error {
			_, err := Config{RootTokenFile: file(tokenOf("0123456789abcdef", "x"), 0o600)}.loadRootToken()
			return err
		},
		"kvctl token generate": func() error {
			_, err := Config{RootTokenFile: file("secret", 0o600)}.loadRootToken()
			return err
		},
		"32": func() error {
			_, err := Config{PeerSecretFile: file("short", 0o600)}.loadPeerProof()
			return err
		},
	} {
		err := f()
		require.ErrorContains(t, err, words)
		require.NotContains(t, err.Error(), root[20:])
	}
	_, err = Config{RootTokenFile: dir + "/none"}.loadRootToken()
	require.ErrorIs(t, err, os.ErrNotExist)
	one, err := Config{PeerSecretFile: file(peerSecret, 0o600)}.loadPeerProof()
	require.NoError(t, err)
	two, err := Config{PeerSecretFile: file(peerSecret+"\n", 0o400)}.loadPeerProof()
	require.NoError(t, err)
	require.Equal(t, one, two)
	require.NotContains(t, one, peerSecret)
}

const peerSecret = "a peer secret for tests that is longer than 32 bytes"

func tokenOf(id, seed string) string {
	return fmt.Sprintf("kvd_%s_%x", id, sha256.Sum256([]byte(seed)))
}

func TestValidate(t *testing.T) {
	withSecret := Config{Mode: ModeTokens, PeerSecretFile: "x"}
	withCA := func(clientCerts string) TLSConfig {
		return TLSConfig{CertFile: "x", KeyFile: "x", PeerCAFile: "x", ClientCerts: clientCerts}
	}
	for _, tc := range []struct {
		flag string // the flag that the error must name
		auth Config
		tls  TLSConfig
	}{
		{flag: "--auth ", auth: Config{Mode: "on"}, tls: TLSConfig{}},
		{flag: "--auth=", auth: Config{RootTokenFile: "x"}, tls: TLSConfig{}},
		{flag: "--auth-peer-secret-file", auth: Config{Mode: ModeTokens}, tls: TLSConfig{}},
		{flag: "--auth-peer-secret-file", auth: withSecret, tls: withCA("")},
		{flag: "--tls-cert", auth: Config{}, tls: TLSConfig{PeerCAFile: "x"}},
		{flag: "--tls-key", auth: Config{}, tls: TLSConfig{CertFile: "x"}},
		{flag: "--tls-peer-ca", auth: Config{}, tls: TLSConfig{CertFile: "x", KeyFile: "x"}},
		{flag: "--tls-client-certs", auth: Config{}, tls: withCA("perhaps")},
		{flag: "--tls-client-ca", auth: Config{}, tls: withCA("optional")},
	} {
		require.ErrorContains(t, tc.auth.Validate(tc.tls, 3), tc.flag)
	}
	require.NoError(t, Config{}.Validate(TLSConfig{}, 3))
	require.NoError(t, withSecret.Validate(TLSConfig{}, 3))
}
