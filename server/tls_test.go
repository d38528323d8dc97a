package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"log/slog"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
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
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithContextDialer(testDial),
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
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

func (l *lines) count(words string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.Count(l.buf.Bytes(), []byte(words))
}

// Peer RPCs require a certificate that the peer CA signed for the host of a cluster member.
func TestPeersWithTLS(t *testing.T) {
	virtual(t, func(t *testing.T) {
		nodes, clients, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "clients"), testutil.NewCA(t, "others")
		later := time.Now().Add(time.Hour)
		root := tokenOf(meta.RootTokenID, "root")
		rootFile := secretFile(t, root)
		c := startCluster(t, 3, 1, func(n *Config) {
			dir := t.TempDir()
			n.TLS = tlsFiles(t, nodes, dir, "127.0.0.1")
			n.TLS.ClientCAFile, n.TLS.ClientCerts = filepath.Join(dir, "clients.pem"), "optional"
			testutil.ReplaceFile(t, n.TLS.ClientCAFile, clients.PEM)
			n.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: rootFile}
		})
		for i := range c.nodes { // two nodes forward the request to the leader
			conn := dialTLS(t, c.nodes[i].Address(), nodes.Client(nil, later))
			_, err := kvdv1.NewClusterClient(conn).ListNamespaces(as(testContext(t), root),
				&kvdv1.ListNamespacesRequest{})
			require.NoError(t, err)
		}
		hello := func(cfg *tls.Config) error {
			conn := dialTLS(t, c.nodes[0].Address(), cfg)
			_, err := kvdv1.NewPeerClient(conn).Hello(as(testContext(t), root), &kvdv1.HelloRequest{})
			return err
		}
		require.NoError(t, hello(nodes.Client(nodes, later, "127.0.0.1")))
		requireReason(t, hello(nodes.Client(nil, later)), kvdv1.ErrorDetail_REASON_DENIED)
		requireReason(t, hello(nodes.Client(clients, later, "127.0.0.1")), kvdv1.ErrorDetail_REASON_DENIED)
		requireReason(t, hello(nodes.Client(nodes, later, "client.example")), kvdv1.ErrorDetail_REASON_DENIED)
		require.Error(t, hello(nodes.Client(others, later, "127.0.0.1")))
		// Nodes need no token, so a client must not be able to pass for one.
		conn := dialTLS(t, c.nodes[0].Address(), nodes.Client(clients, later, "127.0.0.1"))
		ctx := metadata.AppendToOutgoingContext(testContext(t), auth.PeerProofKey, "")
		_, err := kvdv1.NewClusterClient(conn).ListTokens(ctx, &kvdv1.ListTokensRequest{})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		// Nor does it become one by accident, if it was given a node's certificate.
		conn = dialTLS(t, c.nodes[0].Address(), nodes.Client(nodes, later, "127.0.0.1"))
		_, err = kvdv1.NewClusterClient(conn).ListTokens(testContext(t), &kvdv1.ListTokensRequest{})
		requireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
	})
}

// Nodes with different CAs fail to form a cluster and report the certificate error.
func TestPeerOfAnotherCA(t *testing.T) {
	virtual(t, func(t *testing.T) {
		nodes, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "others")
		cfgs := testConfigs(t, 2, 1)
		logs := []*lines{{}, {}}
		for i := range cfgs {
			ca := nodes
			if i == 1 {
				ca = others
			}
			cfgs[i].TLS = tlsFiles(t, ca, t.TempDir(), "127.0.0.1")
			cfgs[i].BootstrapTimeout = 8 * time.Second
			cfgs[i].Logger = slog.New(slog.NewTextHandler(logs[i], nil))
		}
		var errs [2]error
		var g errgroup.Group
		for i, cfg := range cfgs {
			g.Go(func() error {
				_, errs[i] = Start(context.Background(), cfg)
				return nil
			})
		}
		require.NoError(t, g.Wait())
		for _, err := range errs {
			require.ErrorIs(t, err, ErrRefused)
		}
		const reason = "certificate signed by unknown authority"
		require.ErrorContains(t, errs[0], reason)
		require.NotZero(t, logs[0].count(reason))
	})
}

// A namespace that requires TLS rejects plaintext RPCs and, unless PlaintextReads is set,
// unencrypted network transports.
func TestNamespaceRequiresTLS(t *testing.T) {
	t.Parallel()
	nodes := testutil.NewCA(t, "nodes")
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	files := tlsFiles(t, nodes, t.TempDir(), "127.0.0.1")
	secure, err := LoadTLS(files, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	c := startCluster(t, 1, 1, func(n *Config) {
		n.TLS = files
		n.Providers = []rdma.Provider{
			&shm.Provider{SocketDir: t.TempDir()}, fabric.Host("node"), tcp.Provider{ServerTLS: secure.ServerConfig()},
		}
	})
	plain := startCluster(t, 1, 1)
	_, err = kvdv1.NewClusterClient(plain.conns[0]).CreateNamespace(testContext(t),
		&kvdv1.CreateNamespaceRequest{Name: "strict", RequireTls: true})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)

	conn := dialTLS(t, c.nodes[0].Address(), nodes.Client(nil, time.Now()))
	cluster, access := kvdv1.NewClusterClient(conn), kvdv1.NewAccessClient(conn)
	_, err = cluster.CreateNamespace(testContext(t), &kvdv1.CreateNamespaceRequest{Name: "odd", PlaintextReads: true})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	for _, req := range []*kvdv1.CreateNamespaceRequest{
		{Name: "open"}, {Name: "strict", RequireTls: true}, {Name: "lax", RequireTls: true, PlaintextReads: true},
	} {
		r, err := cluster.CreateNamespace(testContext(t), req)
		require.NoError(t, err)
		require.Equal(t, req.GetRequireTls(), r.GetNamespace().GetRequireTls())
	}
	for name, want := range map[string][]string{
		"open": {"shm", "simnic", "tcp"}, "lax": {"shm", "simnic", "tcp"}, "strict": {"shm", "tcp"},
	} {
		s, err := access.OpenSession(testContext(t), &kvdv1.OpenSessionRequest{
			Namespace: name, LayoutVersion: layout.Version,
		})
		require.NoError(t, err)
		first, err := s.Recv()
		require.NoError(t, err)
		require.Equal(t, want, first.GetOpened().GetTransports(), name)
		_, err = access.Regions(testContext(t), &kvdv1.RegionsRequest{
			SessionId: first.GetOpened().GetSessionId(), Transport: "simnic",
		})
		if name == "strict" {
			requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		} else {
			require.NoError(t, err)
		}
	}

	// Replication can deliver a TLS-only namespace to a node that has no TLS configured.
	n := plain.nodes[0]
	plain.leaderOf(1)
	cmd := &kvdv1.Command{
		Op: &kvdv1.Command_Namespace{
			Namespace: &kvdv1.NamespaceOp{
				Create: &kvdv1.NamespaceInfo{Name: "strict", RequireTls: true, OneSided: true},
			},
		},
	}
	eventually(t, "the meta group to accept the proposal", func() bool {
		_, _, err = proposal.Submit(testContext(t), n.life, 0, n.store.Host.Group(0), cmd)
		return err == nil
	})
	ns := n.cluster.Namespaces.ByName("strict").GetId()
	_, err = plain.kv(0).Get(testContext(t), &kvdv1.GetRequest{NamespaceId: ns, Key: []byte("k")})
	requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	_, err = plain.kv(0).Put(testContext(t), putIn(ns, "k", "v"))
	requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	w := plain.openWrites(0)
	w.send(1, putIn(ns, "k", "v"))
	require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, w.recv().GetDetail().GetReason())
	s, err := kvdv1.NewAccessClient(plain.conns[0]).OpenSession(testContext(t), &kvdv1.OpenSessionRequest{
		Namespace: "strict", LayoutVersion: layout.Version,
	})
	require.NoError(t, err)
	_, err = s.Recv()
	requireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
}

func putIn(namespace uint32, key, value string) *kvdv1.PutRequest {
	return &kvdv1.PutRequest{NamespaceId: namespace, Key: []byte(key), Value: []byte(value)}
}

func TestPeersWithServerName(t *testing.T) {
	virtual(t, func(t *testing.T) {
		const name = "kvd.example"
		ca := testutil.NewCA(t, "nodes")
		later := time.Now().Add(time.Hour)
		root := tokenOf(meta.RootTokenID, "root")
		c := startCluster(t, 3, 1, func(n *Config) {
			n.TLS = tlsFiles(t, ca, t.TempDir(), name)
			n.TLS.ServerName = name
			n.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: secretFile(t, root)}
		})
		hello := func(host string) error {
			cfg := ca.Client(ca, later, host)
			cfg.ServerName = name
			_, err := kvdv1.NewPeerClient(dialTLS(t, c.nodes[0].Address(), cfg)).Hello(testContext(t), &kvdv1.HelloRequest{})
			return err
		}
		require.NoError(t, hello(name))
		requireReason(t, hello("127.0.0.1"), kvdv1.ErrorDetail_REASON_DENIED)

		c.stopNode(0)
		c.cfgs[0].TLS.ServerName = "other.example"
		require.ErrorContains(t, c.start(0), "--tls-server-name")
	})
}
