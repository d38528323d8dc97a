package conn

import (
	"context"
	"io"
	"log/slog"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/connpool"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// A client may be able to reach an endpoint but not the addresses that the nodes advertise, as with
// kubectl port-forward. The Pool then tunnels its connections through that endpoint. This happens
// below gRPC, so every RPC works unchanged and TLS stays end to end.

const (
	// relayDelay is how long a direct connection is tried before a tunnel is tried as well. Waiting
	// for an error is not enough, because a firewall may drop packets silently.
	relayDelay = 300 * time.Millisecond
	// relayRetry rate-limits attempts to open a tunnel to a node that is down.
	relayRetry = 3 * time.Second
	// directRetry is how often a client that reaches a node through a tunnel tries to connect
	// directly.
	directRetry = 5 * time.Second
)

// reachability records how a Remote has been reached.
type reachability struct {
	// direct is set once a direct connection succeeds. A later failure then most likely means that
	// the node is down, and thousands of clients must not all ask one endpoint for a tunnel to it.
	direct   atomic.Bool
	relayed  atomic.Bool               // the latest connection is a tunnel
	socket   socket                    // the latest connection
	failedAt atomic.Pointer[time.Time] // when a tunnel last failed to open

	auxiliaries *connpool.Pool[*auxiliary]
}

// Relayed reports whether the latest connection to r is a tunnel through another node.
func (r *Remote) Relayed() bool { return r.reach.relayed.Load() }

// Relaying reports whether the Pool has ever used a tunnel.
func (p *Pool) Relaying() bool { return p.relaying.Load() }

// dial connects to addr directly or, failing that, through a tunnel. If both fail, it returns the
// error of the direct connection.
func (p *Pool) dial(ctx context.Context, addr string) (net.Conn, error) {
	r, err := p.Get(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, p.cfg.ConnectTimeout)
	defer cancel() // also called by the first of two attempts that succeeds
	via := p.relayFor(r)
	if via == nil {
		return p.dialDirect(ctx, r)
	}
	var tunnel net.Conn
	directDone := make(chan struct{})
	tunnelDone := make(chan struct{})
	go func() {
		defer close(tunnelDone)
		select {
		case <-directDone:
		case <-time.After(relayDelay):
		}
		tunnel = p.openTunnel(ctx, via, r)
		if tunnel != nil {
			cancel()
		}
	}()
	direct, err := p.dialDirect(ctx, r)
	if err == nil {
		cancel()
	}
	close(directDone)
	<-tunnelDone
	switch {
	case tunnel == nil:
		r.reach.failedAt.Store(new(time.Now()))
		return direct, err
	case err == nil:
		_ = tunnel.Close()
		return direct, nil
	}
	r.reach.socket.Store(&tunnel)
	r.reach.relayed.Store(true)
	if !p.relaying.Swap(true) {
		p.cfg.Logger.Warn("cannot reach some nodes directly; relaying their requests through an endpoint, "+
			"which is slower", slog.String("unreachable", r.Addr), slog.String("endpoint", via.Addr))
	}
	return tunnel, nil
}

// dialSocket connects to addr, and records the connection in latest.
func (p *Pool) dialSocket(ctx context.Context, addr string, latest *socket) (c net.Conn, err error) {
	if p.cfg.Dialer != nil {
		c, err = p.cfg.Dialer(ctx, addr)
	} else {
		c, err = new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	if err == nil {
		latest.Store(&c)
	}
	return c, err
}

func (p *Pool) dialDirect(ctx context.Context, r *Remote) (net.Conn, error) {
	c, err := p.dialSocket(ctx, r.Addr, &r.reach.socket)
	if err == nil {
		r.reach.direct.Store(true)
		r.reach.relayed.Store(false)
	}
	return c, err
}

// relayFor returns a directly connected endpoint that can relay a connection to r, or nil.
func (p *Pool) relayFor(r *Remote) *Remote {
	if at := r.reach.failedAt.Load(); r.reach.direct.Load() || (at != nil && time.Since(*at) < relayRetry) {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, addr := range p.cfg.Endpoints {
		via := p.mu.remotes[addr]
		if via != nil && via.reach.direct.Load() && via.cc.(*grpc.ClientConn).GetState() == connectivity.Ready {
			return via
		}
	}
	return nil
}

// openTunnel returns a connection to r relayed by the endpoint passed as via, or nil on failure.
// ctx bounds only the setup.
func (p *Pool) openTunnel(ctx context.Context, via, r *Remote) net.Conn {
	if ctx.Err() != nil {
		return nil
	}
	life, end := context.WithCancel(context.Background())
	unbind := context.AfterFunc(ctx, end)
	bound := boundConn{via.cc, p.binding.Load(), via.Addr, p.Renewal, p.bearer}
	stream, err := kvdv1.NewRelayClient(bound).Tunnel(life)
	if err == nil {
		_ = stream.Send(&kvdv1.TunnelRequest{Address: r.Addr}) // Recv reports the failure
		_, err = stream.Recv()
	}
	if !unbind() || err != nil {
		end()
		p.cfg.Logger.Debug("failed to open tunnel", slog.String("to", r.Addr), slog.Any("err", err))
		return nil
	}
	local, remote := net.Pipe()
	context.AfterFunc(life, func() { _ = remote.Close() })
	for _, task := range []func(){
		func() { _, _ = io.Copy(tunnelWriter{stream}, remote) },
		func() { copyResponses(remote, stream) },
		func() { p.awaitDirect(life, r) },
	} {
		go func() {
			defer end() // close the tunnel as soon as any of its goroutines exits
			task()
		}()
	}
	return local
}

// awaitDirect blocks until r can be reached directly or ctx is done, so that a brief network
// failure does not leave a long-running client on the slow path.
func (p *Pool) awaitDirect(ctx context.Context, r *Remote) {
	for syncutil.Sleep(ctx, directRetry) {
		attempt, cancel := context.WithTimeout(ctx, p.cfg.ConnectTimeout)
		c, err := p.dialDirect(attempt, r)
		cancel()
		if err == nil {
			_ = c.Close()
			return
		}
	}
}

func copyResponses(w io.Writer, stream kvdv1.Relay_TunnelClient) {
	for {
		resp, err := stream.Recv()
		if err != nil {
			return
		}
		if _, err := w.Write(resp.GetData()); err != nil {
			return
		}
	}
}

type tunnelWriter struct{ stream kvdv1.Relay_TunnelClient }

func (w tunnelWriter) Write(p []byte) (int, error) {
	return len(p), w.stream.Send(&kvdv1.TunnelRequest{Data: p})
}
