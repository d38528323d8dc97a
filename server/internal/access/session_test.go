package access_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// served starts a single node with two shards and the shm and tcp transports.
func served(t testing.TB) (*servertest.Cluster, []rdma.Provider) {
	providers := []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
	c := servertest.Start(t, 1, 2, func(cfg *server.Config) { cfg.Providers, cfg.HostID = providers, "here" })
	c.LeaderOf(1)
	c.LeaderOf(2)
	return c, providers
}

// clientSession is the client side of a session.
type clientSession struct {
	t      testing.TB
	access kvdv1.AccessClient
	stream grpc.ServerStreamingClient[kvdv1.SessionEvent]
	opened *kvdv1.SessionOpened
	close  func()
}

func openSession(t testing.TB, c *servertest.Cluster, namespace string) *clientSession {
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	s := &clientSession{t: t, access: kvdv1.NewAccessClient(c.Conns[0]), close: cancel}
	var err error
	s.stream, err = s.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace: namespace, LayoutVersion: layout.Version, ClientName: "test",
	})
	require.NoError(t, err)
	first, err := s.stream.Recv()
	require.NoError(t, err)
	s.opened = first.GetOpened()
	require.Len(t, s.opened.GetSessionId(), 16)
	return s
}

func (s *clientSession) regions(transport string) map[uint32]*kvdv1.Region {
	r, err := s.access.Regions(servertest.Context(s.t), &kvdv1.RegionsRequest{
		SessionId: s.opened.GetSessionId(), Transport: transport,
	})
	require.NoError(s.t, err)
	all := map[uint32]*kvdv1.Region{}
	for _, reg := range r.GetRegions() {
		all[reg.GetId()] = reg
	}
	return all
}

func (s *clientSession) dial(p rdma.Provider) (rdma.Conn, func(), error) {
	in, err := p.NewInitiator(rdma.InitiatorConfig{Logger: servertest.Logger(s.t)})
	require.NoError(s.t, err)
	d, err := in.Prepare(servertest.Context(s.t))
	require.NoError(s.t, err)
	r, err := s.access.Connect(servertest.Context(s.t), &kvdv1.ConnectRequest{
		SessionId: s.opened.GetSessionId(), Transport: p.Name(), Offer: d.Offer(),
	})
	if err != nil {
		d.Abort()
		return nil, nil, errors.Join(err, in.Close())
	}
	conn, err := d.Connect(servertest.Context(s.t), r.GetAnswer())
	require.NoError(s.t, err)
	for _, reg := range s.regions(p.Name()) {
		require.NoError(s.t, conn.AddRegion(rdma.RegionID(reg.GetId()), reg.GetLength(), reg.GetAttr()))
	}
	return conn, func() {
		_ = conn.Close()
		require.NoError(s.t, in.Close())
	}, nil
}

func (s *clientSession) connect(p rdma.Provider) rdma.Conn {
	conn, done, err := s.dial(p)
	require.NoError(s.t, err)
	s.t.Cleanup(done)
	return conn
}

func read(conn rdma.Conn, region uint32, offset uint64, length int) ([]byte, error) {
	var b rdma.Batch
	b.Reset()
	dst := make([]byte, length)
	b.Reads = []rdma.Read{{Region: rdma.RegionID(region), Offset: offset, Dst: dst}}
	conn.Post(&b)
	if !b.Wait(context.Background(), 10*time.Second) {
		return nil, errors.New("read timed out")
	}
	return dst, b.Err()
}

func readObject(t testing.TB, conn rdma.Conn, seed uint64, l *kvdv1.Location) layout.Object {
	b, err := read(conn, l.GetRegion(), l.GetOffset(), int(l.GetLength()))
	require.NoError(t, err)
	o, verdict := layout.DecodeObject(b, seed, layout.Place{Region: l.GetRegion(), Offset: l.GetOffset()})
	require.Equal(t, layout.Valid, verdict)
	require.Equal(t, layout.StateLive, o.State)
	return o
}

// A session can read control records and objects until its stream ends.
func TestSessionLifetime(t *testing.T) {
	t.Parallel()
	c, providers := served(t)
	w, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	for _, p := range providers {
		t.Run(p.Name(), func(t *testing.T) {
			s := openSession(t, c, "")
			require.Equal(t, []string{"shm", "tcp"}, s.opened.GetTransports())
			require.Equal(t, "here", s.opened.GetHostId())
			conn := s.connect(p)
			routes, err := s.access.Routes(servertest.Context(t), &kvdv1.RoutesRequest{SessionId: s.opened.GetSessionId()})
			require.NoError(t, err)
			require.Len(t, routes.GetRoutes(), 2)
			for _, r := range routes.GetRoutes() {
				line, err := read(conn, 0, uint64(r.GetLocal().GetSlot())*layout.RecordSize, layout.RecordSize)
				require.NoError(t, err)
				rec, ok := layout.DecodeRecord(line)
				require.True(t, ok)
				require.EqualValues(t, r.GetShard(), rec.Shard)
				require.NotZero(t, rec.ServedTerm)
				require.Equal(t, s.opened.GetBootId(), rec.BootID)
			}
			o := readObject(t, conn, s.opened.GetHashSeed(), w.GetLocation())
			require.Equal(t, "key=value", string(o.Key)+"="+string(o.Value))
			_, err = read(conn, w.GetLocation().GetRegion()+40, 0, 8)
			require.Error(t, err, "reading an unknown region must fail")

			s.close()
			testutil.Eventually(t, "reads to fail", func() bool {
				_, err := read(conn, 0, 0, layout.RecordSize)
				return err != nil
			})
			testutil.Eventually(t, "the node to close the connection", func() bool {
				return c.Nodes[0].Access.Exporter.Stats()[p.Name()].Connections == 0
			})
			_, err = s.access.Regions(servertest.Context(t), &kvdv1.RegionsRequest{
				SessionId: s.opened.GetSessionId(), Transport: p.Name(),
			})
			servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
		})
	}
}

// A connection cannot read another namespace's memory, even though region IDs overlap.
func TestSessionNamespaceIsolation(t *testing.T) {
	t.Parallel()
	c, providers := served(t)
	ctx := servertest.Context(t)
	cluster := kvdv1.NewClusterClient(c.Conns[0])
	r, err := cluster.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: "b"})
	require.NoError(t, err)
	b := r.GetNamespace().GetId()
	put := func(namespace uint32, key, value string) *kvdv1.Location {
		w, err := c.KVClient(0).Put(ctx, &kvdv1.PutRequest{NamespaceId: namespace, Key: []byte(key), Value: []byte(value)})
		require.NoError(t, err)
		require.NotNil(t, w.GetLocation())
		return w.GetLocation()
	}
	atA, atB := put(1, "key", "value a"), put(b, "key", "value b")
	require.Equal(t, atA.GetRegion(), atB.GetRegion(), "the test needs overlapping region IDs")
	far := atB
	for i := 0; far.GetRegion() == atA.GetRegion(); i++ {
		far = put(b, fmt.Sprint("big", i), string(make([]byte, 500_000)))
	}
	for _, p := range providers {
		sa, sb := openSession(t, c, ""), openSession(t, c, "b")
		ca, cb := sa.connect(p), sb.connect(p)
		seed := sa.opened.GetHashSeed()
		require.Equal(t, "value a", string(readObject(t, ca, seed, atA).Value))
		require.Equal(t, "value b", string(readObject(t, cb, seed, atB).Value))
		require.NotContains(t, sa.regions(p.Name()), far.GetRegion())
		// A leaked region key is useless on another namespace's connection.
		reg := sb.regions(p.Name())[far.GetRegion()]
		_ = ca.AddRegion(rdma.RegionID(reg.GetId()), reg.GetLength(), reg.GetAttr())
		_, err := read(ca, far.GetRegion(), far.GetOffset(), int(far.GetLength()))
		require.Error(t, err, p.Name())
	}
}

func TestSessionRejections(t *testing.T) {
	t.Parallel()
	c, _ := served(t)
	ctx := servertest.Context(t)
	cluster := kvdv1.NewClusterClient(c.Conns[0])
	_, err := cluster.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: "quiet", TwoSidedOnly: true})
	require.NoError(t, err)
	s := openSession(t, c, "")
	guess := make([]byte, 16)
	_, _ = rand.Read(guess)
	valid := s.opened.GetSessionId()
	for _, id := range [][]byte{nil, guess, valid[:15], append(slices.Clone(valid), 0)} {
		_, err = s.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: id, Transport: "tcp"})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
		_, err = s.access.Regions(ctx, &kvdv1.RegionsRequest{SessionId: id, Transport: "tcp"})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
		_, err = s.access.Routes(ctx, &kvdv1.RoutesRequest{SessionId: id})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_SESSION_CLOSED)
	}
	_, err = s.access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: s.opened.GetSessionId(), Transport: "pigeon"})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT)
	for _, transport := range s.opened.GetTransports() {
		_, err = s.access.Connect(ctx, &kvdv1.ConnectRequest{
			SessionId: s.opened.GetSessionId(), Transport: transport, Offer: []byte("garbage"),
		})
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, transport)
	}
	quiet := openSession(t, c, "quiet")
	require.False(t, quiet.opened.GetOneSided())
	_, err = quiet.access.Connect(ctx, &kvdv1.ConnectRequest{
		SessionId: quiet.opened.GetSessionId(), Transport: "tcp",
	})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	_, err = quiet.access.Regions(ctx, &kvdv1.RegionsRequest{
		SessionId: quiet.opened.GetSessionId(), Transport: "tcp",
	})
	servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_DENIED)
	for want, req := range map[kvdv1.ErrorDetail_Reason]*kvdv1.OpenSessionRequest{
		kvdv1.ErrorDetail_REASON_WRONG_CLUSTER:     {ClusterId: "x", LayoutVersion: layout.Version},
		kvdv1.ErrorDetail_REASON_LAYOUT_VERSION:    {LayoutVersion: layout.Version + 1},
		kvdv1.ErrorDetail_REASON_UNKNOWN_NAMESPACE: {LayoutVersion: layout.Version, Namespace: "nowhere"},
	} {
		stream, err := s.access.OpenSession(ctx, req)
		require.NoError(t, err)
		_, err = stream.Recv()
		servertest.RequireReason(t, err, want)
	}
	// Shards that do not exist have no route.
	routes, err := s.access.Routes(ctx, &kvdv1.RoutesRequest{
		SessionId: s.opened.GetSessionId(), Shards: []uint32{0, 1, 3, ^uint32(0)},
	})
	require.NoError(t, err)
	require.Len(t, routes.GetRoutes(), 1)
	// Unknown regions are omitted.
	regs, err := s.access.Regions(ctx, &kvdv1.RegionsRequest{
		SessionId: s.opened.GetSessionId(), Transport: "tcp", Regions: []uint32{0, 99},
	})
	require.NoError(t, err)
	require.Len(t, regs.GetRegions(), 1)
}

// A stopping node notifies its sessions and revokes their access.
func TestSessionClosedOnStop(t *testing.T) {
	c, providers := served(t)
	s := openSession(t, c, "")
	var conns []rdma.Conn
	for _, p := range providers {
		conns = append(conns, s.connect(p))
	}
	c.StopNode(0)
	ev, err := s.stream.Recv()
	require.NoError(t, err)
	require.NotEmpty(t, ev.GetClosing().GetReason())
	_, err = s.stream.Recv()
	require.ErrorIs(t, err, io.EOF)
	for _, conn := range conns {
		testutil.Eventually(t, "reads to fail", func() bool {
			_, err := read(conn, 0, 0, layout.RecordSize)
			return err != nil
		})
	}
}

func openFiles(t testing.TB) int {
	all, err := os.ReadDir("/proc/self/fd")
	require.NoError(t, err)
	return len(all)
}

// CreateNamespace succeeds through a node whose meta replica is lagging.
func TestCreateNamespaceOnLaggingNode(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := servertest.Start(t, 3, 1)
	c.LeadMeta(0)
	behind := c.Nodes[1]
	defer behind.Store.Meta.Pause()() // simulates a snapshot installation or a stalled disk
	r, err := c.ClusterClient(1).CreateNamespace(servertest.Context(t), &kvdv1.CreateNamespaceRequest{Name: "mine"})
	require.NoError(t, err)
	require.Equal(t, "mine", r.GetNamespace().GetName())
}

// openTopology opens a session that subscribes to topology changes.
func openTopology(t testing.TB, c *servertest.Cluster, node int) *clientSession {
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	s := &clientSession{t: t, access: kvdv1.NewAccessClient(c.Conns[node]), close: cancel}
	var err error
	s.stream, err = s.access.OpenSession(ctx, &kvdv1.OpenSessionRequest{
		LayoutVersion: layout.Version, Topology: true,
	})
	require.NoError(t, err)
	first, err := s.stream.Recv()
	require.NoError(t, err)
	s.opened = first.GetOpened()
	return s
}

// awaitTopology returns the first topology event that satisfies f.
func (s *clientSession) awaitTopology(f func(*kvdv1.Topology) bool) *kvdv1.Topology {
	for {
		e, err := s.stream.Recv()
		require.NoError(s.t, err)
		if t := e.GetTopology(); t != nil && f(t) {
			return t
		}
	}
}

// Every node announces a new leader to its sessions, and only the leader's control record has a
// nonzero ServedTerm.
func TestSessionLeaderEvents(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 2)
		was := c.LeaderOf(1)
		to := (was + 1) % 3
		var all []*clientSession
		for i := range c.Nodes {
			all = append(all, openTopology(t, c, i))
		}
		_, err := kvdv1.NewClusterClient(c.Conns[was]).TransferLeader(servertest.Context(t), &kvdv1.TransferLeaderRequest{
			Shard: 1, ToNode: uint64(to + 1),
		})
		require.NoError(t, err)
		for i, s := range all {
			s.awaitTopology(func(e *kvdv1.Topology) bool {
				for _, r := range e.GetRoutes() {
					if r.GetShard() != 1 || r.GetLeaderNode() != uint64(to+1) {
						continue
					}
					rec, ok := layout.DecodeRecord(r.GetLocal().GetRecord())
					require.True(t, ok)
					require.Equal(t, uint64(i+1), rec.Replica)
					require.Equal(t, s.opened.GetBootId(), rec.BootID)
					require.Equal(t, []uint64{1, 2, 3}, r.GetVoters())
					if i != to || rec.ServedTerm != 0 {
						require.Equal(t, i == to, rec.ServedTerm != 0)
						return true
					}
				}
				return false
			})
		}
	})
}

// Sessions are notified of new cluster members and of the resulting replica moves. The version of
// the member list increases with each change.
func TestSessionMemberEvents(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAlone(t, 2)
		// The node's first poll announces the initial list, even to a session that was opened with it.
		time.Sleep(2 * time.Second)
		s := openTopology(t, c, 0)
		routes := openTopology(t, c, 0)
		version := s.opened.GetMembersVersion()
		for want := 2; want <= 3; want++ {
			by := c.AddNode(c.Nodes[0].Address())
			require.NoError(t, c.StartNode(by))
			var members []*kvdv1.Member
			for len(members) < want {
				e := s.awaitTopology(func(e *kvdv1.Topology) bool { return e.GetMembersVersion() != 0 })
				require.Greater(t, e.GetMembersVersion(), version)
				require.Empty(t, e.GetMembers())
				version = e.GetMembersVersion()
				r, err := s.access.Routes(servertest.Context(t), &kvdv1.RoutesRequest{SessionId: s.opened.GetSessionId()})
				require.NoError(t, err)
				require.GreaterOrEqual(t, r.GetMembersVersion(), version)
				members = r.GetMembers()
			}
			require.Equal(t, c.Nodes[by].Address(), members[want-1].GetAddress())
		}
		moved := map[uint32]bool{}
		routes.awaitTopology(func(e *kvdv1.Topology) bool {
			for _, r := range e.GetRoutes() {
				moved[r.GetShard()] = len(r.GetVoters()) == 3 && len(r.GetVotersOutgoing()) == 0
			}
			return moved[1] && moved[2]
		})
	})
}

// withNIC starts a single node with the shm and tcp transports and a simulated NIC. The NIC serves
// reads without involving the node.
func withNIC(t testing.TB) (*servertest.Cluster, *simnic.Fabric, []rdma.Provider) {
	f, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(f.Close)
	providers := []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, f.Host("node"), tcp.Provider{}}
	c := servertest.Start(t, 1, 2, func(cfg *server.Config) { cfg.Providers, cfg.HostID = providers, "here" })
	c.LeaderOf(1)
	c.LeaderOf(2)
	providers[1] = f.Host("client")
	return c, f, providers
}

// A NIC checks no permissions, so the node must close the connection when the session ends, when
// memory access keys are rotated and when the node stops.
func TestSessionRevokesNICReads(t *testing.T) {
	t.Parallel()
	c, _, providers := withNIC(t)
	w, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	nic := providers[1]
	fails := func(conn rdma.Conn, why string) {
		t.Helper()
		testutil.Eventually(t, why, func() bool {
			_, err := read(conn, 0, 0, layout.RecordSize)
			return errors.Is(err, rdma.ErrRevoked)
		})
		<-conn.Done()
		_, err := read(conn, w.GetLocation().GetRegion(), w.GetLocation().GetOffset(), int(w.GetLocation().GetLength()))
		require.ErrorIs(t, err, rdma.ErrRevoked)
	}
	open := func() (*clientSession, rdma.Conn) {
		s := openSession(t, c, "")
		conn := s.connect(nic)
		require.Equal(t, "value", string(readObject(t, conn, s.opened.GetHashSeed(), w.GetLocation()).Value))
		return s, conn
	}
	s, conn := open()
	_, other := open()
	s.close()
	fails(conn, "revocation after the stream ends")
	_, err = read(other, 0, 0, layout.RecordSize)
	require.NoError(t, err, "other sessions must be unaffected")

	s, conn = open()
	old := s.regions(nic.Name())
	require.NoError(t, c.Nodes[0].Access.Exporter.RotateKeys(1))
	_, err = read(conn, 0, 0, layout.RecordSize)
	require.ErrorIs(t, err, rdma.ErrRevoked, "access must be revoked before RotateKeys returns")
	fails(other, "revocation of the namespace's other connections")
	// The session can reconnect, but the old memory access keys do not work on the new connection.
	in, err := nic.NewInitiator(rdma.InitiatorConfig{})
	require.NoError(t, err)
	defer func() { require.NoError(t, in.Close()) }()
	d, err := in.Prepare(servertest.Context(t))
	require.NoError(t, err)
	r, err := s.access.Connect(servertest.Context(t), &kvdv1.ConnectRequest{
		SessionId: s.opened.GetSessionId(), Transport: nic.Name(), Offer: d.Offer(),
	})
	require.NoError(t, err)
	conn, err = d.Connect(servertest.Context(t), r.GetAnswer())
	require.NoError(t, err)
	for id, reg := range old {
		require.NoError(t, conn.AddRegion(rdma.RegionID(id), reg.GetLength(), reg.GetAttr()))
	}
	_, err = read(conn, 0, 0, layout.RecordSize)
	require.ErrorIs(t, err, rdma.ErrAccess)

	_, conn = open()
	c.StopNode(0)
	fails(conn, "revocation after the node stops")
}

// Reads never return stale versions while all nodes rotate their memory access keys continuously.
func TestSessionKeyRotationUnderLoad(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	f, err := simnic.New(simnic.Config{Delay: simnic.Range{Min: 5 * time.Microsecond, Max: 50 * time.Microsecond}})
	require.NoError(t, err)
	t.Cleanup(f.Close)
	hosts := 0
	c := servertest.Start(t, 3, 4, func(cfg *server.Config) {
		hosts++
		cfg.Providers = []rdma.Provider{f.Host(fmt.Sprint("node", hosts))}
	})
	var endpoints []string
	for _, n := range c.Nodes {
		endpoints = append(endpoints, n.Address())
	}
	dial := func(name string) *core.Client {
		cl, err := core.Dial(servertest.Context(t), core.Config{Config: kvd.Config{
			Endpoints: endpoints,
			Logger:    servertest.Logger(t), CallTimeout: 20 * time.Second,
		}, Providers: []rdma.Provider{f.Host(name)}})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, cl.Close()) })
		return cl
	}
	const keys, writes = 4, 150
	key := func(k int) []byte { return fmt.Appendf(nil, "key-%d", k) }
	writer := dial("writer")
	var acked [keys]atomic.Uint64
	for k := range keys {
		v, err := writer.Put(servertest.Context(t), key(k), []byte("0"))
		require.NoError(t, err)
		acked[k].Store(v)
	}
	stop := make(chan struct{})
	var load errgroup.Group
	var gets atomic.Uint64
	readers := []*core.Client{dial("reader0"), dial("reader1")}
	for i := range 4 {
		load.Go(func() error {
			var seen [keys]uint64
			for n := 0; ; n++ {
				select {
				case <-stop:
					return nil
				default:
				}
				k := n % keys
				least := max(acked[k].Load(), seen[k])
				o, err := readers[i%2].Get(context.Background(), key(k))
				if err != nil {
					return err
				}
				if o.Version < least {
					return fmt.Errorf("key %d was read at version %d, after %d", k, o.Version, least)
				}
				seen[k] = o.Version
				gets.Add(1)
			}
		})
	}
	var rotations sync.WaitGroup
	rotations.Go(func() {
		for {
			for _, n := range c.Nodes {
				select {
				case <-stop:
					return
				case <-time.After(5 * time.Millisecond):
				}
				if err := n.Access.Exporter.RotateKeys(1); err != nil {
					t.Error(err)
				}
			}
		}
	})
	for n := range writes {
		k := n % keys
		v, err := writer.Put(servertest.Context(t), key(k), fmt.Append(nil, n))
		require.NoError(t, err)
		acked[k].Store(v)
	}
	close(stop)
	require.NoError(t, load.Wait())
	rotations.Wait()
	t.Logf("%d gets", gets.Load())
	require.Greater(t, gets.Load(), uint64(writes))
	// Clients return to one-sided reads once the rotations stop.
	for i, r := range readers {
		testutil.Eventually(t, fmt.Sprint("reader ", i, " to resume one-sided reads"), func() bool {
			before := oneSided(r)
			for k := range keys {
				_, err := r.Get(servertest.Context(t), key(k))
				require.NoError(t, err)
			}
			return oneSided(r) == before+keys
		})
	}
}

func oneSided(c *core.Client) (n uint64) {
	for _, g := range c.Stats().Gets {
		if g.Transport == "simnic" {
			n += g.Count
		}
	}
	return n
}

// Opening and closing many sessions on every transport leaks no resources.
func TestSessionLeaks(t *testing.T) {
	testutil.Slow(t)
	c, _, providers := withNIC(t)
	_, err := c.Put("key", "value", nil)
	require.NoError(t, err)
	n := c.Nodes[0]
	one := func(t *testing.T, i int) error {
		s := openSession(t, c, "")
		var ends []func()
		for _, p := range providers {
			conn, done, err := s.dial(p)
			if err != nil {
				return err
			}
			if _, err := read(conn, 0, 0, layout.RecordSize); err != nil {
				return err
			}
			ends = append(ends, done)
		}
		if i%3 == 0 {
			ends = append([]func(){s.close}, ends...) // close the session before its connections
		} else {
			ends = append(ends, s.close)
		}
		for _, end := range ends {
			end()
		}
		return nil
	}
	quiet := func() bool {
		for _, st := range n.Access.Exporter.Stats() {
			if st.Connections != 0 {
				return false
			}
		}
		return n.Access.Sessions.Count() == 0
	}
	round := func(sessions int) footprint {
		// Use a subtest so that its cleanup functions are released before the heap is measured.
		t.Run(fmt.Sprint(sessions), func(t *testing.T) {
			var g errgroup.Group
			g.SetLimit(8)
			for i := range sessions {
				g.Go(func() error { return one(t, i) })
			}
			require.NoError(t, g.Wait())
			testutil.Eventually(t, "all sessions to close", quiet)
		})
		return footprintOf(t, n)
	}
	warmup := 100
	if testing.Short() {
		warmup = 10
	}
	before := round(warmup)
	after := round(10 * warmup)
	t.Cleanup(func() { t.Logf("before %+v, after %+v", before, after) })
	testutil.Eventually(t, "resources to be released", func() bool {
		after = footprintOf(t, n)
		return after.within(before)
	})
	require.EqualValues(t, len(providers)*len(openSession(t, c, "").regions("tcp")), before.regions)
	accepted := uint64(0)
	for _, st := range n.Access.Exporter.Stats() {
		accepted += st.Accepted
	}
	require.EqualValues(t, 11*warmup*len(providers), accepted)
}

// footprint is the resource usage of the process.
type footprint struct {
	goroutines, files, maps int
	heap                    uint64 // live bytes after garbage collection
	regions                 float64
}

func footprintOf(t testing.TB, n *servertest.Node) footprint {
	runtime.GC()
	runtime.GC() // collects what the first cycle's finalizers released
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	f := footprint{goroutines: runtime.NumGoroutine(), files: openFiles(t), heap: m.HeapAlloc}
	// Every protection domain registers the table of control records, so a leaked domain also
	// raises the number of regions.
	f.regions = servertest.Metric(t, n, "kvd_transport_regions", "")
	maps, err := os.ReadFile("/proc/self/maps")
	require.NoError(t, err)
	f.maps = strings.Count(string(maps), "kvd")
	return f
}

// within reports whether the resource usage in f exceeds the baseline by at most a small tolerance.
// It detects a leak of about 512 bytes per session over 1,000 sessions.
func (f footprint) within(before footprint) bool {
	return f.regions == before.regions && f.files <= before.files+4 && f.maps <= before.maps &&
		f.goroutines <= before.goroutines+8 && f.heap < before.heap+512<<10
}

// A node that runs on a copied data directory revokes its clients' read access as soon as a peer
// reports that the original node is running too. Once the original stops, its peers reject the copy
// as outdated.
func TestDuplicateNodeRevokesReads(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	fabric, err := simnic.New(simnic.Config{})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	c := servertest.Start(t, 3, 2)
	c.Stop()
	cfg := c.Configs[0]
	cfg.DataDir, cfg.ListenAddr = t.TempDir(), servertest.FreeAddrs(t, 1)[0]
	cfg.DuplicateTimeout = time.Hour
	cfg.Providers = []rdma.Provider{fabric.Host("copy")}
	require.NoError(t, os.CopyFS(cfg.DataDir, os.DirFS(c.Configs[0].DataDir)))
	duplicate := servertest.New(t, []server.Config{cfg})
	duplicate.MustStart(0)
	conn := openSession(t, duplicate, "").connect(fabric.Host("client"))
	readRecord := func() error {
		_, err := read(conn, 0, 0, layout.RecordSize)
		return err
	}
	open := func() error {
		stream, err := kvdv1.NewAccessClient(duplicate.Conns[0]).OpenSession(servertest.Context(t),
			&kvdv1.OpenSessionRequest{LayoutVersion: layout.Version})
		require.NoError(t, err)
		_, err = stream.Recv()
		return err
	}
	require.NoError(t, readRecord(), "without peers the copy is undetectable")

	c.MustStart(0)
	c.MustStart(1, 2)
	testutil.Eventually(t, "one-sided reads fail", func() bool { return readRecord() != nil })
	testutil.Eventually(t, "sessions are rejected", func() bool {
		return rpcerr.ReasonOf(open()) == kvdv1.ErrorDetail_REASON_NOT_READY
	})
	c.RequireWritable()
	require.Empty(t, c.Nodes[0].Fatal())
	c.StopNode(0)
	testutil.Eventually(t, "the copy fails", func() bool { return server.IsDamage(duplicate.Nodes[0].Life.Err()) })
	require.ErrorIs(t, duplicate.Nodes[0].Stop(t.Context()), server.ErrRestart)
}
