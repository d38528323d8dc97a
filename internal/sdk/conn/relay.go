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
// kubectl port-forward. The Pool then tunnels its connections through that endpoint. It does the same
// if a path that has worked breaks, once its user has found a Detour. This happens below gRPC, so every
// RPC works unchanged and TLS stays end to end.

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
	// Only Reconnect clears it.
	direct   atomic.Bool
	relayed  atomic.Bool               // the latest connection is a tunnel
	socket   socket                    // the latest connection
	failedAt atomic.Pointer[time.Time] // when a tunnel last failed to open
	detour   atomic.Pointer[Detour]    // from the latest call of Reconnect

	auxiliaries *connpool.Pool[*auxiliary]
}

// A Detour is a way to reach a node through another.
type Detour struct {
	Via *Remote
	// Address is where Via finds the node. Via connects only to the addresses that members advertise, and
	// the client may know the node by another.
	Address string
}

// CanRelay reports whether the Pool opens its connections itself, which a tunnel requires.
func (p *Pool) CanRelay() bool { return p.cfg.Connect == nil }

// PingThrough reports whether r answers through a temporary tunnel. That the tunnel opens is not enough,
// because the kernel of a hung process accepts connections too.
func (p *Pool) PingThrough(ctx context.Context, r *Remote, d Detour) bool {
	tunnel := p.openTunnel(ctx, d)
	if tunnel == nil {
		return false
	}
	defer tunnel.end()
	dial := func(context.Context, string) (net.Conn, error) { return tunnel, nil }
	cc, err := p.newClient(r.Addr, dial, p.transportCredentials())
	if err != nil {
		return false
	}
	defer func() { _ = cc.Close() }()
	return ping(ctx, cc)
}

// Reconnect is like Disconnect, but the next connection takes the detour unless a direct one succeeds at once.
func (r *Remote) Reconnect(d Detour) {
	r.reach.detour.Store(&d)
	r.reach.failedAt.Store(nil)
	r.reach.direct.Store(false)
	r.Disconnect()
	// Only a failed connection has a backoff, and gRPC's reset races with the first use of an idle one.
	if cc := r.cc.(*grpc.ClientConn); cc.GetState() == connectivity.TransientFailure {
		cc.ResetConnectBackoff()
	}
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
	detour := p.detourTo(r)
	if detour == nil {
		return p.dialDirect(ctx, r)
	}
	var tunnel *tunnel
	directDone := make(chan struct{})
	tunnelDone := make(chan struct{})
	go func() {
		defer close(tunnelDone)
		select {
		case <-directDone:
		case <-time.After(relayDelay):
		}
		tunnel = p.openTunnel(ctx, *detour)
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
	r.reach.socket.Store(&tunnel.Conn)
	r.reach.relayed.Store(true)
	go func() {
		defer tunnel.end() // the next connection is then a direct one
		p.awaitDirect(tunnel.life, r)
	}()
	if !p.relaying.Swap(true) {
		p.cfg.Logger.Warn("cannot reach some nodes directly; relaying their requests through another node, "+
			"which is slower", slog.String("unreachable", r.Addr), slog.String("endpoint", detour.Via.Addr))
	}
	return tunnel.Conn, nil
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

// detourTo returns a way to reach r through a directly connected node, or nil.
func (p *Pool) detourTo(r *Remote) *Detour {
	if at := r.reach.failedAt.Load(); r.reach.direct.Load() || (at != nil && time.Since(*at) < relayRetry) {
		return nil
	}
	if d := r.reach.detour.Load(); d != nil && d.Via.connectedDirectly() {
		return d
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, addr := range p.cfg.Endpoints {
		if via := p.mu.remotes[addr]; via != nil && via.connectedDirectly() {
			return &Detour{Via: via, Address: r.Addr}
		}
	}
	return nil
}

func (r *Remote) connectedDirectly() bool {
	return r.reach.direct.Load() && r.cc.(*grpc.ClientConn).GetState() == connectivity.Ready
}

// A tunnel is a connection that another node relays.
type tunnel struct {
	net.Conn
	life context.Context // done once either side has closed the connection
	end  context.CancelFunc
}

// openTunnel returns nil on failure. ctx bounds only the setup.
func (p *Pool) openTunnel(ctx context.Context, d Detour) *tunnel {
	if ctx.Err() != nil {
		return nil
	}
	life, end := context.WithCancel(context.Background())
	unbind := context.AfterFunc(ctx, end)
	bound := boundConn{d.Via.cc, p.binding.Load(), d.Via.Addr, p.Renewal, p.bearer}
	stream, err := kvdv1.NewRelayClient(bound).Tunnel(life)
	if err == nil {
		_ = stream.Send(&kvdv1.TunnelRequest{Address: d.Address}) // Recv reports the failure
		_, err = stream.Recv()
	}
	if !unbind() || err != nil {
		end()
		p.cfg.Logger.Debug("failed to open tunnel", slog.String("to", d.Address), slog.Any("err", err))
		return nil
	}
	local, remote := net.Pipe()
	context.AfterFunc(life, func() { _ = remote.Close() })
	for _, task := range []func(){
		func() { _, _ = io.Copy(tunnelWriter{stream}, remote) },
		func() { copyResponses(remote, stream) },
	} {
		go func() {
			defer end() // close the tunnel as soon as any of its goroutines exits
			task()
		}()
	}
	return &tunnel{Conn: local, life: life, end: end}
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
