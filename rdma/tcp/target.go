package tcp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/connlimit"
	"github.com/kvd-io/kvd/rdma"
)

// maxHandshakes limits unauthenticated connections. At the limit, each new connection causes an
// older one to be closed.
const maxHandshakes = 512

// auxiliaryDivisor is MaxConnections divided by the limit on auxiliary connections. That limit is separate,
// so that they never keep a client from connecting, nor idle clients a transfer from filling the link.
const auxiliaryDivisor = 32

// target implements rdma.Target. All its domains share one listener.
type target struct {
	p     Provider
	node  rdma.TargetConfig
	log   *slog.Logger
	ln    net.Listener
	addrs []string // advertised addresses

	goroutines sync.WaitGroup
	handshakes *connlimit.Set // unauthenticated connections

	slots          atomic.Int64 // pending and connected endpoints of primary connections
	auxiliarySlots atomic.Int64 // those of auxiliary connections
	live           atomic.Int64 // connected endpoints
	accepted       atomic.Uint64
	reads          atomic.Uint64
	queries        atomic.Uint64
	bytes          atomic.Uint64

	mu struct {
		sync.Mutex
		closed  bool
		waiting map[token]*endpoint // endpoints waiting for their client to connect
		domains map[*domain]struct{}
		sockets map[net.Conn]struct{} // sockets whose handshake is in progress
	}
}

// NewTarget implements rdma.Provider.
func (p Provider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	p = p.withDefaults()
	if p.ServerTLS != nil {
		p.ServerTLS = serverTLS(p.ServerTLS)
	}
	lc := net.ListenConfig{KeepAliveConfig: keepAlive}
	ln, err := lc.Listen(context.Background(), "tcp", p.ListenAddr)
	if err != nil {
		return nil, fmt.Errorf("tcp: listen on %q: %w; set ListenAddr (--tcp-listen) to a free local address",
			p.ListenAddr, err)
	}
	addrs, err := advertised(p.AdvertiseAddr, ln.Addr())
	if err != nil {
		return nil, errors.Join(err, ln.Close())
	}
	t := &target{
		p:          p,
		node:       cfg,
		log:        cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler)),
		ln:         ln,
		addrs:      addrs,
		handshakes: connlimit.NewSet(maxHandshakes),
	}
	t.mu.waiting = make(map[token]*endpoint)
	t.mu.domains = make(map[*domain]struct{})
	t.mu.sockets = make(map[net.Conn]struct{})
	t.log.Info("listening", "addr", ln.Addr().String(), "advertised", addrs, "tls", p.ServerTLS != nil)
	t.goroutines.Go(t.acceptLoop)
	return t, nil
}

// advertised returns the addresses that clients should dial.
func advertised(want string, listening net.Addr) ([]string, error) {
	host, port, err := net.SplitHostPort(listening.String())
	if err != nil {
		return nil, fmt.Errorf("tcp: invalid listening address %q: %w", listening, err)
	}
	if want != "" {
		if h, p, err := net.SplitHostPort(want); err == nil && p != "" && p != "0" {
			return []string{net.JoinHostPort(h, p)}, nil
		} else if err == nil {
			want = h
		}
		return []string{net.JoinHostPort(strings.Trim(want, "[]"), port)}, nil
	}
	if ip := net.ParseIP(host); ip == nil || !ip.IsUnspecified() {
		return []string{listening.String()}, nil
	}
	all, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("tcp: list local addresses: %w; set AdvertiseAddr", err)
	}
	var far, near []string
	for _, a := range all {
		n, ok := a.(*net.IPNet)
		if !ok || n.IP.IsLinkLocalUnicast() || n.IP.IsMulticast() {
			continue
		}
		if addr := net.JoinHostPort(n.IP.String(), port); n.IP.IsLoopback() {
			near = append(near, addr)
		} else {
			far = append(far, addr)
		}
	}
	// Put loopback addresses last. A remote client that dials one could reach an unrelated process
	// on its own host, and would not notice until the handshake fails.
	addrs := append(far, near...)
	if len(addrs) == 0 {
		return nil, errors.New("tcp: no local address to advertise; set AdvertiseAddr")
	}
	return addrs[:min(len(addrs), maxAddrs)], nil
}

func (t *target) acceptLoop() {
	for {
		nc, err := t.ln.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			// The likely cause is a shortage of file descriptors, so back off.
			t.log.Warn("accept failed, trying again", "err", err)
			time.Sleep(10 * time.Millisecond)
			continue
		}
		release := t.handshakes.Add(connlimit.Host(nc), nc)
		t.goroutines.Go(func() { t.serveConn(nc.(*net.TCPConn), release) })
	}
}

// serveConn authenticates a new connection and hands it to its endpoint.
func (t *target) serveConn(nc *net.TCPConn, endHandshake func()) {
	if !t.track(nc) {
		endHandshake()
		_ = nc.Close()
		return
	}
	secured, ep, err := t.handshake(nc)
	t.untrack(nc)
	endHandshake()
	if err != nil {
		t.log.Warn("handshake failed", "peer", nc.RemoteAddr().String(), "err", err)
		_ = nc.Close()
		return
	}
	ep.serve(secured)
}

func (t *target) track(nc net.Conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return false
	}
	t.mu.sockets[nc] = struct{}{}
	return true
}

func (t *target) untrack(nc net.Conn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.mu.sockets, nc)
}

// handshake validates the client's token within HandshakeTimeout and returns its endpoint.
func (t *target) handshake(sock *net.TCPConn) (net.Conn, *endpoint, error) {
	if err := sock.SetDeadline(time.Now().Add(t.p.HandshakeTimeout)); err != nil {
		return nil, nil, fmt.Errorf("%w: tcp: set handshake deadline: %w", rdma.ErrHandshake, err)
	}
	if raw, err := sock.SyscallConn(); err == nil {
		if err := setUserTimeout(raw, deadPeerTimeout); err != nil {
			t.log.Warn("failed to set TCP_USER_TIMEOUT; dead peers will take longer to detect", "err", err)
		}
	}
	var nc net.Conn = sock
	if t.p.ServerTLS != nil {
		s, err := secureServer(sock, t.p.ServerTLS)
		if err != nil {
			// Drain the socket. Closing with unread data sends a reset, which could discard the TLS
			// alert.
			_ = sock.SetDeadline(time.Now().Add(goodbyeTimeout))
			if sock.CloseWrite() == nil {
				_, _ = io.Copy(io.Discard, sock)
			}
			return nil, nil, err
		}
		nc = s
	}
	var buf [helloSize]byte
	if n, err := io.ReadFull(nc, buf[:]); err != nil {
		return nil, nil, fmt.Errorf("%w: tcp: read handshake: got %d of %d bytes: %w", rdma.ErrHandshake, n, helloSize, err)
	}
	tok, version, err := decodeHello(buf[:])
	reply := welcome{nodeID: t.node.NodeID, bootID: t.node.BootID, maxReadBytes: uint64(t.p.MaxReadBytes)}
	if err != nil {
		// Send a reply only if the peer is a kvd client with a different protocol version, so that
		// it can report the mismatch.
		if version != 0 {
			reply.status = welcomeVersion
			_, _ = nc.Write(reply.encode())
		}
		return nil, nil, err
	}
	ep := t.take(tok)
	if ep == nil {
		reply.status = welcomeToken
		_, _ = nc.Write(reply.encode())
		return nil, nil, fmt.Errorf("%w: tcp: unknown token (already used, expired or issued before a restart)",
			rdma.ErrRevoked)
	}
	// Update the statistics before the client's Connect can return.
	t.accepted.Add(1)
	t.live.Add(1)
	if err := t.welcome(nc, reply); err != nil {
		t.live.Add(-1)
		ep.end()
		return nil, nil, err
	}
	return nc, ep, nil
}

func (t *target) welcome(nc net.Conn, reply welcome) error {
	if _, err := nc.Write(reply.encode()); err != nil {
		return fmt.Errorf("%w: tcp: send handshake response: %w", rdma.ErrHandshake, err)
	}
	if err := nc.SetDeadline(time.Time{}); err != nil {
		return fmt.Errorf("%w: tcp: clear handshake deadline: %w", rdma.ErrHandshake, err)
	}
	return nil
}

// Confidential implements rdma.Confidential.
func (t *target) Confidential() bool {
	return t.p.ServerTLS != nil || loopbackOnly(t.ln.Addr().String(), t.addrs)
}

var _ rdma.Confidential = (*target)(nil)

// loopbackOnly reports whether the listener and all advertised addresses are loopback. Advertising
// any other address implies port forwarding.
func loopbackOnly(listening string, addrs []string) bool {
	for _, addr := range append([]string{listening}, addrs...) {
		host, _, err := net.SplitHostPort(addr)
		if ip := net.ParseIP(host); err != nil || !ip.IsLoopback() {
			return false
		}
	}
	return true
}

// take consumes a token and returns its endpoint, or nil if it is unknown or already used.
func (t *target) take(tok token) *endpoint {
	t.mu.Lock()
	defer t.mu.Unlock()
	ep := t.mu.waiting[tok]
	delete(t.mu.waiting, tok)
	return ep
}

// NewDomain implements rdma.Target.
func (t *target) NewDomain(name string) (rdma.Domain, error) {
	d := &domain{t: t, name: name}
	d.memory.regions = make(map[rdma.RegionID]exposed)
	d.mu.endpoints = make(map[*endpoint]struct{})
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return nil, fmt.Errorf("%w: tcp: target is closed", rdma.ErrClosed)
	}
	t.mu.domains[d] = struct{}{}
	return d, nil
}

// Stats implements rdma.Target.
func (t *target) Stats() rdma.TargetStats {
	return rdma.TargetStats{
		Connections: t.live.Load(),
		Accepted:    t.accepted.Load(),
		Reads:       t.reads.Load(),
		Queries:     t.queries.Load(),
		Bytes:       t.bytes.Load(),
	}
}

// Close stops listening, revokes every connection and waits for the goroutines.
func (t *target) Close() error {
	t.mu.Lock()
	t.mu.closed = true
	domains := slices.Collect(maps.Keys(t.mu.domains))
	for nc := range t.mu.sockets {
		_ = nc.Close()
	}
	t.mu.Unlock()
	err := ignoreClosed(t.ln.Close())
	for _, d := range domains {
		err = errors.Join(err, d.Close())
	}
	t.goroutines.Wait()
	return err
}
