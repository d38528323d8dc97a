package client_test

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestIdentity(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		c := f.dial(client.Config{})
		require.Equal(t, "default", c.Namespace())
		require.Empty(t, c.Origin())
		require.True(t, c.Writable())

		dataset := f.dataset("a")
		require.Equal(t, bucketURL, dataset.Origin())
		require.Equal(t, "data/", dataset.Prefix())
		require.False(t, dataset.Writable())
	})
}

func TestDialErrors(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		for name, test := range map[string]struct {
			cfg  client.Config
			want error
		}{
			"unknown namespace":        {client.Config{Namespace: "misspelled"}, client.ErrUnknownNamespace},
			"other cluster":            {client.Config{ClusterID: strings.Repeat("0", 32)}, client.ErrWrongCluster},
			"name too long for a node": {client.Config{ClientName: strings.Repeat("x", 257)}, client.ErrInvalid},
			"TLS required but not set": {client.Config{RequireTLS: true}, client.ErrInvalid},
			"RDMA required of gRPC":    {client.Config{RequireRDMA: true}, client.ErrInvalid},
		} {
			require.ErrorIs(t, errorOf(client.Dial(t.Context(), f.reach(test.cfg))), test.want, name)
		}
	})
}

func TestTimeoutsOfDial(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		cfg := client.Config{
			Endpoints:      []string{"127.0.0.1:7400"},
			Transport:      "grpc",
			DialTimeout:    3 * time.Second,
			ConnectTimeout: 100 * time.Millisecond,
		}
		began := time.Now()
		firstAttempt := make(chan time.Duration, 1)
		cfg.Dialer = func(ctx context.Context, _ string) (net.Conn, error) {
			<-ctx.Done()
			select {
			case firstAttempt <- time.Since(began):
			default:
			}
			return nil, ctx.Err()
		}
		require.ErrorIs(t, errorOf(client.Dial(t.Context(), cfg)), client.ErrUnavailable)
		require.Equal(t, cfg.DialTimeout, time.Since(began))
		require.Equal(t, cfg.ConnectTimeout, <-firstAttempt)
	})
}

func TestCallTimeout(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		const timeout = 2 * time.Second
		c := f.dial(client.Config{CallTimeout: timeout})
		f.cluster.Stop()
		began := time.Now()
		require.ErrorIs(t, errorOf(c.Get(t.Context(), []byte("k"))), context.DeadlineExceeded)
		require.WithinDuration(t, began.Add(timeout), time.Now(), timeout/10)
	})
}

func TestMaxAge(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		const maxAge = 2 * time.Second
		f.bucket.Put("data/a", []byte("old"))
		c := f.dial(client.Config{Namespace: bucketURL + "data", MaxAge: maxAge})
		require.Equal(t, "old", valueOf(t, c, "a"))
		f.bucket.Put("data/a", []byte("new"))
		require.Equal(t, "old", valueOf(t, c, "a"))
		time.Sleep(2 * maxAge)
		require.Equal(t, "new", valueOf(t, c, "a"))

		f.down.Store(true)
		require.Equal(t, "new", valueOf(t, c, "a"))
		time.Sleep(2 * maxAge)
		require.ErrorIs(t, errorOf(c.Get(within(t, 20*time.Second), []byte("a"))), client.ErrOriginUnavailable)
	})
}

func TestReadAheadBytes(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		const read, limit = 8 << 20, 2 << 20
		f.bucket.Put("data/large", make([]byte, 2*read))
		readAhead := func(limit int) int {
			c := f.dial(client.Config{Namespace: bucketURL + "data", ReadAheadBytes: limit})
			r, err := c.Open(t.Context(), []byte("large"))
			require.NoError(t, err)
			require.NoError(t, errorOf(io.CopyN(io.Discard, r, read)))
			time.Sleep(100 * time.Millisecond) // for the requests in flight
			require.NoError(t, r.Close())
			return int(c.Stats().Bytes["grpc"]) - read
		}
		require.LessOrEqual(t, readAhead(limit), limit)
		require.Greater(t, readAhead(0), limit)
	})
}

func TestTokens(t *testing.T) {
	tokenFile := servertest.SecretFile(t, servertest.RootToken)
	requireTokens := func(cfg *server.Config) {
		cfg.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: tokenFile, AllowPlaintext: true}
	}
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		require.ErrorIs(t, errorOf(client.Dial(t.Context(), f.reach(client.Config{}))), client.ErrDenied)
		f.dial(client.Config{Token: servertest.RootToken})
		f.dial(client.Config{TokenFile: tokenFile})

		remote := f.reach(client.Config{Token: servertest.RootToken})
		node := remote.Endpoints[0]
		remote.Endpoints = []string{"192.0.2.1:7400"}
		remote.Dialer = func(ctx context.Context, _ string) (net.Conn, error) { return servertest.Dial(ctx, node) }
		require.ErrorIs(t, errorOf(client.Dial(t.Context(), remote)), client.ErrInvalid)
		remote.AllowPlaintextToken = true
		dial(t, remote)
	}, requireTokens)
}

func TestTLS(t *testing.T) {
	t.Parallel()
	node := servertest.TLSFiles(t, testutil.NewCA(t, "ca"), t.TempDir(), "kvd.example")
	node.ServerName = "kvd.example"
	node.ClientCAFile = node.PeerCAFile
	cluster := servertest.Start(t, 1, 1, func(cfg *server.Config) { cfg.TLS = node })
	configWith := func(files client.TLSFiles) client.Config {
		secure, err := client.LoadTLS(files)
		require.NoError(t, err)
		return client.Config{Endpoints: cluster.Configs[0].Join, Transport: "grpc", TLS: secure}
	}
	// The handshake needs each of these.
	files := client.TLSFiles{CA: node.PeerCAFile, Cert: node.CertFile, Key: node.KeyFile, ServerName: node.ServerName}
	dial(t, configWith(files))

	files.CA = ""
	cfg := configWith(files)
	require.ErrorIs(t, errorOf(client.Dial(t.Context(), cfg)), client.ErrUnavailable)
	cfg.CAFile = node.PeerCAFile
	dial(t, cfg)
}

func TestTransports(t *testing.T) {
	t.Parallel()
	cluster := servertest.Start(t, 1, 1, func(cfg *server.Config) {
		cfg.HostID = shm.HostID()
		cfg.Providers = []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
	})
	node := cluster.Nodes[0].Address()
	var log servertest.LogBuffer
	for name, test := range map[string]struct {
		cfg  client.Config
		want string
	}{
		"same host":   {client.Config{}, "shm"},
		"other host":  {client.Config{HostID: "other"}, "tcp"},
		"named":       {client.Config{Transport: "tcp"}, "tcp"},
		"not offered": {client.Config{Transport: "verbs", Logger: slog.New(slog.NewTextHandler(&log, nil))}, "grpc"},
	} {
		test.cfg.Endpoints = []string{node}
		c := dial(t, test.cfg)
		testutil.Eventually(t, name, func() bool { return c.Stats().Transports[node] == test.want })
	}
	testutil.Eventually(t, "the fallback is logged", func() bool { return log.Count("sdk=kvd") > 0 })
}

func TestFromEnv(t *testing.T) {
	fromEnv := func(cfg client.Config) client.Config {
		cfg, err := client.FromEnv(cfg)
		require.NoError(t, err)
		return cfg
	}
	t.Setenv("KVD_ENDPOINTS", "a:1,b:2")
	t.Setenv("KVD_TOKEN", "token")
	t.Setenv("KVD_TOKEN_FILE", "file")
	want := client.Config{Namespace: "kept", Endpoints: []string{"a:1", "b:2"}, Token: "token", TokenFile: "file"}
	require.Equal(t, want, fromEnv(client.Config{Namespace: "kept"}))

	t.Setenv("KVD_TLS", "1")
	require.NotNil(t, fromEnv(client.Config{}).TLS)

	files := servertest.TLSFiles(t, testutil.NewCA(t, "ca"), t.TempDir())
	t.Setenv("KVD_CA", files.PeerCAFile)
	t.Setenv("KVD_CERT", files.CertFile)
	t.Setenv("KVD_KEY", files.KeyFile)
	t.Setenv("KVD_SERVER_NAME", "kvd.example")
	cfg := fromEnv(client.Config{})
	require.Equal(t, files.PeerCAFile, cfg.CAFile)
	require.Equal(t, "kvd.example", cfg.TLS.ServerName)
	require.NotNil(t, cfg.TLS.GetClientCertificate)

	explicit := client.Config{Endpoints: []string{"c:3"}, Token: "own", TLS: &tls.Config{ServerName: "own"}}
	require.Equal(t, explicit, fromEnv(explicit))

	t.Setenv("KVD_KEY", "")
	require.ErrorIs(t, errorOf(client.FromEnv(client.Config{})), client.ErrInvalid)
}
