package peer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/memnet"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const testAddr = "127.0.0.1:2"

func identity(id uint64) *kvdv1.Identity {
	return &kvdv1.Identity{ClusterId: "test", NodeId: id, Incarnation: id}
}

// fakeMembers implements Members. Every node ID resolves to testAddr.
type fakeMembers struct {
	self *kvdv1.Identity
	// incarnation is that of every peer. If it is zero, a peer's incarnation equals its ID.
	incarnation uint64
}

func (m fakeMembers) Self() *kvdv1.Identity                                    { return m.self }
func (fakeMembers) Progress() uint64                                           { return 0 }
func (fakeMembers) Resolve(raft.NodeID) (string, bool)                         { return testAddr, true }
func (fakeMembers) StreamEnded(context.Context, raft.NodeID, time.Time, error) {}

func (m fakeMembers) Node(id uint64) *kvdv1.NodeRecord {
	return &kvdv1.NodeRecord{Incarnation: cmp.Or(m.incarnation, id)}
}

// newTransport returns the transport of node 1.
func newTransport(t *testing.T, network *memnet.Network) *Transport {
	tr := New(Config{
		Members:       fakeMembers{self: identity(1)},
		OnUnreachable: func(raft.NodeID) {},
		Dial:          network.Dial,
		Logger:        slog.New(slog.DiscardHandler),
	})
	t.Cleanup(tr.Close)
	return tr
}

// receiver is a fake Peer server that acts as node 2.
type receiver struct {
	kvdv1.UnimplementedPeerServer
	messages chan []raft.GroupMessage
}

func startReceiver(t *testing.T, network *memnet.Network) *receiver {
	l, err := network.Listen("tcp", testAddr)
	require.NoError(t, err)
	r, srv := &receiver{messages: make(chan []raft.GroupMessage, 1)},
		grpc.NewServer(grpc.ForceServerCodecV2(protoalias.Codec))
	kvdv1.RegisterPeerServer(srv, r)
	go func() { _ = srv.Serve(l) }()
	t.Cleanup(srv.Stop)
	return r
}

func (r *receiver) Raft(s kvdv1.Peer_RaftServer) error        { return Receive(s, 1, 2, r, func(Stamp) {}) }
func (r *receiver) Step(msgs []raft.GroupMessage)             { r.messages <- msgs }
func (r *receiver) Heartbeat(raft.NodeID, raft.NodeHeartbeat) {}

func (r *receiver) Hello(ctx context.Context, _ *kvdv1.HelloRequest) (*kvdv1.HelloResponse, error) {
	return &kvdv1.HelloResponse{}, CheckRecipient(ctx, identity(2))
}

func TestReportUpResetsBackoff(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		network := &memnet.Network{}
		tr := newTransport(t, network)
		tr.Connect(2)
		time.Sleep(time.Minute)
		require.True(t, tr.Failing(testAddr))

		r := startReceiver(t, network)
		for range 3 { // must not block
			tr.ReportUp(2)
		}
		time.Sleep(minBackoff)
		synctest.Wait()
		tr.Send(2, []raft.GroupMessage{{Group: 7, Message: &raftpb.Message{From: new(uint64(1)), To: new(uint64(2))}}})
		synctest.Wait()
		require.Len(t, r.messages, 1)
		require.EqualValues(t, 7, (<-r.messages)[0].Group)
	})
}

// stuckConn blocks from its first large write on, like a connection with a long queue.
type stuckConn struct {
	net.Conn
	ctx context.Context
}

func (c stuckConn) Write(p []byte) (int, error) {
	if len(p) > 8<<10 {
		<-c.ctx.Done()
	}
	return c.Conn.Write(p)
}

func TestHeartbeatsDoNotWaitForEntries(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		network := &memnet.Network{}
		r := startReceiver(t, network)
		tr := newTransport(t, network)
		tr.cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := network.Dial(ctx, addr)
			return stuckConn{c, t.Context()}, err
		}
		message := func(kind raftpb.MessageType, entries ...*raftpb.Entry) raft.GroupMessage {
			m := &raftpb.Message{Type: &kind, From: new(uint64(1)), To: new(uint64(2)), Entries: entries}
			return raft.GroupMessage{Group: 7, Message: m}
		}
		large := message(raftpb.MsgApp, &raftpb.Entry{Data: make([]byte, 1<<20)})
		tr.Send(2, []raft.GroupMessage{large, message(raftpb.MsgHeartbeat)})
		synctest.Wait()
		require.Len(t, r.messages, 1)
		require.Equal(t, raftpb.MsgHeartbeat, (<-r.messages)[0].Message.GetType())
	})
}

func TestConnTo(t *testing.T) {
	network := &memnet.Network{}
	startReceiver(t, network)
	tr := newTransport(t, network)
	hello := func(to uint64) error {
		conn := tr.ConnTo(to)
		_, err := kvdv1.NewPeerClient(conn).Hello(t.Context(), &kvdv1.HelloRequest{})
		return err
	}
	require.NoError(t, hello(2))
	require.Equal(t, kvdv1.ErrorDetail_REASON_NOT_READY, rpcerr.ReasonOf(hello(3)))
}

// TestMain configures an unreachable proxy before any test runs, because Go reads the proxy
// environment variables only once per process.
func TestMain(m *testing.M) {
	if err := errors.Join(os.Setenv("HTTPS_PROXY", "http://127.0.0.1:1"), os.Setenv("NO_PROXY", "none")); err != nil {
		panic(err)
	}
	m.Run()
}

func TestProxyIsIgnored(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	srv := grpc.NewServer()
	kvdv1.RegisterPeerServer(srv, &receiver{})
	go func() { _ = srv.Serve(l) }()
	defer srv.Stop()
	tr := New(Config{})
	defer tr.Close()
	// 0.0.0.0 reaches the local host but, unlike 127.0.0.1, is not exempt from proxying.
	conn, err := tr.Conn(fmt.Sprint("0.0.0.0:", l.Addr().(*net.TCPAddr).Port))
	require.NoError(t, err)
	_, err = kvdv1.NewPeerClient(conn).Hello(t.Context(), &kvdv1.HelloRequest{})
	require.NoError(t, err)
}
