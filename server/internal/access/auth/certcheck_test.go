package auth

import (
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestUnusableCertificate(t *testing.T) {
	must := func(p pki.KeyPair, err error) pki.KeyPair {
		require.NoError(t, err)
		return p
	}
	ca, dir := must(pki.NewCA()), t.TempDir()
	cfg := TLSConfig{CertFile: dir + "/cert", KeyFile: dir + "/key", PeerCAFile: dir + "/ca"}
	testutil.ReplaceFile(t, cfg.PeerCAFile, ca.Cert)
	start := func(p pki.KeyPair) (*TLS, error) {
		testutil.ReplaceFile(t, cfg.CertFile, p.Cert)
		testutil.ReplaceFile(t, cfg.KeyFile, p.Key)
		files, err := LoadTLS(cfg, slog.New(slog.DiscardHandler))
		if err != nil {
			return nil, err
		}
		return files, files.SetAddress("kvd1:7400")
	}
	running, err := start(must(pki.Issue(ca, "good", time.Hour, "kvd1")))
	require.NoError(t, err)
	for name, pair := range map[string]pki.KeyPair{
		"expired":     must(pki.Issue(ca, "bad", -time.Minute, "kvd1")),
		"wrong host":  must(pki.Issue(ca, "bad", time.Hour, "kvd2")),
		"wrong usage": must(pki.Issue(ca, "bad", time.Hour)),
	} {
		_, err := start(pair)
		require.ErrorIs(t, err, errUnusableCert, name)
		require.Equal(t, "good", running.material().leaf.Subject.CommonName, "%s: must not be reloaded", name)
	}
	_, err = start(must(pki.Issue(ca, "bad", time.Hour, "kvd2")))
	require.ErrorContains(t, err, "pass --advertise")
	require.ErrorContains(t, err, "--renew kvd1")
	_, err = start(must(pki.Issue(must(pki.NewCA()), "other CA", time.Hour, "kvd1")))
	require.ErrorIs(t, err, errUnusableCert)
}
