package pki

import (
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func writeFile(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file.pem")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func newCA(t *testing.T) (cert, key string) {
	ca, err := NewCA()
	require.NoError(t, err)
	return string(ca.Cert), string(ca.Key)
}

func fromWindows(text string) string { return "\uFEFF" + strings.ReplaceAll(text, "\n", "\r\n") }

func TestAddCAsReadsTheWholeBundle(t *testing.T) {
	a, _ := newCA(t)
	b, _ := newCA(t)
	want := x509.NewCertPool()
	require.True(t, want.AppendCertsFromPEM([]byte(a+b)))
	for name, bundle := range map[string]string{
		"from Windows":     fromWindows(a + b),
		"two from Windows": fromWindows(a) + fromWindows(b),
		"comments":         "# Zertifikat f\xfcr a\n" + a + "\nsubject=b\n" + b,
		"no final newline": a + strings.TrimSpace(b),
	} {
		pool := x509.NewCertPool()
		require.NoError(t, AddCAs(pool, writeFile(t, bundle)), name)
		require.True(t, want.Equal(pool), name)
	}
}

func TestAddCAsRefusesADamagedBundle(t *testing.T) {
	a, _ := newCA(t)
	b, _ := newCA(t)
	for name, damaged := range map[string]string{
		"indented":       "  " + strings.ReplaceAll(b, "\n", "\n  "),
		"on one line":    strings.ReplaceAll(b, "\n", " "),
		"without an end": b[:len(b)/2],
		"without a head": b[len(b)/2:],
	} {
		err := AddCAs(x509.NewCertPool(), writeFile(t, a+damaged))
		require.ErrorContains(t, err, "2 PEM blocks, of which only 1", name)
	}
}

func TestLoadKeyPair(t *testing.T) {
	cert, key := newCA(t)
	certFile := writeFile(t, fromWindows(cert))
	_, err := LoadKeyPair(certFile, writeFile(t, fromWindows(key)))
	require.NoError(t, err)

	_, err = LoadKeyPair(certFile, writeFile(t, strings.ReplaceAll(key, "PRIVATE", "ENCRYPTED PRIVATE")))
	require.ErrorContains(t, err, "passphrase")

	der, _ := pem.Decode([]byte(cert))
	_, err = LoadKeyPair(writeFile(t, string(der.Bytes)), writeFile(t, key))
	require.ErrorContains(t, err, "PEM format")
}
