package peer

import (
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/raft"
)

// Unresponsive reports whether a node has left a ping unanswered, and has moved no data, for the
// given time. It sends a ping unless one is outstanding, and does not block. A caller whose request
// is late thus calls it repeatedly, and a node that nobody waits for gets no pings.
func (t *Transport) Unresponsive(id raft.NodeID, limit time.Duration) bool {
	conn, err := t.uncheckedConn(id)
	if err != nil {
		return true
	}
	sent := t.ping(id, conn)
	var link tcpinfo.Info
	if c, ok := conn.(*grpc.ClientConn); ok {
		link = t.socketInfo(c)
	}
	return time.Now().After(link.Deadline(sent, limit))
}

// ping sends a health check to a node unless one is outstanding, and returns when the outstanding
// one was sent. A ping has no deadline, so later requests to a node that hangs find that out at
// once. It ends with its connection.
func (t *Transport) ping(id raft.NodeID, conn grpc.ClientConnInterface) (sent time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if sent, ok := t.mu.pings[id]; ok {
		return sent
	}
	sent = time.Now()
	if t.mu.closed {
		return sent
	}
	t.mu.pings[id] = sent
	t.wg.Go(func() {
		// The outcome does not matter: if the connection has failed, so have the requests on it.
		_, _ = healthpb.NewHealthClient(conn).Check(t.ctx, &healthpb.HealthCheckRequest{})
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.mu.pings, id)
	})
	return sent
}
