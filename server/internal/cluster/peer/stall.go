package peer

import (
	"context"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
)

// A follower that receives heartbeats assumes that its leader can also send it log entries. That is
// false if only small packets get through, as with a wrong MTU, and the heartbeats would then
// prevent the election that replaces a leader that can commit nothing. A node therefore probes the
// connection that carries entries. While that connection is stalled, the node sends the peer no
// heartbeats or votes, so Raft treats the fault as an ordinary partition.
const (
	// probeInterval is how often a connection that carries messages is probed.
	probeInterval = time.Second
	// stallAfter is how long a probe may go unanswered, with no data moving on its connection,
	// before the connection counts as stalled.
	stallAfter = 3 * time.Second
	// largeProbeBytes is the size of the probes that test whether a stalled connection has
	// recovered. It exceeds a jumbo frame, because small packets get through even if the MTU is
	// wrong.
	largeProbeBytes = 16 << 10
)

// watchEntries probes conn, which carries the queue snd.entries, whenever it is in use or stalled.
// It returns when ctx is done.
func (t *Transport) watchEntries(ctx context.Context, snd *sender, conn *grpc.ClientConn) {
	for {
		if snd.used.Swap(false) || snd.stalled.Load() {
			t.probe(ctx, snd, conn)
		}
		if !syncutil.Sleep(ctx, probeInterval) {
			return
		}
	}
}

// probe sends a health check over conn, where it queues behind the log entries, and waits for the
// outcome. It sets snd.stalled if the connection moves no data for stallAfter, and clears it if the
// peer responds.
func (t *Transport) probe(ctx context.Context, snd *sender, conn *grpc.ClientConn) {
	req := &healthpb.HealthCheckRequest{}
	if snd.stalled.Load() {
		req.Service = strings.Repeat("x", largeProbeBytes)
	}
	sent := time.Now()
	outcome := make(chan codes.Code, 1)
	t.wg.Go(func() {
		_, err := healthpb.NewHealthClient(conn).Check(ctx, req)
		outcome <- status.Code(err)
	})
	for {
		select {
		case code := <-outcome:
			answered := code != codes.Unavailable && code != codes.Canceled
			if answered && snd.stalled.Swap(false) {
				t.cfg.Logger.Info("entries reach the peer again", "peer", uint64(snd.to))
			}
			return
		case <-time.After(stallAfter / 10):
		}
		silent := time.Now().After(t.socketInfo(conn).Deadline(sent, stallAfter))
		if silent && !snd.stalled.Swap(true) {
			t.cfg.Logger.Warn("entries do not reach the peer; if it is running, check the network's MTU",
				"peer", uint64(snd.to))
		}
	}
}

// dialShared opens the socket of the connection that all RPCs to addr share, and remembers the
// socket so that probes can tell whether data moves on it.
func (t *Transport) dialShared(ctx context.Context, addr string) (net.Conn, error) {
	c, err := t.DialTCP(ctx, addr)
	if err == nil {
		t.sockets.Store(addr, c)
	}
	return c, err
}

func (t *Transport) socketInfo(conn *grpc.ClientConn) tcpinfo.Info {
	socket, ok := t.sockets.Load(strings.TrimPrefix(conn.Target(), targetScheme))
	if !ok {
		return tcpinfo.Info{}
	}
	return tcpinfo.Of(socket.(net.Conn))
}
