package conn

import (
	"crypto/tls"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckPlaintext(t *testing.T) {
	for addr, want := range map[string]bool{
		"127.0.0.1:1": true, "127.9.9.9:1": true, "[::1]:1": true, "localhost:1": true, "[::ffff:127.0.0.1]:1": true,
		"10.0.0.1:1": false, "localhost.evil.example:1": false, "[fe80::1%eth0]:1": false, "nonsense": false,
		"0.0.0.0:1": false,
	} {
		require.Equal(t, want, isLoopback(addr), addr)
	}
	cfg := Config{Token: "t"}
	require.NoError(t, cfg.CheckPlaintext("127.0.0.1:1"))
	require.ErrorContains(t, cfg.CheckPlaintext("10.0.0.1:1"), "KVD_CA")
	cfg.AllowPlaintextToken = true
	require.NoError(t, cfg.CheckPlaintext("10.0.0.1:1"))
	cfg = Config{Token: "t", TLS: &tls.Config{}}
	require.NoError(t, cfg.CheckPlaintext("10.0.0.1:1"))
}
