package auth

import (
	"bytes"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// tlsFiles writes a node's TLS files to dir and returns their configuration.
func tlsFiles(t testing.TB, a *testutil.CA, dir string, hosts ...string) TLSConfig {
	cert, key := a.Issue("node", time.Now().Add(time.Hour), hosts...)
	c := TLSConfig{
		CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem"),
		PeerCAFile: filepath.Join(dir, "peers.pem"),
	}
	testutil.ReplaceFile(t, c.CertFile, cert)
	testutil.ReplaceFile(t, c.KeyFile, key)
	testutil.ReplaceFile(t, c.PeerCAFile, a.PEM)
	return c
}

func dialTLS(t testing.TB, addr string, cfg *tls.Config) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// lines captures log output.
type lines struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(b)
}

func (l *lines) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.Count(l.buf.Bytes(), []byte(text))
}

// serveTLS starts a gRPC health server and returns its address.
func serveTLS(t *testing.T, cfg TLSConfig, log io.Writer) string {
	creds, err := LoadCredentials(Config{}, cfg, slog.New(slog.NewTextHandler(log, nil)))
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	s := grpc.NewServer(grpc.Creds(creds.Transport()))
	healthpb.RegisterHealthServer(s, health.NewServer())
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

// checkHealth runs a health check over TLS and returns its error.
func checkHealth(t testing.TB, addr string, cfg *tls.Config) error {
	conn := dialTLS(t, addr, cfg)
	_, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
	return err
}

// TestTLS covers client verification, the error for plaintext clients, and reloading of the files.
func TestTLS(t *testing.T) {
	t.Parallel()
	nodes, clients, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "clients"), testutil.NewCA(t, "others")
	later, past := time.Now().Add(time.Hour), time.Now().Add(-time.Hour)
	dir := t.TempDir()
	cfg := tlsFiles(t, nodes, dir, "127.0.0.1")
	cfg.ClientCAFile = filepath.Join(dir, "clients.pem")
	testutil.ReplaceFile(t, cfg.ClientCAFile, clients.PEM)
	log := &lines{}
	addr := serveTLS(t, cfg, log)

	for name, try := range map[string]struct {
		cfg *tls.Config
		ok  bool
	}{
		"client certificate":                  {cfg: nodes.Client(clients, later), ok: true},
		"node certificate":                    {cfg: nodes.Client(nodes, later), ok: true},
		"none":                                {cfg: nodes.Client(nil, later), ok: false},
		"certificate from another CA":         {cfg: nodes.Client(others, later), ok: false},
		"expired":                             {cfg: nodes.Client(clients, past), ok: false},
		"the client does not trust the nodes": {cfg: others.Client(clients, later), ok: false},
		"TLS 1.1": {
			cfg: func() *tls.Config {
				c := nodes.Client(clients,
					later)
				c.MaxVersion = tls.VersionTLS11
				return c
			}(),
			ok: false,
		},
		"TLS 1.2": {
			cfg: func() *tls.Config {
				c := nodes.Client(clients,
					later)
				c.MaxVersion = tls.VersionTLS12
				return c
			}(),
			ok: true,
		},
	} {
		err := checkHealth(t, addr, try.cfg)
		require.Equal(t, try.ok, err == nil, "%s: %v", name, err)
		if err != nil {
			require.Equal(t, codes.Unavailable, status.Code(err), name)
		}
	}

	// Plaintext RPCs and streams receive an error that mentions TLS.
	for range 50 {
		plain, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDisableRetry())
		require.NoError(t, err)
		_, err = kvdv1.NewClusterClient(plain).Status(t.Context(), &kvdv1.StatusRequest{}, grpc.WaitForReady(false))
		require.Equal(t, codes.Unauthenticated, status.Code(err), "%v", err)
		require.Equal(t, tlsRequired, status.Convert(err).Message())
		stream, err := kvdv1.NewAccessClient(plain).OpenSession(t.Context(), &kvdv1.OpenSessionRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		require.Equal(t, codes.Unauthenticated, status.Code(err), "%v", err)
		require.NoError(t, plain.Close())
	}
	// A plaintext client that connects without sending an RPC is also told that the port requires
	// TLS.
	t.Run("idle plaintext client", func(t *testing.T) {
		testutil.Slow(t)
		idle, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		_, err = idle.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
		require.NoError(t, err)
		reply, _ := io.ReadAll(idle)
		require.True(t, strings.HasSuffix(string(reply), tlsRequired), "%q", reply)
		require.NoError(t, idle.Close())
	})

	// Only HTTP/2 clients receive the error that says TLS is required.
	for _, sent := range []string{
		"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\x00\x00\x00\x00\x00\x00",
		"PRI", "GET / HTTP/1.1\r\n\r\n",
	} {
		raw, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		_, err = raw.Write([]byte(sent))
		require.NoError(t, err)
		require.NoError(t, raw.(*net.TCPConn).CloseWrite())
		reply, _ := io.ReadAll(raw)
		require.Equal(t, strings.HasPrefix(sent, "PRI"), strings.HasSuffix(string(reply), tlsRequired),
			"%q: %q", sent, reply)
		require.NoError(t, raw.Close())
	}

	// A renewed certificate applies from the next connection, even if its CA differs.
	serves := func() string {
		conn, err := tls.Dial("tcp", addr, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
		require.NoError(t, err)
		defer func() { _ = conn.Close() }()
		return conn.ConnectionState().PeerCertificates[0].Issuer.CommonName
	}
	require.Equal(t, "nodes", serves())
	cert, key := others.Issue("renewed", later, "127.0.0.1")
	testutil.ReplaceFile(t, cfg.CertFile, cert)
	require.Equal(t, "nodes", serves(), "the old pair must stay in use until the new key is written")
	require.Equal(t, 1, log.count("failed to reload"))
	require.Equal(t, "nodes", serves())
	require.Equal(t, 1, log.count("failed to reload"), "the failure must be logged only once")
	testutil.ReplaceFile(t, cfg.KeyFile, key)
	require.Equal(t, "others", serves())
	testutil.ReplaceFile(t, cfg.CertFile, []byte("garbage"))
	require.Equal(t, "others", serves())
	require.NoError(t, os.Remove(cfg.KeyFile))
	require.Equal(t, "others", serves())
	require.Equal(t, 3, log.count("failed to reload"))
	// CAs are reloaded too.
	testutil.ReplaceFile(t, cfg.CertFile, cert)
	testutil.ReplaceFile(t, cfg.KeyFile, key)
	require.Error(t, checkHealth(t, addr, others.Client(others, later)))
	testutil.ReplaceFile(t, cfg.ClientCAFile, others.PEM)
	require.NoError(t, checkHealth(t, addr, others.Client(others, later)))
	require.Error(t, checkHealth(t, addr, others.Client(clients, later)))
}

// The node logs a warning if its certificate expires soon.
func TestCertificateExpiryWarning(t *testing.T) {
	nodes := testutil.NewCA(t, "nodes")
	dir := t.TempDir()
	cfg := tlsFiles(t, nodes, dir, "127.0.0.1")
	cfg.PeerCAFile = "" // that CA expires soon itself
	renew := func(left time.Duration) {
		cert, key := nodes.Issue("node", time.Now().Add(left), "127.0.0.1")
		testutil.ReplaceFile(t, cfg.KeyFile, key)
		testutil.ReplaceFile(t, cfg.CertFile, cert)
	}
	logged := &lines{}
	renew(2 * pki.RenewBefore)
	files, err := LoadTLS(cfg, slog.New(slog.NewTextHandler(logged, nil)))
	require.NoError(t, err)
	require.Zero(t, logged.count("expires soon"))
	renew(pki.RenewBefore / 2)
	files.material()
	require.Equal(t, 1, logged.count("expires soon"))
}

// A private key that other users can read is accepted with a warning.
func TestReadableKeyWarning(t *testing.T) {
	nodes, logged := testutil.NewCA(t, "nodes"), &lines{}
	cfg := tlsFiles(t, nodes, t.TempDir(), "127.0.0.1")
	log := slog.New(slog.NewTextHandler(logged, nil))
	const text = "private key is accessible"
	_, err := LoadTLS(cfg, log)
	require.NoError(t, err)
	require.Zero(t, logged.count(text))
	require.NoError(t, os.Chmod(cfg.KeyFile, 0o644))
	files, err := LoadTLS(cfg, log)
	require.NoError(t, err)
	require.Equal(t, 1, logged.count(text))
	require.Equal(t, 1, logged.count("mode=0644"))
	testutil.ReplaceFile(t, cfg.KeyFile, append(mustRead(t, cfg.KeyFile), '\n'))
	files.material()
	require.Equal(t, 1, logged.count(text), "the new key has mode 0600")
}

func mustRead(t testing.TB, file string) []byte {
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return b
}

func TestOptionalClientCertificates(t *testing.T) {
	t.Parallel()
	nodes, clients, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "clients"), testutil.NewCA(t, "others")
	dir := t.TempDir()
	cfg := tlsFiles(t, nodes, dir, "127.0.0.1")
	cfg.ClientCAFile, cfg.ClientCerts = filepath.Join(dir, "clients.pem"), clientCertsOptional
	testutil.ReplaceFile(t, cfg.ClientCAFile, clients.PEM)
	addr, later := serveTLS(t, cfg, io.Discard), time.Now().Add(time.Hour)
	require.NoError(t, checkHealth(t, addr, nodes.Client(nil, later)))
	require.NoError(t, checkHealth(t, addr, nodes.Client(clients, later)))
	require.Error(t, checkHealth(t, addr, nodes.Client(others, later)),
		"an optional certificate must still be verified")
}
