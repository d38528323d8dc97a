package access_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/issuer"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// manualNow is a clock whose timers are real but whose Now is set by the test.
type manualNow struct {
	clock.Clock
	now *clock.Manual
}

func (c manualNow) Now() time.Time { return c.now.Now() }

// A node without a leader cannot tell a forged token from one that was created without it, so its
// answer must let the client try another node.
func TestCutOffNodeDoesNotDenyUnknownToken(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		g := servertest.StartAuth(t, 3, 1, func(c *server.Config) { c.Auth.AllowPlaintext = true })
		known := g.CreateToken(0, "default:read")
		unknown := servertest.TokenOf("00000000000000ff", "unknown")
		answers := func(token string, want kvdv1.ErrorDetail_Reason) {
			testutil.Eventually(t, "the node answers "+want.String(), func() bool {
				_, err := g.ClusterClient(0).Status(servertest.WithToken(servertest.Context(t), token), &kvdv1.StatusRequest{})
				return rpcerr.ReasonOf(err) == want
			})
		}
		answers(unknown, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)

		g.StopNode(1)
		g.StopNode(2)
		answers(unknown, kvdv1.ErrorDetail_REASON_NOT_READY)
		answers(servertest.TokenOf("root", "forged"), kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
		_, err := g.ClusterClient(0).Status(servertest.WithToken(servertest.Context(t), known), &kvdv1.StatusRequest{})
		require.NoError(t, err)
	})
}

// A slowConn delays what it sends by the number of nanoseconds in delay.
type slowConn struct {
	net.Conn
	delay *atomic.Int64
}

func (c slowConn) Write(p []byte) (int, error) {
	time.Sleep(time.Duration(c.delay.Load()))
	return c.Conn.Write(p)
}

// delayTo delays what the other nodes send to a founder.
func delayTo(founder int, delay *atomic.Int64) func(*server.Config) {
	return func(c *server.Config) {
		c.Auth.AllowPlaintext = true
		slowAddr := c.Join[founder]
		c.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			if err == nil && addr == slowAddr {
				conn = slowConn{conn, delay}
			}
			return conn, err
		}
	}
}

// trySession opens and closes a session.
func trySession(g *servertest.AuthCluster, node int, token, namespace string) error {
	ctx, cancel := context.WithCancel(servertest.WithToken(g.T.Context(), token))
	defer cancel()
	req := &kvdv1.OpenSessionRequest{Namespace: namespace, LayoutVersion: layout.Version}
	stream, err := kvdv1.NewAccessClient(g.Conns[node]).OpenSession(ctx, req)
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}

// A follower that has not received an entry yet sees no sign that it is behind, and neither does a
// cache node that polls it.
func TestLaggingNodeDoesNotDenyNewToken(t *testing.T) {
	requests := map[string]func(g *servertest.AuthCluster, node int, token string) error{
		"unary": func(g *servertest.AuthCluster, node int, token string) error {
			ctx, cancel := context.WithTimeout(g.T.Context(), 3*time.Second)
			defer cancel()
			_, err := g.ClusterClient(node).Status(servertest.WithToken(ctx, token), &kvdv1.StatusRequest{})
			return err
		},
		"stream": func(g *servertest.AuthCluster, node int, token string) error {
			return trySession(g, node, token, "default")
		},
		"HTTP": func(g *servertest.AuthCluster, node int, token string) error {
			r := httptest.NewRequest(http.MethodGet, "/", nil)
			r.Header.Set("Authorization", "Bearer "+token)
			_, _, err := g.Nodes[node].Authenticate(r)
			return err
		},
	}
	servertest.Virtual(t, func(t *testing.T) {
		const servers, follower = 3, 2
		var delay atomic.Int64
		g := servertest.StartAuth(t, servers, 1, delayTo(follower, &delay))
		nodes := append([]int{follower}, g.AddCacheNodes(servers)...) // each server is polled by one
		g.LeadMeta(0)
		delay.Store(int64(100 * time.Millisecond))

		forged := servertest.TokenOf("00000000000000ff", "forged")
		for name, request := range requests {
			for _, node := range nodes {
				time.Sleep(2 * time.Second) // the node applies all that it has received
				token := g.CreateToken(0, "default:read")
				err := request(g, node, token)
				if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY {
					err = request(g, node, token)
				}
				require.NoError(t, err, "%s request to node %d", name, node)
				servertest.RequireReason(t, request(g, node, forged), kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
			}
		}
	})
}

// Unlike a token, a service account can gain rights after a node has denied its requests.
func TestLaggingNodeDoesNotDenyNewGrant(t *testing.T) {
	testutil.Slow(t)
	const servers, follower = 3, 2
	var delay atomic.Int64
	kubernetes := issuer.Start(t)
	g := servertest.StartAuth(t, servers, 1, delayTo(follower, &delay), func(c *server.Config) {
		c.Auth.Kubernetes.URL = kubernetes.URL
		c.Auth.Kubernetes.CredentialsDir = kubernetes.Dir
		c.Auth.Kubernetes.Audience = "kvd"
	})
	second := g.CreateNamespace("second")
	third := g.CreateNamespace("third")
	g.LeadMeta(0)
	delay.Store(int64(50 * time.Millisecond))

	token := kubernetes.Token("team/job", time.Now().Add(time.Hour))
	requireGrantAllows := func(grant *kvdv1.Grant, request func() error) {
		answer := func() (err error) {
			testutil.Eventually(t, "a final answer", func() bool {
				err = request()
				return rpcerr.ReasonOf(err) != kvdv1.ErrorDetail_REASON_NOT_READY
			})
			return err
		}
		servertest.RequireReason(t, answer(), kvdv1.ErrorDetail_REASON_DENIED)
		_, err := g.ClusterClient(0).GrantAccount(servertest.WithToken(t.Context(), g.Root),
			&kvdv1.GrantAccountRequest{Account: "team/job", Grants: []*kvdv1.Grant{grant}})
		require.NoError(t, err)
		require.NoError(t, answer(), "after the grant %v", grant)
	}
	for _, namespace := range []string{"default", "second"} {
		requireGrantAllows(&kvdv1.Grant{Namespace: namespace, Read: true}, func() error {
			return trySession(g, follower, token, namespace)
		})
	}
	requireGrantAllows(&kvdv1.Grant{Namespace: "third", Read: true}, func() error {
		_, err := g.KVClient(follower).Get(servertest.WithToken(t.Context(), token),
			&kvdv1.GetRequest{NamespaceId: third, Key: []byte("k"), Consistency: kvdv1.Consistency_CONSISTENCY_STALE})
		return err
	})
	// The stream is older than the grants, and stays open.
	writes, err := writetest.Open(g.KVClient(follower).Write(servertest.WithToken(t.Context(), token)))
	require.NoError(t, err)
	var writeID uint64
	write := func(frame *kvdv1.WriteFrame) error {
		writeID++
		frame.Id = writeID
		require.NoError(t, writes.Send(frame))
		result, err := writes.Recv()
		require.NoError(t, err)
		reason := result.GetDetail().GetReason()
		if result.GetCode() == 0 || reason == kvdv1.ErrorDetail_REASON_NOT_LEADER { // it was authorized
			return nil
		}
		return rpcerr.New(reason, "%s", result.GetMessage())
	}
	requireGrantAllows(&kvdv1.Grant{Namespace: "second", Read: true, Write: true}, func() error {
		put := &kvdv1.PutRequest{NamespaceId: second, Key: []byte("k")}
		return write(&kvdv1.WriteFrame{Op: &kvdv1.WriteFrame_Put{Put: put}})
	})
	requireGrantAllows(&kvdv1.Grant{Namespace: "third", Read: true, Write: true}, func() error {
		del := &kvdv1.DeleteRequest{NamespaceId: third, Key: []byte("k")}
		return write(&kvdv1.WriteFrame{Op: &kvdv1.WriteFrame_Delete{Delete: del}})
	})
	requireGrantAllows(&kvdv1.Grant{Namespace: "*", Admin: true}, func() error {
		_, err := g.ClusterClient(follower).ListTokens(servertest.WithToken(t.Context(), token), &kvdv1.ListTokensRequest{})
		return err
	})
}

// Revocation or expiry of a token closes its sessions, RDMA connections and write streams on every
// node. Other tokens are unaffected.
func TestTokenInvalidation(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	hosts, manual := 0, clock.NewManual(time.Unix(1_700_000_000, 0))
	g := servertest.StartAuth(t, 3, 2, func(c *server.Config) {
		hosts++
		c.Clock = manualNow{clock.System, manual}
		c.Providers = []rdma.Provider{tcp.Provider{}, fabric.Host(fmt.Sprint("node", hosts))}
	})
	readers := map[string]rdma.Provider{"tcp": tcp.Provider{}, "simnic": fabric.Host("client")}
	g.CreateNamespace("a")
	for how, end := range map[string]func(token string){
		"revoked": func(token string) { g.RevokeToken(token) },
		"expired": func(string) { manual.Advance(2 * time.Hour) },
	} {
		t.Run(how, func(t *testing.T) {
			ttl := time.Duration(0)
			if how == "expired" {
				ttl = time.Hour
			}
			token, other := g.CreateToken(ttl, "a:read,write"), g.CreateToken(0, "a:read,write")
			type opened struct {
				*clientSession
				conns []rdma.Conn
			}
			open := func(node int, token string) opened {
				testutil.Eventually(t, "the token to be replicated", func() bool {
					id, _ := servertest.HashToken(t, token)
					return g.Nodes[node].Cluster.Tokens.Find(id) != nil && g.Nodes[node].Cluster.Namespaces.ByName("a") != nil
				})
				c := &servertest.Cluster{T: t, Conns: g.Conns[node : node+1]}
				o := opened{clientSession: openSessionAs(t, c, "a", token)}
				for _, name := range o.opened.GetTransports() {
					conn := o.connect(readers[name])
					_, err := read(conn, 0, 0, layout.RecordSize)
					require.NoError(t, err)
					o.conns = append(o.conns, conn)
				}
				require.Len(t, o.conns, 2)
				return o
			}
			var mine, others []opened
			var streams []*writetest.Client
			for i := range g.Nodes {
				mine, others = append(mine, open(i, token)), append(others, open(i, other))
				w, err := writetest.Open(g.KVClient(i).Write(servertest.WithToken(servertest.Context(t), token)))
				require.NoError(t, err)
				_, err = w.Header()
				require.NoError(t, err)
				streams = append(streams, w)
			}
			end(token)
			for i, o := range mine {
				_, err := o.stream.Recv()
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
				for _, conn := range o.conns {
					testutil.Eventually(t, "READs fail", func() bool {
						_, err := read(conn, 0, 0, layout.RecordSize)
						return err != nil
					})
				}
				_, err = streams[i].Recv()
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
				_, err = o.access.Connect(servertest.Context(t), &kvdv1.ConnectRequest{
					SessionId: o.opened.GetSessionId(), Transport: "tcp",
				})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
				_, err = g.KVClient(i).Get(servertest.WithToken(servertest.Context(t), token),
					&kvdv1.GetRequest{NamespaceId: 2, Key: []byte("k")})
				servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
				for _, conn := range others[i].conns {
					_, err := read(conn, 0, 0, layout.RecordSize)
					require.NoError(t, err, "connection of another token")
				}
			}
			for i, n := range g.Nodes {
				testutil.Eventually(t, "only the other token's connections to remain", func() bool {
					for _, st := range n.Access.Exporter.Stats() {
						if st.Connections != 1 {
							return false
						}
					}
					return n.Access.Sessions.Count() == 1
				})
				others[i].close()
				testutil.Eventually(t, "all sessions to close", func() bool { return n.Access.Sessions.Count() == 0 })
			}
			testutil.Eventually(t, "the token to be removed", func() bool {
				r, err := g.ClusterClient(1).ListTokens(servertest.WithToken(servertest.Context(t), g.Root),
					&kvdv1.ListTokensRequest{})
				require.NoError(t, err)
				id, _ := servertest.HashToken(t, token)
				for _, x := range r.GetTokens() {
					if x.GetId() == id {
						return false
					}
				}
				return len(r.GetTokens()) > 0
			})
		})
	}
}

// RevokeToken returns only after the responding node has closed the token's sessions.
func TestRevokeWaits(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1, func(c *server.Config) { c.Providers = []rdma.Provider{tcp.Provider{}} })
	for range 20 {
		token := g.CreateToken(0, "default:read")
		s := openSessionAs(t, g.Cluster, "", token)
		conn := s.connect(tcp.Provider{})
		g.RevokeToken(token)
		require.Zero(t, g.Nodes[0].Access.Sessions.Count())
		_, err := read(conn, 0, 0, layout.RecordSize)
		require.Error(t, err)
	}
}

// The node closes a token's auxiliary connections itself, even if their client does not.
func TestRevokeEndsAuxiliaryConnections(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1, func(c *server.Config) { c.Providers = []rdma.Provider{tcp.Provider{}} })
	token := g.CreateToken(0, "default:read")
	s := openSessionAs(t, g.Cluster, "", token)
	in, err := tcp.Provider{}.NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	defer in.Close()
	asAuxiliary := rdma.Remote{Accept: func(ctx context.Context, offer []byte) ([]byte, error) {
		const flagsOffset, flagAuxiliary = 6, 1 // see rdma/tcp/DESIGN.md
		offer[flagsOffset] |= flagAuxiliary
		req := &kvdv1.ConnectRequest{SessionId: s.opened.GetSessionId(), Transport: "tcp", Offer: offer}
		resp, err := s.access.Connect(ctx, req)
		return resp.GetAnswer(), err
	}}
	control := s.regions("tcp")[0]
	conns := []rdma.Conn{s.connect(tcp.Provider{})}
	for range 3 {
		conn, err := rdma.Connect(t.Context(), in, asAuxiliary)
		require.NoError(t, err)
		require.NoError(t, conn.AddRegion(0, control.GetLength(), control.GetAttr()))
		_, err = read(conn, 0, 0, layout.RecordSize)
		require.NoError(t, err)
		conns = append(conns, conn)
	}

	g.RevokeToken(token)
	for _, conn := range conns {
		_, err := read(conn, 0, 0, layout.RecordSize)
		require.Error(t, err)
	}
	_, err = rdma.Connect(t.Context(), in, asAuxiliary)
	require.Error(t, err)
}

// A session is bound to the token that opened it, a write-only token gets no memory access, and
// Status and ListNamespaces are filtered by the caller's rights.
func TestSessionOwnership(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1, func(c *server.Config) { c.Providers = []rdma.Provider{tcp.Provider{}} })
	g.CreateNamespace("a")
	ctx := servertest.Context(t)
	reads, alsoReads, writes := g.CreateToken(0, "a:read"), g.CreateToken(0, "a:read"), g.CreateToken(0, "a:write")
	s := openSessionAs(t, g.Cluster, "a", reads)
	require.True(t, s.opened.GetOneSided())
	require.Equal(t, []string{"tcp"}, s.opened.GetTransports())
	access := kvdv1.NewAccessClient(g.Conns[0])
	_, err := access.Routes(servertest.WithToken(ctx, alsoReads), &kvdv1.RoutesRequest{SessionId: s.opened.GetSessionId()})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
	_, err = access.Routes(servertest.WithToken(ctx, g.Root), &kvdv1.RoutesRequest{SessionId: s.opened.GetSessionId()})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)

	w := openSessionAs(t, g.Cluster, "a", writes)
	require.False(t, w.opened.GetOneSided())
	require.Empty(t, w.opened.GetTransports())
	_, err = w.access.Regions(ctx, &kvdv1.RegionsRequest{SessionId: w.opened.GetSessionId(), Transport: "tcp"})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	_, err = w.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: w.opened.GetSessionId(), Transport: "tcp"})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	_, err = w.access.Routes(ctx, &kvdv1.RoutesRequest{SessionId: w.opened.GetSessionId()})
	require.NoError(t, err, "a write-only token needs routes to find the leader")

	all, err := g.ClusterClient(0).ListNamespaces(servertest.WithToken(ctx, reads), &kvdv1.ListNamespacesRequest{})
	require.NoError(t, err)
	require.Len(t, all.GetNamespaces(), 1)
	require.Equal(t, "a", all.GetNamespaces()[0].GetName())
	all, err = g.ClusterClient(0).ListNamespaces(servertest.WithToken(ctx, g.Root), &kvdv1.ListNamespacesRequest{})
	require.NoError(t, err)
	require.Len(t, all.GetNamespaces(), 2)

	st, err := g.ClusterClient(0).Status(servertest.WithToken(ctx, reads), &kvdv1.StatusRequest{})
	require.NoError(t, err)
	require.NotEmpty(t, st.GetMembers())
	require.Empty(t, st.GetShards())
	require.Nil(t, st.GetArena())
	require.Zero(t, st.GetIncarnation(), "the incarnation would help to impersonate a peer")
	st, err = g.ClusterClient(0).Status(servertest.WithToken(ctx, g.Root), &kvdv1.StatusRequest{})
	require.NoError(t, err)
	require.NotEmpty(t, st.GetShards())
}

// A writer ID is bound to its token: another token can neither write with it nor see its results.
func TestWriterOwnership(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1)
	ctx := servertest.Context(t)
	mine, other := g.CreateToken(0, "default:read,write"), g.CreateToken(0, "default:write")
	w, err := g.KVClient(0).OpenWriter(servertest.WithToken(ctx, mine), &kvdv1.OpenWriterRequest{Shard: 1})
	require.NoError(t, err)
	put := func(token string, seq uint64, value string) kvdv1.WriteOutcome {
		r, err := g.KVClient(0).Put(servertest.WithToken(ctx, token),
			&kvdv1.PutRequest{NamespaceId: 1, Key: []byte("k"), Value: []byte(value),
				Writer: &kvdv1.WriterStamp{WriterId: w.GetWriterId(), OpenedAt: w.GetOpenedAt(), Sequence: seq}})
		require.NoError(t, err)
		return r.GetOutcome()
	}
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, put(mine, 1, "one"))
	for seq := uint64(1); seq < 4; seq++ {
		require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED, put(other, seq, "forged"))
	}
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, put(mine, 2, "two"))
	g.StopNode(0)
	require.NoError(t, g.StartNode(0))
	g.LeaderOf(1)
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, put(mine, 3, "three"),
		"writers and tokens must survive a restart")
	require.Equal(t, kvdv1.WriteOutcome_WRITE_OUTCOME_WRITER_EXPIRED, put(other, 4, "forged"))
	v, err := g.KVClient(0).Get(servertest.WithToken(ctx, mine), &kvdv1.GetRequest{NamespaceId: 1, Key: []byte("k")})
	require.NoError(t, err)
	require.Equal(t, "three", string(v.GetValue()))
}

// Each write on a stream is authorized against its own namespace.
func TestWriteStreamAuthorization(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1)
	a, b := g.CreateNamespace("a"), g.CreateNamespace("b")
	ctx := servertest.WithToken(servertest.Context(t), g.CreateToken(0, "a:write", "b:read"))
	w, err := writetest.Open(g.KVClient(0).Write(ctx))
	require.NoError(t, err)
	for id, ns := range map[uint64]uint32{1: a, 2: b, 3: 1, 4: 77} {
		require.NoError(t, w.Send(&kvdv1.WriteFrame{
			Id: id, Op: &kvdv1.WriteFrame_Delete{Delete: &kvdv1.DeleteRequest{NamespaceId: ns, Key: []byte("k")}},
		}))
		r, err := w.Recv()
		require.NoError(t, err)
		require.Equal(t, ns != a, r.GetDetail().GetReason() == kvdv1.ErrorDetail_REASON_DENIED,
			"namespace %d: %v", ns, r)
	}
	require.NoError(t, w.CloseSend())
	_, err = w.Recv()
	require.ErrorIs(t, err, io.EOF)
}

// Rotating a namespace's memory access keys closes the sessions and connections of that namespace
// only.
func TestRotateKeysEndsSessions(t *testing.T) {
	t.Parallel()
	c, _ := served(t)
	cluster := kvdv1.NewClusterClient(c.Conns[0])
	_, err := cluster.CreateNamespace(servertest.Context(t), &kvdv1.CreateNamespaceRequest{Name: "b"})
	require.NoError(t, err)
	w, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	s, other := openSession(t, c, ""), openSession(t, c, "b")
	conn, otherConn := s.connect(tcp.Provider{}), other.connect(tcp.Provider{})
	seed := s.opened.GetHashSeed()
	require.Equal(t, "value", string(readObject(t, conn, seed, w.GetLocation()).Value))
	r, err := cluster.RotateKeys(servertest.Context(t), &kvdv1.RotateKeysRequest{})
	require.NoError(t, err)
	require.EqualValues(t, 1, r.GetSessions())
	ev, err := s.stream.Recv()
	require.NoError(t, err)
	require.Contains(t, ev.GetClosing().GetReason(), "rotated")
	_, err = s.stream.Recv()
	require.ErrorIs(t, err, io.EOF)
	_, err = read(conn, 0, 0, layout.RecordSize)
	require.Error(t, err)
	_, err = read(otherConn, 0, 0, layout.RecordSize)
	require.NoError(t, err)
	again := openSession(t, c, "")
	require.Equal(t, "value", string(readObject(t, again.connect(tcp.Provider{}), seed, w.GetLocation()).Value))
	_, err = cluster.RotateKeys(servertest.Context(t), &kvdv1.RotateKeysRequest{Namespace: "nowhere"})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE)
}

// Nodes accept requests forwarded by peers, but reject a Raft stream that lacks the peer secret.
func TestPeerSecret(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		// Allow tokens without TLS explicitly, because in-memory connections do not count as
		// loopback.
		g := servertest.StartAuth(t, 3, 1, func(c *server.Config) { c.Auth.AllowPlaintext = true })
		for i := range g.Nodes { // two nodes forward the request to the leader
			_, err := g.ClusterClient(i).CreateNamespace(servertest.WithToken(servertest.Context(t), g.Root),
				&kvdv1.CreateNamespaceRequest{Name: fmt.Sprint("by", i)})
			require.NoError(t, err)
		}
		n := g.Nodes[0]
		claim := g.Nodes[1].Cluster.Members.Self()
		for name, ctx := range map[string]context.Context{
			"anonymous": servertest.Context(t), "operator": servertest.WithToken(servertest.Context(t), g.Root),
		} {
			s, err := kvdv1.NewPeerClient(g.Conns[0]).Raft(ctx)
			require.NoError(t, err)
			_ = s.Send(&kvdv1.RaftBatch{From: claim, ToIncarnation: n.Cluster.Members.Identity().Incarnation()})
			_, err = s.CloseAndRecv()
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED, name)
		}
	})
}
