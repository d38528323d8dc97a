package core

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func testTLS() *tls.Config { return &tls.Config{MinVersion: tls.VersionTLS13} }

// authority keeps the files of a CA and of the certificates that it signs.
type authority struct {
	t   testing.TB
	dir string
	ca  *testutil.CA
}

func newAuthority(t testing.TB) *authority {
	a := &authority{t: t, dir: t.TempDir(), ca: testutil.NewCA(t, "ca")}
	a.write("ca.pem", a.ca.PEM)
	return a
}

// sign creates a certificate and key and writes them to name.pem and name.key.
func (a *authority) sign(name string, hosts []string) {
	cert, key := a.ca.Issue(name, time.Now().Add(time.Hour), hosts...)
	a.write(name+".pem", cert)
	a.write(name+".key", key)
}

func (a *authority) write(name string, b []byte) {
	require.NoError(a.t, os.WriteFile(a.path(name), b, 0o600))
}

func (a *authority) path(name string) string { return filepath.Join(a.dir, name) }

// server returns a server configuration that requires client certificates.
func (a *authority) server() *tls.Config {
	a.sign("node", []string{"127.0.0.1", "node.test"})
	pair, err := tls.LoadX509KeyPair(a.path("node.pem"), a.path("node.key"))
	require.NoError(a.t, err)
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(a.ca.PEM)
	return &tls.Config{
		MinVersion:   tls.VersionTLS13,
		Certificates: []tls.Certificate{pair},
		ClientCAs:    pool,
		ClientAuth:   tls.RequireAndVerifyClientCert,
	}
}

// Mutual TLS covers both gRPC and the tcp transport.
func TestTLS(t *testing.T) {
	a := newAuthority(t)
	a.sign("client", nil)
	server := a.server()
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{
		Nodes: 3, Shards: 2, Server: []grpc.ServerOption{grpc.Creds(credentials.NewTLS(server))},
		Targets: func(*clienttest.Node) []rdma.Provider { return []rdma.Provider{tcp.Provider{ServerTLS: server}} },
	})}
	files := kvd.TLSFiles{CA: a.path("ca.pem"), Cert: a.path("client.pem"), Key: a.path("client.key")}
	both, err := LoadTLS(files)
	require.NoError(t, err)
	f.c = f.dial(t, nil, func(c *Config) {
		c.Providers, c.TLS, c.RequireTLS, c.HostID = nil, both, true, "elsewhere"
	})
	f.ready(t)
	f.Put(theKey, "secret")
	_, err = f.get(t, theKey) // loads the index table
	require.NoError(t, err)
	s := f.during(func() { f.want(t, theKey, "secret") })
	require.EqualValues(t, 1, gets(s, kvd.Linearizable, "tcp"))
	_, err = f.c.Put(ctxFor(t, time.Minute), []byte("k"), []byte("v"))
	require.NoError(t, err)

	named := files
	named.ServerName = "node.test"
	c := f.dial(t, nil, func(c *Config) { c.Providers, c.TLS, c.HostID = nil, mustTLS(t, named), "elsewhere" })
	require.Equal(t, "tcp", c.Stats().Peers[0].Transport)
}

// Both gRPC and the tcp transport trust what the CA file has when they connect.
func TestCAFileIsReloaded(t *testing.T) {
	old, next := newAuthority(t), newAuthority(t)
	server := next.server()
	server.ClientAuth = tls.NoClientCert
	f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{
		Nodes: 1, Shards: 1, Server: []grpc.ServerOption{grpc.Creds(credentials.NewTLS(server))},
		Targets: func(*clienttest.Node) []rdma.Provider { return []rdma.Provider{tcp.Provider{ServerTLS: server}} },
	})}
	loaded := mustTLS(t, kvd.TLSFiles{CA: old.path("ca.pem")})
	old.write("ca.pem", next.ca.PEM)
	c := f.dial(t, nil, func(c *Config) {
		c.Providers, c.TLS, c.HostID = nil, loaded, "elsewhere"
		c.CAFile = old.path("ca.pem")
	})
	require.Equal(t, "tcp", c.Stats().Peers[0].Transport)
}

func TestTLSMisconfigured(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := newAuthority(t)
		a.sign("client", nil)
		files := kvd.TLSFiles{CA: a.path("ca.pem"), Cert: a.path("client.pem"), Key: a.path("client.key")}
		f := clienttest.NewCluster(t,
			clienttest.Options{Nodes: 1, Shards: 1, Server: []grpc.ServerOption{grpc.Creds(credentials.NewTLS(a.server()))}})
		other := newAuthority(t)
		for name, c := range map[string]struct {
			tls   func() *tls.Config
			words string
		}{
			"no TLS": {func() *tls.Config { return nil }, "TLS"},
			"wrong CA": {func() *tls.Config {
				return mustTLS(t, kvd.TLSFiles{CA: other.path("ca.pem"), Cert: files.Cert, Key: files.Key})
			}, "unknown authority"},
			"wrong server name": {func() *tls.Config {
				f := files
				f.ServerName = "wrong.test"
				return mustTLS(t, f)
			}, "wrong.test"},
			"no client certificate": {func() *tls.Config { return mustTLS(t, kvd.TLSFiles{CA: files.CA}) }, "TLS"},
		} {
			_, err := Dial(context.Background(),
				Config{Config: kvd.Config{Endpoints: []string{f.Nodes[0].Addr}, TLS: c.tls(), Dialer: clienttest.Network.Dial}})
			require.True(t, errors.Is(err, kvd.ErrUnavailable) || errors.Is(err, kvd.ErrDenied), "%s: %v", name, err)
			require.Contains(t, err.Error(), c.words, name)
			require.NotContains(t, err.Error(), "\n", name)
		}
	})
}

func mustTLS(t testing.TB, f kvd.TLSFiles) *tls.Config {
	cfg, err := LoadTLS(f)
	require.NoError(t, err)
	return cfg
}

func TestLoadTLS(t *testing.T) {
	a := newAuthority(t)
	a.sign("client", nil)
	a.sign("other", nil)
	a.write("empty", nil)
	for _, f := range []kvd.TLSFiles{
		{CA: a.path("none")}, {CA: a.path("empty")}, {Cert: a.path("client.pem")}, {Key: a.path("client.key")},
		{Cert: a.path("none"), Key: a.path("client.key")}, {Cert: a.path("client.pem"), Key: a.path("other.key")},
	} {
		_, err := LoadTLS(f)
		require.ErrorIs(t, err, kvd.ErrInvalid, "%+v", f)
	}
	cfg := mustTLS(t, kvd.TLSFiles{Cert: a.path("client.pem"), Key: a.path("client.key")})
	serial := func() *big.Int {
		pair, err := cfg.GetClientCertificate(nil)
		require.NoError(t, err)
		return pair.Leaf.SerialNumber
	}
	first := serial()
	a.write("client.key", []byte("half a key")) // simulates a partially written key file
	require.Equal(t, first, serial())
	a.sign("client", nil)
	require.NoError(t, os.Chtimes(a.path("client.pem"), time.Time{}, time.Now().Add(time.Minute)))
	require.NotEqual(t, first, serial())
}

// RequireTLS disables unencrypted transports unless AllowPlaintextReads is set.
func TestRequireTLS(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		a := newAuthority(t)
		a.sign("client", nil)
		for _, allow := range []bool{false, true} {
			f := &fixture{Cluster: clienttest.NewCluster(t, clienttest.Options{
				Nodes: 3, Shards: 1, Server: []grpc.ServerOption{grpc.Creds(credentials.NewTLS(a.server()))},
			})}
			f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
			f.c = f.dial(t, f.net, func(c *Config) {
				c.TLS = mustTLS(t, kvd.TLSFiles{CA: a.path("ca.pem"), Cert: a.path("client.pem"), Key: a.path("client.key")})
				c.RequireTLS, c.AllowPlaintextReads = true, allow
			})
			f.ready(t)
			f.Put(theKey, "value")
			f.want(t, theKey, "value")
			p := f.c.Stats().Peers[0]
			if allow {
				require.Equal(t, "fake", p.Transport)
				continue
			}
			require.Equal(t, kvd.TransportGRPC, p.Transport)
			require.Contains(t, p.Reason, "plain text")
			require.EqualValues(t, 3, fallbacks(f.c.Stats(), "fake", "plaintext"))
			require.Empty(t, f.net.Conns)
		}
		_, err := Dial(context.Background(), Config{Config: kvd.Config{Endpoints: []string{"127.0.0.1:1"}, RequireTLS: true}})
		require.ErrorIs(t, err, kvd.ErrInvalid)
	})
}

// tokenChecker makes a fake node require a token.
type tokenChecker struct {
	mu      sync.Mutex
	token   string
	calls   int
	missing bool // some call carried no token
}

func (w *tokenChecker) check(ctx context.Context) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.calls++
	md, _ := metadata.FromIncomingContext(ctx)
	got := md.Get("authorization")
	w.missing = w.missing || len(got) == 0
	if len(got) != 1 || got[0] != "Bearer "+w.token {
		return clienttest.FailWith(codes.Unauthenticated, &kvdv1.ErrorDetail{
			Reason: kvdv1.ErrorDetail_REASON_UNAUTHENTICATED,
		})
	}
	return nil
}

func (w *tokenChecker) set(token string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.token, w.calls = token, 0
}

// Every call carries the token, a rejected token fails promptly with ErrDenied, and an updated
// token file takes effect.
func TestTokenFile(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		w := &tokenChecker{token: "kvd_1_a"}
		f := &fixture{
			Cluster: clienttest.NewCluster(t, clienttest.Options{Nodes: 3, Shards: 1, Server: clienttest.Intercept(w.check)}),
		}
		f.net = &clienttest.Net{Cluster: f.Cluster, Transport: "fake"}
		file := filepath.Join(t.TempDir(), "token")
		write := func(text string, age time.Duration) {
			require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
			require.NoError(t, os.Chtimes(file, time.Time{}, time.Now().Add(-age)))
		}
		write("kvd_1_a\n", time.Hour)
		f.c = f.dial(t, f.net, func(c *Config) { c.TokenFile = file })
		f.ready(t)
		ctx := ctxFor(t, 20*time.Second)
		f.Put(theKey, "value")
		f.want(t, theKey, "value")

		w.set("kvd_2_b") // revoke the token and close its sessions
		end := func() {
			for _, s := range layersOf(f.c).Cluster.Members.Sessions() {
				s.Fail(errSessionClosed)
			}
		}
		end()
		testutil.Eventually(t, "the sessions to end", func() bool {
			return len(layersOf(f.c).Cluster.Members.Sessions()) == 0
		})
		began := time.Now()
		_, err := f.c.Get(ctx, []byte(theKey))
		require.ErrorIs(t, err, kvd.ErrDenied)
		_, err = f.c.Get(ctx, []byte(theKey), WithConsistency(kvd.Stale))
		require.ErrorIs(t, err, kvd.ErrDenied)
		for _, err := range f.c.List(ctx, nil) {
			require.ErrorIs(t, err, kvd.ErrDenied)
		}
		_, err = f.c.Put(ctx, []byte(theKey), []byte("value"))
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.Less(t, time.Since(began), 5*time.Second)
		_, err = Dial(ctx, Config{Config: kvd.Config{
			Endpoints: f.Endpoints(),
			Token:     "kvd_1_a",
			Dialer:    clienttest.Network.Dial,
		}})
		require.ErrorIs(t, err, kvd.ErrDenied)
		require.NotContains(t, err.Error(), "kvd_1_a")
		w.mu.Lock()
		require.Less(t, w.calls, 60, "denied calls must not be retried indefinitely")
		w.mu.Unlock()

		write("", 30*time.Minute) // the token file is briefly empty while it is rewritten
		write("kvd_2_b", 0)
		f.ready(t)
		_, err = f.c.Put(ctx, []byte(theKey), []byte("new"))
		require.NoError(t, err)
		f.want(t, theKey, "new")
		require.False(t, w.missing)
	})
}

func TestInvalidCredentials(t *testing.T) {
	dir := t.TempDir()
	empty, odd := filepath.Join(dir, "empty"), filepath.Join(dir, "odd")
	require.NoError(t, os.WriteFile(empty, []byte(" \n"), 0o600))
	require.NoError(t, os.WriteFile(odd, []byte("kvd_1 hidden"), 0o600))
	for words, cfg := range map[string]kvd.Config{
		"AllowPlaintextToken": {Token: "t", Endpoints: []string{"10.1.2.3:7400"}},
		"node.example:7400":   {Token: "t", Endpoints: []string{"127.0.0.1:1", "node.example:7400"}},
		"both a token":        {Token: "t", TokenFile: empty},
		"no such file":        {TokenFile: filepath.Join(dir, "none")},
		"is empty":            {TokenFile: empty},
		"byte 5":              {TokenFile: odd},
		"byte 1":              {Token: "t\nx"},
	} {
		if cfg.Endpoints == nil {
			cfg.Endpoints = []string{"127.0.0.1:1"}
		}
		_, err := Dial(context.Background(), Config{Config: cfg})
		require.ErrorIs(t, err, kvd.ErrInvalid, words)
		require.Contains(t, err.Error(), words)
		require.NotContains(t, err.Error(), "hidden")
	}

}

func TestFromEnv(t *testing.T) {
	a := newAuthority(t)
	t.Setenv("KVD_ENDPOINTS", "")
	cfg, err := FromEnv(Config{})
	require.NoError(t, err)
	require.Empty(t, cfg.Endpoints)
	require.Nil(t, cfg.TLS)
	t.Setenv("KVD_ENDPOINTS", "a:1,b:2")
	t.Setenv("KVD_TOKEN", "t")
	t.Setenv("KVD_CA", a.path("ca.pem"))
	t.Setenv("KVD_SERVER_NAME", "node.test")
	cfg, err = FromEnv(Config{})
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, cfg.Endpoints)
	require.Equal(t, "t", cfg.Token)
	require.Equal(t, "node.test", cfg.TLS.ServerName)
	cfg, err = FromEnv(Config{Config: kvd.Config{Endpoints: []string{"c:3"}, TokenFile: "f", TLS: testTLS()}})
	require.NoError(t, err)
	require.Equal(t, Config{Config: kvd.Config{Endpoints: []string{"c:3"}, TokenFile: "f", TLS: cfg.TLS}}, cfg)
	require.Empty(t, cfg.TLS.ServerName)
	t.Setenv("KVD_CA", a.path("none"))
	_, err = FromEnv(Config{})
	require.ErrorIs(t, err, kvd.ErrInvalid)
}
