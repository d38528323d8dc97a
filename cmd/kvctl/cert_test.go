package main

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCert(t *testing.T) {
	t.Chdir(t.TempDir())
	run := func(args string) error {
		_, _, err := (&fakeNode{addr: "unused:1"}).run(t, nil, strings.Fields("cert "+args)...)
		return err
	}
	read := func(file string) []byte {
		b, err := os.ReadFile("certs/" + file)
		require.NoError(t, err)
		return b
	}
	for _, args := range []string{
		"node", "node a:7400", "node a;b", "node a --name ../x", "node a --expires 9999d", "node a --renew", "client alice",
	} {
		require.Equal(t, exitUsage, exitCode(run(args)), args)
		require.NoDirExists(t, "certs", args)
	}

	require.NoError(t, run("node old.example"))
	roots, token := x509.NewCertPool(), read("root.token")
	roots.AppendCertsFromPEM(read("ca.crt"))
	require.Equal(t, exitUsage, exitCode(run("node other.example")))
	require.NoError(t, run("node *.kvd.example ::1 --renew"))
	require.NoError(t, run("node --renew"))
	require.Equal(t, exitUsage, exitCode(run("client node --renew")))
	require.NoError(t, run("client a.kvd.example"))
	require.Equal(t, exitUsage, exitCode(run("node a --name a.kvd.example --renew")))
	require.Equal(t, token, read("node/root.token"))
	require.NoFileExists(t, "certs/a.kvd.example/root.token")

	verify := func(name, host string, usage x509.ExtKeyUsage) error {
		pair, err := tls.X509KeyPair(read(name+"/tls.crt"), read(name+"/tls.key"))
		require.NoError(t, err)
		_, err = pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host, KeyUsages: []x509.ExtKeyUsage{usage}})
		return err
	}
	require.NoError(t, verify("node", "old.example", x509.ExtKeyUsageServerAuth), "renewal must keep all hosts")
	require.NoError(t, verify("node", "a.kvd.example", x509.ExtKeyUsageServerAuth))
	require.NoError(t, verify("node", "::1", x509.ExtKeyUsageClientAuth))
	require.NoError(t, verify("a.kvd.example", "", x509.ExtKeyUsageClientAuth))
	require.Error(t, verify("a.kvd.example", "", x509.ExtKeyUsageServerAuth))
	require.Error(t, verify("a.kvd.example", "a.kvd.example", x509.ExtKeyUsageClientAuth),
		"a client must not pass as a peer")

	for _, secret := range []string{"ca.key", "root.token", "node/tls.key", "node/root.token"} {
		info, err := os.Stat("certs/" + secret)
		require.NoError(t, err)
		require.EqualValues(t, 0o600, info.Mode(), secret)
	}

	old := string(read("ca.crt"))
	require.Equal(t, exitUsage, exitCode(run("ca")))
	require.NoError(t, run("ca --renew"))
	require.NoError(t, run("node --renew"))
	require.Error(t, verify("node", "::1", x509.ExtKeyUsageClientAuth), "the new CA must sign")
	require.ErrorContains(t, run("ca --prune"), "certs/a.kvd.example still needs")
	require.Contains(t, string(read("node/ca.crt")), old)
	require.NoError(t, run("client a.kvd.example --renew"))
	require.NoError(t, run("ca --prune"))
	require.NotContains(t, string(read("node/ca.crt")), old)
	roots.AppendCertsFromPEM(read("a.kvd.example/ca.crt"))
	require.NoError(t, verify("node", "::1", x509.ExtKeyUsageClientAuth))

	// A missing ca.key, which the operator may keep offline, must not cause a new CA to be created.
	require.NoError(t, os.Remove("certs/ca.key"))
	require.Equal(t, exitUsage, exitCode(run("node b --name b")))
}

func TestCertCreatesTheFilesThatTheEnvironmentNames(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("KVD_CA", "certs/ca.crt")
	t.Setenv("KVD_TOKEN_FILE", "certs/root.token")
	node := &fakeNode{addr: "unused:1"}
	_, _, err := node.run(t, nil, "get", "k")
	require.ErrorContains(t, err, "no such file")
	_, _, err = node.run(t, nil, "cert", "node", "a.example")
	require.NoError(t, err)
	require.FileExists(t, "certs/ca.crt")
}

func TestCertDoesNotSpreadAReplacedRootToken(t *testing.T) {
	copies := []string{"certs/root.token", "certs/node/root.token", "certs/b/root.token"}
	run := func(args string) error {
		_, _, err := (&fakeNode{addr: "unused:1"}).run(t, nil, strings.Fields(args)...)
		return err
	}
	read := func(file string) string {
		b, err := os.ReadFile(file)
		require.NoError(t, err)
		return string(b)
	}
	for _, replaced := range copies {
		t.Chdir(t.TempDir())
		require.NoError(t, run("cert node a"))
		require.NoError(t, run("cert node b --name b"))
		old := read(replaced)
		require.NoError(t, os.Remove(replaced))
		require.NoError(t, run("token generate --file "+replaced))
		require.ErrorContains(t, run("cert node --renew"), "the same root token", replaced)
		require.ErrorContains(t, run("cert node c --name c"), "the same root token", replaced)
		require.NotEqual(t, old, read(replaced))

		for _, file := range copies {
			require.NoError(t, os.Remove(file))
		}
		require.NoError(t, run("cert node --renew"))
		require.NoError(t, run("cert node --renew --name b"))
		for _, file := range copies {
			require.NotEqual(t, old, read(file))
			require.Equal(t, read(copies[0]), read(file))
		}
	}
}
