package access_test

import (
	"context"
	"crypto/tls"
	"log/slog"
	"path/filepath"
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
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func dialTLS(t testing.TB, addr string, cfg *tls.Config) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithContextDialer(servertest.Dial),
		grpc.WithPerRPCCredentials(compat.Header{}),
		grpc.WithTransportCredentials(credentials.NewTLS(cfg)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// Peer RPCs require a certificate that the peer CA signed for the host of a cluster member.
func TestPeersWithTLS(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		nodes, clients, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "clients"), testutil.NewCA(t, "others")
		later := time.Now().Add(time.Hour)
		root := servertest.TokenOf(meta.RootTokenID, "root")
		rootFile := servertest.SecretFile(t, root)
		c := servertest.Start(t, 3, 1, func(n *server.Config) {
			dir := t.TempDir()
			n.TLS = servertest.TLSFiles(t, nodes, dir, "127.0.0.1")
			n.TLS.ClientCAFile, n.TLS.ClientCerts = filepath.Join(dir, "clients.pem"), "optional"
			testutil.ReplaceFile(t, n.TLS.ClientCAFile, clients.PEM)
			n.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: rootFile}
		})
		for i := range c.Nodes { // two nodes forward the request to the leader
			conn := dialTLS(t, c.Nodes[i].Address(), nodes.Client(nil, later))
			_, err := kvdv1.NewClusterClient(conn).ListNamespaces(servertest.WithToken(servertest.Context(t), root),
				&kvdv1.ListNamespacesRequest{})
			require.NoError(t, err)
		}
		hello := func(cfg *tls.Config) error {
			conn := dialTLS(t, c.Nodes[0].Address(), cfg)
			_, err := kvdv1.NewPeerClient(conn).Hello(servertest.WithToken(servertest.Context(t), root), &kvdv1.HelloRequest{})
			return err
		}
		require.NoError(t, hello(nodes.Client(nodes, later, "127.0.0.1")))
		servertest.RequireReason(t, hello(nodes.Client(nil, later)), kvdv1.ErrorDetail_REASON_DENIED)
		servertest.RequireReason(t, hello(nodes.Client(clients, later, "127.0.0.1")), kvdv1.ErrorDetail_REASON_DENIED)
		servertest.RequireReason(t, hello(nodes.Client(nodes, later, "client.example")), kvdv1.ErrorDetail_REASON_DENIED)
		require.Error(t, hello(nodes.Client(others, later, "127.0.0.1")))
		// Nodes need no token, so a client must not be able to pass for one.
		conn := dialTLS(t, c.Nodes[0].Address(), nodes.Client(clients, later, "127.0.0.1"))
		ctx := metadata.AppendToOutgoingContext(servertest.Context(t), auth.PeerProofKey, "")
		_, err := kvdv1.NewClusterClient(conn).ListTokens(ctx, &kvdv1.ListTokensRequest{})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		// Nor does it become one by accident, if it was given a node's certificate.
		conn = dialTLS(t, c.Nodes[0].Address(), nodes.Client(nodes, later, "127.0.0.1"))
		_, err = kvdv1.NewClusterClient(conn).ListTokens(servertest.Context(t), &kvdv1.ListTokensRequest{})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
	})
}

// Nodes with different CAs fail to form a cluster and report the certificate error.
func TestPeerOfAnotherCA(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		nodes, others := testutil.NewCA(t, "nodes"), testutil.NewCA(t, "others")
		cfgs := servertest.FounderConfigs(t, 2, 1)
		logs := []*servertest.LogBuffer{{}, {}}
		for i := range cfgs {
			ca := nodes
			if i == 1 {
				ca = others
			}
			cfgs[i].TLS = servertest.TLSFiles(t, ca, t.TempDir(), "127.0.0.1")
			cfgs[i].BootstrapTimeout = 8 * time.Second
			cfgs[i].Logger = slog.New(slog.NewTextHandler(logs[i], nil))
		}
		var errs [2]error
		var g errgroup.Group
		for i, cfg := range cfgs {
			g.Go(func() error {
				_, errs[i] = server.Start(context.Background(), cfg)
				return nil
			})
		}
		require.NoError(t, g.Wait())
		for _, err := range errs {
			require.ErrorIs(t, err, server.ErrRefused)
		}
		const reason = "certificate signed by unknown authority"
		require.ErrorContains(t, errs[0], reason)
		require.NotZero(t, logs[0].Count(reason))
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
	files := servertest.TLSFiles(t, nodes, t.TempDir(), "127.0.0.1")
	secure, err := server.LoadTLS(files, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	c := servertest.Start(t, 1, 1, func(n *server.Config) {
		n.TLS = files
		n.Providers = []rdma.Provider{
			&shm.Provider{SocketDir: t.TempDir()}, fabric.Host("node"), tcp.Provider{ServerTLS: secure.ServerConfig()},
		}
	})
	plain := servertest.Start(t, 1, 1)
	_, err = kvdv1.NewClusterClient(plain.Conns[0]).CreateNamespace(servertest.Context(t),
		&kvdv1.CreateNamespaceRequest{Name: "strict", RequireTls: true})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)

	conn := dialTLS(t, c.Nodes[0].Address(), nodes.Client(nil, time.Now()))
	cluster, access := kvdv1.NewClusterClient(conn), kvdv1.NewAccessClient(conn)
	_, err = cluster.CreateNamespace(servertest.Context(t),
		&kvdv1.CreateNamespaceRequest{Name: "odd", PlaintextReads: true})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	for _, req := range []*kvdv1.CreateNamespaceRequest{
		{Name: "open"}, {Name: "strict", RequireTls: true}, {Name: "lax", RequireTls: true, PlaintextReads: true},
	} {
		r, err := cluster.CreateNamespace(servertest.Context(t), req)
		require.NoError(t, err)
		require.Equal(t, req.GetRequireTls(), r.GetNamespace().GetRequireTls())
	}
	for name, want := range map[string][]string{
		"open": {"shm", "simnic", "tcp"}, "lax": {"shm", "simnic", "tcp"}, "strict": {"shm", "tcp"},
	} {
		s, err := access.OpenSession(servertest.Context(t), &kvdv1.OpenSessionRequest{
			Namespace: name, LayoutVersion: layout.Version,
		})
		require.NoError(t, err)
		first, err := s.Recv()
		require.NoError(t, err)
		require.Equal(t, want, first.GetOpened().GetTransports(), name)
		_, err = access.Regions(servertest.Context(t), &kvdv1.RegionsRequest{
			SessionId: first.GetOpened().GetSessionId(), Transport: "simnic",
		})
		if name == "strict" {
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
		} else {
			require.NoError(t, err)
		}
	}

	// Replication can deliver a TLS-only namespace to a node that has no TLS configured.
	n := plain.Nodes[0]
	plain.LeaderOf(1)
	cmd := &kvdv1.Command{
		Op: &kvdv1.Command_Namespace{
			Namespace: &kvdv1.NamespaceOp{
				Create: &kvdv1.NamespaceInfo{Name: "strict", RequireTls: true, OneSided: true},
			},
		},
	}
	testutil.Eventually(t, "the meta group to accept the proposal", func() bool {
		_, _, err = proposal.Submit(servertest.Context(t), n.Life, 0, n.Store.Host.Group(0), cmd)
		return err == nil
	})
	ns := n.Cluster.Namespaces.ByName("strict").GetId()
	_, err = plain.KVClient(0).Get(servertest.Context(t), &kvdv1.GetRequest{NamespaceId: ns, Key: []byte("k")})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	_, err = plain.KVClient(0).Put(servertest.Context(t), putIn(ns, "k", "v"))
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	w := plain.OpenWriteStream(0)
	w.Send(1, putIn(ns, "k", "v"))
	require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, w.Recv().GetDetail().GetReason())
	s, err := kvdv1.NewAccessClient(plain.Conns[0]).OpenSession(servertest.Context(t), &kvdv1.OpenSessionRequest{
		Namespace: "strict", LayoutVersion: layout.Version,
	})
	require.NoError(t, err)
	_, err = s.Recv()
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
}

func putIn(namespace uint32, key, value string) *kvdv1.PutRequest {
	return &kvdv1.PutRequest{NamespaceId: namespace, Key: []byte(key), Value: []byte(value)}
}

func TestPeersWithServerName(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const name = "kvd.example"
		ca := testutil.NewCA(t, "nodes")
		later := time.Now().Add(time.Hour)
		root := servertest.TokenOf(meta.RootTokenID, "root")
		c := servertest.Start(t, 3, 1, func(n *server.Config) {
			n.TLS = servertest.TLSFiles(t, ca, t.TempDir(), name)
			n.TLS.ServerName = name
			n.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: servertest.SecretFile(t, root)}
		})
		hello := func(host string) error {
			cfg := ca.Client(ca, later, host)
			cfg.ServerName = name
			_, err := kvdv1.NewPeerClient(dialTLS(t, c.Nodes[0].Address(), cfg)).Hello(servertest.Context(t),
				&kvdv1.HelloRequest{})
			return err
		}
		require.NoError(t, hello(name))
		servertest.RequireReason(t, hello("127.0.0.1"), kvdv1.ErrorDetail_REASON_DENIED)

		c.StopNode(0)
		c.Configs[0].TLS.ServerName = "other.example"
		require.ErrorContains(t, c.StartNode(0), "--tls-server-name")
	})
}
