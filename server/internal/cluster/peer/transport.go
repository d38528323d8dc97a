package peer

import (
	"cmp"
	"context"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
)

// Members tells a Transport about this node and its peers. membership.Manager implements it. Its
// methods are called concurrently.
type Members interface {
	// Self returns the identity of this node.
	Self() *kvdv1.Identity
	// Progress returns the sequence number of this node's Raft log store, with which peers detect a
	// rolled-back data directory.
	Progress() uint64
	// Node returns the registry record of a node, or nil if the node is unknown.
	Node(id uint64) *kvdv1.NodeRecord
	// Resolve returns the current address of a node.
	Resolve(raft.NodeID) (addr string, ok bool)
	// StreamEnded is called when a stream to a node fails, with the time at which it was opened. The
	// next stream to that node is opened only after it returns.
	StreamEnded(ctx context.Context, to raft.NodeID, opened time.Time, err error)
}

// Config configures a Transport. Its functions are called concurrently.
type Config struct {
	Members Members
	// Clock, if set, is the local clock, whose readings the streams carry to the peers.
	Clock clock.Clock
	// OnUnreachable is called when messages to a node may have been lost. It must not block.
	OnUnreachable func(raft.NodeID)

	// Credentials are the dial options that authenticate this node. If there are none, connections
	// use plaintext.
	Credentials []grpc.DialOption
	// Dial, if set, replaces the TCP dialer.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// DialNode, if set, replaces the default way of connecting to a cluster member. The simulator
	// uses it to bypass gRPC's transport.
	DialNode func(raft.NodeID) (grpc.ClientConnInterface, error)

	// QueueBytes is divided equally among the send queues of all servers. The default is 128 MiB.
	QueueBytes int

	Logger *slog.Logger
}

// Transport holds the connections and send queues to other nodes. It implements raft.Transport
// except for snapshots, and is safe for concurrent use.
type Transport struct {
	cfg Config
	// queueLimit is the size limit in bytes of each peer's send queue, which is its share of
	// Config.QueueBytes.
	queueLimit atomic.Int64
	sockets    sync.Map // the latest net.Conn of each shared connection, by address

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu struct {
		sync.Mutex
		conns   map[string]*grpc.ClientConn
		senders map[raft.NodeID]*sender
		pings   map[raft.NodeID]time.Time // when each outstanding ping was sent
		closed  bool
	}
}

// New returns a Transport that connects on demand.
func New(cfg Config) *Transport {
	t := &Transport{cfg: cfg}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.mu.conns = map[string]*grpc.ClientConn{}
	t.mu.senders = map[raft.NodeID]*sender{}
	t.mu.pings = map[raft.NodeID]time.Time{}
	return t
}

// senderFor returns the sender for a node. On first use, it creates the sender and starts the
// goroutine that keeps its streams open. It may return nil after Close.
func (t *Transport) senderFor(id raft.NodeID) *sender {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.senders[id] == nil && !t.mu.closed {
		snd := newSender(id)
		t.mu.senders[id] = snd
		t.divideQueueLocked()
		t.wg.Go(func() { t.run(t.ctx, snd) })
	}
	return t.mu.senders[id]
}

// divideQueueLocked divides Config.QueueBytes among the peers that are servers. Cache nodes do not
// count, because they are sent no log entries.
func (t *Transport) divideQueueLocked() {
	servers := 0
	for id := range t.mu.senders {
		if t.cfg.Members.Node(uint64(id)).GetRole() == kvdv1.Role_ROLE_SERVER {
			servers++
		}
	}
	t.queueLimit.Store(int64(max(cmp.Or(t.cfg.QueueBytes, defaultQueueBytes)/max(servers, 1), minQueueBytes)))
}

// dropIfGone discards a sender if its node is no longer a member, and reports whether it did. If
// the node joins again, senderFor creates a new sender.
func (t *Transport) dropIfGone(snd *sender) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.cfg.Members.Node(uint64(snd.to))
	gone := r == nil || r.GetState() == kvdv1.NodeState_NODE_STATE_REMOVED
	if gone {
		delete(t.mu.senders, snd.to)
	}
	return gone
}

// Connect opens the stream to a node even if there is nothing to send. The stream's handshake
// carries this process's boot ID, which the other node needs to detect duplicate nodes.
func (t *Transport) Connect(id raft.NodeID) { t.senderFor(id) }

// Send queues messages for a node, or drops them if its queue is full.
func (t *Transport) Send(to raft.NodeID, msgs []raft.GroupMessage) {
	snd := t.senderFor(to)
	if snd == nil {
		return
	}
	if dropped := snd.enqueue(msgs, int(t.queueLimit.Load())); dropped > 0 {
		t.cfg.OnUnreachable(to)
	}
}

// SendHeartbeat sends a heartbeat ahead of queued messages, replacing any unsent heartbeat.
func (t *Transport) SendHeartbeat(to raft.NodeID, hb raft.NodeHeartbeat) {
	if snd := t.senderFor(to); snd != nil && !snd.stalled.Load() {
		snd.control.setHeartbeat(hb)
	}
}

// ReportUp resets the reconnection backoff for a node that is known to be running. Otherwise a
// restarted node would receive nothing from its leaders until the backoff expired.
func (t *Transport) ReportUp(id raft.NodeID) {
	addr, _ := t.cfg.Members.Resolve(id)
	t.mu.Lock()
	if snd := t.mu.senders[id]; snd != nil {
		snd.retry.Notify()
	}
	c := t.mu.conns[addr]
	t.mu.Unlock()
	// Reset gRPC's own reconnection delay too, but only if the connection has failed. In other
	// states there is no delay to reset, and calling ResetConnectBackoff on a connection that is
	// still connecting causes a data race in gRPC v1.85.
	if c != nil && c.GetState() == connectivity.TransientFailure {
		c.ResetConnectBackoff()
	}
}

// StopStreams cancels all outgoing streams. Connections remain usable until Close.
func (t *Transport) StopStreams() { t.cancel() }

// Close stops all streams, waits for them and closes all connections.
func (t *Transport) Close() {
	t.cancel()
	t.mu.Lock()
	conns := t.mu.conns
	t.mu.conns, t.mu.closed = nil, true
	t.mu.Unlock()
	t.wg.Wait()
	for _, c := range conns {
		_ = c.Close()
	}
}
