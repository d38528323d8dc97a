package shm

import (
	"context"
	"crypto/subtle"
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

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

// NewInitiator implements rdma.Provider.
func (p *Provider) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	in := &initiator{log: cfg.Logger, timeout: cfg.ConnectTimeout}
	if in.log == nil {
		in.log = slog.New(slog.DiscardHandler)
	}
	if in.timeout <= 0 {
		in.timeout = p.withDefaults().HandshakeTimeout
	}
	in.mu.conns = make(map[*conn]struct{})
	return in, nil
}

// initiator implements rdma.Initiator.
type initiator struct {
	log     *slog.Logger
	timeout time.Duration // time limit for Connect and AddRegion

	mu struct {
		sync.Mutex
		conns  map[*conn]struct{}
		closed bool
	}
}

var errInitiatorClosed = fmt.Errorf("%w: shm: initiator is closed", rdma.ErrClosed)

// Prepare implements rdma.Initiator.
func (in *initiator) Prepare(ctx context.Context) (rdma.Dial, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("%w: shm: prepare connection: %w", rdma.ErrTimeout, err)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return nil, errInitiatorClosed
	}
	host := HostID()
	if host == "" {
		return nil, fmt.Errorf("%w: shm: cannot identify this host: /proc/sys/kernel/random/boot_id is unreadable; use tcp",
			rdma.ErrUnsupported)
	}
	return &dial{in: in, host: host}, nil
}

// Close implements rdma.Initiator.
func (in *initiator) Close() error {
	in.mu.Lock()
	in.mu.closed = true
	conns := slices.Collect(maps.Keys(in.mu.conns))
	in.mu.Unlock()
	var err error
	for _, c := range conns {
		err = errors.Join(err, c.Close())
	}
	return err
}

func (in *initiator) enter(c *conn) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return errInitiatorClosed
	}
	in.mu.conns[c] = struct{}{}
	return nil
}

func (in *initiator) leave(c *conn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.mu.conns, c)
}

// dial implements rdma.Dial. It holds no resources until Connect.
type dial struct {
	in   *initiator
	host string
	used atomic.Bool
}

// Offer implements rdma.Dial.
func (d *dial) Offer() []byte { return offer{host: d.host}.encode() }

// Abort implements rdma.Dial.
func (d *dial) Abort() { d.used.Store(true) }

// Connect implements rdma.Dial.
func (d *dial) Connect(ctx context.Context, b []byte) (rdma.Conn, error) {
	if d.used.Swap(true) {
		return nil, fmt.Errorf("%w: shm: dial was already used or aborted", rdma.ErrClosed)
	}
	a, err := decodeAnswer(b)
	if err != nil {
		return nil, err
	}
	if !sameKernel(a.host, d.host) {
		return nil, fmt.Errorf("%w: shm: server is on host %q but client is on host %q; use tcp",
			rdma.ErrUnsupported, a.host, d.host)
	}
	ctx, cancel := context.WithTimeout(ctx, d.in.timeout)
	defer cancel()
	var dialer net.Dialer
	nc, err := dialer.DialContext(ctx, "unixpacket", a.path)
	if err != nil {
		return nil, dialError(ctx, a, d.host, err)
	}
	sock := nc.(*net.UnixConn)
	// A deadline in the past interrupts blocked reads and writes.
	stop := context.AfterFunc(ctx, func() { _ = sock.SetDeadline(time.Unix(1, 0)) })
	c, err := d.handshake(sock, a)
	if err == nil && !stop() {
		c.unmap()
		err = ctx.Err()
	}
	stop()
	if err == nil {
		if err = d.in.enter(c); err != nil {
			c.unmap()
		}
	}
	if err != nil {
		_ = sock.Close()
		if ctx.Err() != nil {
			return nil, fmt.Errorf("%w: shm: handshake with node %#x at %s: %w", rdma.ErrTimeout, a.node, a.path, ctx.Err())
		}
		return nil, err
	}
	go c.receiveLoop()
	return c, nil
}

// dialError classifies a failure to connect to the socket.
func dialError(ctx context.Context, a answer, host string, err error) error {
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("%w: shm: connect to %s: %w", rdma.ErrTimeout, a.path, ctx.Err())
	case errors.Is(err, unix.ENOENT) && sameMounts(a.host, host):
		return fmt.Errorf("%w: shm: server socket %s no longer exists; the server has exited", rdma.ErrConnLost, a.path)
	case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ENOTDIR):
		return fmt.Errorf("%w: shm: the server's socket %s is not visible to this client (server host ID %s, "+
			"client host ID %s): mount its directory into this container, or use tcp", rdma.ErrUnsupported, a.path, a.host, host)
	case errors.Is(err, unix.EACCES), errors.Is(err, unix.EPERM):
		return fmt.Errorf("%w: shm: user %d may not open the server's socket %s: run the client as an allowed user, "+
			"or add this user to the server's --shm-uids", rdma.ErrRevoked, os.Geteuid(), a.path)
	case errors.Is(err, unix.ECONNREFUSED):
		return fmt.Errorf("%w: shm: connection to %s refused; the server has exited", rdma.ErrConnLost, a.path)
	}
	return fmt.Errorf("%w: shm: connect to %s: %w", rdma.ErrConnLost, a.path, err)
}

// handshake sends the token and maps the status pages. On error, the caller must close sock.
func (d *dial) handshake(sock *net.UnixConn, a answer) (*conn, error) {
	if _, err := sock.Write(hello{token: a.token}.encode()); err != nil && !errors.Is(err, unix.EPIPE) {
		return nil, fmt.Errorf("%w: shm: send hello message: %w", rdma.ErrConnLost, err)
	} // EPIPE means that the server closed the socket; its reason can still be read below
	var buf [maxMessage]byte
	msg, fds, err := receive(sock, buf[:], 2)
	if err != nil {
		return nil, brokenSocket("handshake", err)
	}
	if msg[0] == msgRefuse {
		closeFDs(fds)
		return nil, refusalError(msg)
	}
	w, err := decodeWelcome(msg)
	switch {
	case err != nil:
	case len(fds) != 2:
		err = fmt.Errorf("%w: shm: server's welcome message came with %d file descriptors, want 2",
			rdma.ErrHandshake, len(fds))
	case subtle.ConstantTimeCompare(w.proof[:], a.proof[:]) != 1:
		err = fmt.Errorf("%w: shm: the process listening on %s failed authentication", rdma.ErrHandshake, a.path)
	}
	if err != nil {
		closeFDs(fds)
		return nil, err
	}
	size := uint64(os.Getpagesize())
	liveness, err := mapSealed(fds[0], size, "liveness page")
	if err != nil {
		closeFDs(fds[1:])
		return nil, err
	}
	page, err := mapSealed(fds[1], size, "connection page")
	if err != nil {
		return nil, errors.Join(err, unix.Munmap(liveness))
	}
	if err := checkPages(liveness, page, a, w.tid); err != nil {
		return nil, errors.Join(err, unix.Munmap(liveness), unix.Munmap(page))
	}
	return newConn(d.in, sock, a, w.tid, liveness, page), nil
}

func refusalError(msg []byte) error {
	m, err := decodeRefusal(msg)
	if err != nil {
		return err
	}
	class := rdma.ErrRevoked
	switch m.code {
	case refuseVersion:
		class = rdma.ErrHandshake
	case refuseBusy:
		class = rdma.ErrExhausted
	}
	return fmt.Errorf("%w: shm: server rejected the connection: %s", class, m.text)
}

// brokenSocket classifies a socket I/O error.
func brokenSocket(during string, err error) error {
	switch {
	case errors.Is(err, rdma.ErrHandshake):
		return err
	case errors.Is(err, io.EOF):
		return fmt.Errorf("%w: shm: %s: the server hung up", rdma.ErrConnLost, during)
	}
	return fmt.Errorf("%w: shm: %s: %w", rdma.ErrConnLost, during, err)
}
