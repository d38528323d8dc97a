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
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// initiator implements rdma.Initiator.
type initiator struct {
	p       Provider
	timeout time.Duration // time limit for Connect
	log     *slog.Logger

	mu struct {
		sync.Mutex
		closed bool
		conns  map[*conn]struct{}
	}
}

// NewInitiator implements rdma.Provider.
func (p Provider) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	if p.ClientTLS != nil {
		p.ClientTLS = hardened(p.ClientTLS)
	}
	log := cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	in := &initiator{p: p.withDefaults(), timeout: cfg.ConnectTimeout, log: log.With("transport", "tcp")}
	if in.timeout <= 0 {
		in.timeout = defaultConnectTimeout
	}
	in.mu.conns = make(map[*conn]struct{})
	return in, nil
}

// Prepare implements rdma.Initiator. It does no I/O.
func (in *initiator) Prepare(ctx context.Context) (rdma.Dial, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("tcp: prepare connection: %w", err)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return nil, fmt.Errorf("%w: tcp: initiator is closed", rdma.ErrClosed)
	}
	return &dial{in: in}, nil
}

// Close closes every connection.
func (in *initiator) Close() error {
	in.mu.Lock()
	in.mu.closed = true
	conns := slices.Collect(maps.Keys(in.mu.conns))
	in.mu.Unlock()
	for _, c := range conns {
		_ = c.Close()
	}
	return nil
}

// adopt tracks c until it ends. It returns false if the initiator is closed.
func (in *initiator) adopt(c *conn) bool {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return false
	}
	in.mu.conns[c] = struct{}{}
	return true
}

func (in *initiator) forget(c *conn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.mu.conns, c)
}

// dial implements rdma.Dial. It holds no resources until Connect.
type dial struct {
	in        *initiator
	remote    *rdma.Remote // nil until Bind
	auxiliary bool
	used      atomic.Bool
}

// Bind implements rdma.Binder.
func (d *dial) Bind(remote rdma.Remote) { d.remote = &remote }

// Offer implements rdma.Dial.
func (d *dial) Offer() []byte { return offer{auxiliary: d.auxiliary}.encode() }

// Abort implements rdma.Dial.
func (d *dial) Abort() { d.used.Store(true) }

// Connect implements rdma.Dial. It moves on to the server's next address only if the current one is
// unreachable. A failed handshake is not retried, because the token can be used only once.
func (d *dial) Connect(ctx context.Context, encoded []byte) (rdma.Conn, error) {
	if d.used.Swap(true) {
		return nil, fmt.Errorf("%w: tcp: dial was already used or aborted", rdma.ErrClosed)
	}
	a, err := decodeAnswer(encoded)
	if err != nil {
		return nil, err
	}
	if a.tls && d.in.p.ClientTLS == nil {
		return nil, fmt.Errorf("%w: tcp: server requires TLS; configure the client with the cluster's CA", rdma.ErrHandshake)
	}
	if !a.tls && d.in.p.ClientTLS != nil {
		return nil, fmt.Errorf("%w: tcp: client requires TLS but the server uses plaintext; "+
			"enable TLS on the node or use another transport", rdma.ErrHandshake)
	}
	ctx, cancel := context.WithTimeout(ctx, d.in.timeout)
	defer cancel()
	nc, addr, err := d.dialAny(ctx, a.addrs)
	if err != nil {
		return nil, err
	}
	c, err := d.handshake(ctx, nc, addr, a)
	if err != nil {
		return nil, errors.Join(err, ignoreClosed(nc.Close()))
	}
	return c, nil
}

func ignoreClosed(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// dialAny connects to the first reachable address, giving each an equal share of the remaining
// time.
func (d *dial) dialAny(ctx context.Context, addrs []string) (*net.TCPConn, string, error) {
	dialer := net.Dialer{KeepAliveConfig: keepAlive}
	deadline, _ := ctx.Deadline()
	var errs []error
	for i, addr := range addrs {
		share := time.Until(deadline) / time.Duration(len(addrs)-i)
		try, cancel := context.WithTimeout(ctx, share)
		nc, err := dialer.DialContext(try, "tcp", addr)
		cancel()
		if err == nil {
			return nc.(*net.TCPConn), addr, nil
		}
		errs = append(errs, err)
		if ctx.Err() != nil {
			break
		}
	}
	err := errors.Join(errs...)
	if ctx.Err() != nil || isTimeout(err) {
		return nil, "", connectTimeout(ctx, "connect", err)
	}
	return nil, "", fmt.Errorf("%w: tcp: connect to %q: %w", rdma.ErrConnLost, addrs, err)
}

func isTimeout(err error) bool {
	var ne net.Error
	return errors.As(err, &ne) && ne.Timeout()
}

// connectTimeout maps a canceled Connect to ErrClosed and an expired one to ErrTimeout.
func connectTimeout(ctx context.Context, step string, err error) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return fmt.Errorf("%w: tcp: %s: %w", rdma.ErrClosed, step, ctx.Err())
	}
	return fmt.Errorf("%w: tcp: %s: %w", rdma.ErrTimeout, step, err)
}

// handshake authenticates with the target. On error, the caller must close nc.
func (d *dial) handshake(ctx context.Context, nc *net.TCPConn, addr string, a *answer) (*conn, error) {
	raw, err := nc.SyscallConn()
	if err != nil {
		return nil, fmt.Errorf("%w: tcp: access raw socket: %w", rdma.ErrConnLost, err)
	}
	if err := setUserTimeout(raw, deadPeerTimeout); err != nil {
		d.in.log.Warn("failed to set TCP_USER_TIMEOUT; dead peers will take longer to detect", "addr", addr, "err", err)
	}
	// An absolute deadline also limits a peer that sends its bytes very slowly.
	deadline, _ := ctx.Deadline()
	_ = nc.SetDeadline(deadline)
	stop := context.AfterFunc(ctx, func() { _ = nc.SetDeadline(time.Unix(1, 0)) })
	stream, w, err := d.exchange(nc, addr, a)
	if !stop() && err == nil {
		err = os.ErrDeadlineExceeded
	}
	switch {
	case err == nil:
	case ctx.Err() != nil || errors.Is(err, os.ErrDeadlineExceeded):
		// A peer that does not respond may be slow or may not be a kvd node at all, so the error
		// wraps both the timeout and ErrHandshake.
		return nil, fmt.Errorf("%w: %w", rdma.ErrHandshake, connectTimeout(ctx, "handshake with "+addr, err))
	case errors.Is(err, rdma.ErrRevoked), errors.Is(err, rdma.ErrHandshake):
		return nil, fmt.Errorf("%w (connecting to %s)", err, addr)
	default:
		return nil, fmt.Errorf("%w: tcp: no handshake response from %s: %w", rdma.ErrHandshake, addr, err)
	}
	if w.nodeID != a.nodeID || w.bootID != a.bootID {
		return nil, fmt.Errorf("%w: tcp: connected to the wrong server: %s is node %d (boot %x), want node %d (boot %x)",
			rdma.ErrHandshake, addr, w.nodeID, w.bootID, a.nodeID, a.bootID)
	}
	_ = nc.SetDeadline(time.Time{})
	c := newConn(d, stream, nc, raw, w.maxReadBytes)
	if !d.in.adopt(c) {
		_ = c.Close()
		return nil, fmt.Errorf("%w: tcp: initiator is closed", rdma.ErrClosed)
	}
	return c, nil
}

func (d *dial) exchange(sock *net.TCPConn, addr string, a *answer) (net.Conn, welcome, error) {
	var nc net.Conn = sock
	if a.tls {
		cfg := d.in.p.ClientTLS.Clone()
		if roots := d.in.p.RootCAs; roots != nil {
			cfg.RootCAs = roots()
		}
		if cfg.ServerName == "" {
			cfg.ServerName = a.name
		}
		if cfg.ServerName == "" {
			host, _, err := net.SplitHostPort(addr)
			if err != nil {
				return nil, welcome{}, fmt.Errorf("%w: tcp: invalid address %q: %w", rdma.ErrHandshake, addr, err)
			}
			cfg.ServerName = host
		}
		s, err := secureClient(sock, cfg)
		if err != nil {
			return nil, welcome{}, err
		}
		nc = s
	}
	if _, err := nc.Write(encodeHello(a.token)); err != nil {
		return nil, welcome{}, err
	}
	var buf [welcomeSize]byte
	if _, err := io.ReadFull(nc, buf[:]); err != nil {
		if isAlert(err) {
			// In TLS 1.3, a rejected client certificate is only reported on the first read.
			err = tlsError(err)
		}
		return nil, welcome{}, err
	}
	w, err := decodeWelcome(buf[:])
	return nc, w, err
}
