package shm

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// maxHandshakes limits unauthenticated connections so that they cannot exhaust file descriptors.
const maxHandshakes = 128

// NewTarget implements rdma.Provider.
func (p *Provider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	liveness, err := processLiveness()
	if err != nil {
		return nil, err
	}
	t := &target{
		provider: p.withDefaults(),
		cfg:      cfg,
		liveness: liveness,
		log:      cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler)),
		uids:     newUIDSet(p.AllowedUIDs),
		host:     HostID(),
	}
	path, stale, err := p.socketPath(cfg, t.uids.private())
	if err != nil {
		return nil, err
	}
	if t.listener, err = listen(path, stale, t.uids.private()); err != nil {
		return nil, err
	}
	t.mu.pending = make(map[token]*endpoint)
	t.mu.domains = make(map[*domain]struct{})
	t.mu.handshaking = make(map[*net.UnixConn]struct{})
	t.running.Go(t.acceptLoop)
	t.log.Info("shm: listening", "socket", path, "uids", t.uids.String())
	return t, nil
}

// target implements rdma.Target.
type target struct {
	provider Provider // settings with defaults applied
	cfg      rdma.TargetConfig
	liveness *liveness
	log      *slog.Logger
	uids     uidSet
	host     string
	listener *listener
	running  sync.WaitGroup // the accept loop and one goroutine per socket

	endpoints atomic.Int64 // pending or connected; at most MaxConnections
	connected atomic.Int64
	accepted  atomic.Uint64

	// Lock order: domain.mu may be acquired while holding endpoint.mu. No other combination of
	// target.mu, domain.mu and endpoint.mu is held at the same time.
	mu struct {
		sync.Mutex
		pending     map[token]*endpoint // endpoints waiting for their client to connect
		domains     map[*domain]struct{}
		handshaking map[*net.UnixConn]struct{} // sockets that have not sent a token yet
		closed      bool
	}
}

var errTargetClosed = fmt.Errorf("%w: shm: target is closed", rdma.ErrClosed)

// NewDomain implements rdma.Target.
func (t *target) NewDomain(name string) (rdma.Domain, error) {
	d := &domain{target: t, name: name}
	d.mu.regions = make(map[rdma.RegionID]*region)
	d.mu.endpoints = make(map[*endpoint]struct{})
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return nil, errTargetClosed
	}
	t.mu.domains[d] = struct{}{}
	return d, nil
}

var _ rdma.Confidential = (*target)(nil)

// Confidential implements rdma.Confidential. It returns true because data never leaves the host.
func (t *target) Confidential() bool { return true }

// Stats implements rdma.Target. READs bypass the server and are not counted.
func (t *target) Stats() rdma.TargetStats {
	return rdma.TargetStats{Connections: t.connected.Load(), Accepted: t.accepted.Load()}
}

// Close implements rdma.Target.
func (t *target) Close() error {
	t.mu.Lock()
	if t.mu.closed {
		t.mu.Unlock()
		return nil
	}
	t.mu.closed = true
	domains := t.mu.domains
	t.mu.domains = nil
	for c := range t.mu.handshaking {
		_ = c.Close() // unblocks the goroutine reading from c
	}
	t.mu.Unlock()

	err := t.listener.Close()
	for d := range domains {
		err = errors.Join(err, d.end(endTarget))
	}
	t.running.Wait()
	return err
}

func (t *target) forget(d *domain) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.mu.domains, d)
}

// expect generates and registers the token that e's client must present.
func (t *target) expect(e *endpoint) error {
	_, _ = rand.Read(e.token[:]) // never fails
	_, _ = rand.Read(e.proof[:])
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return errTargetClosed
	}
	t.mu.pending[e.token] = e
	return nil
}

// redeem consumes a token and returns its endpoint, or nil if it is unknown, used or expired.
func (t *target) redeem(tok token) *endpoint {
	t.mu.Lock()
	defer t.mu.Unlock()
	e := t.mu.pending[tok]
	delete(t.mu.pending, tok)
	return e
}

func (t *target) acceptLoop() {
	for {
		c, err := t.listener.AcceptUnix()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			// Accept most likely failed because of a temporary shortage of file descriptors.
			t.log.Warn("shm: accept failed, trying again", "err", err)
			time.Sleep(50 * time.Millisecond)
			continue
		}
		if !t.beginHandshake(c) {
			refuse(c, refuseBusy, "server is shutting down or has too many handshakes in progress; retry")
			_ = c.Close()
			continue
		}
		t.running.Go(func() { t.serve(c) })
	}
}

func (t *target) beginHandshake(c *net.UnixConn) bool {
	// Apply a lower limit to users that are not allowed to connect. They are accepted only to be
	// told why they are refused, and must not crowd out allowed users.
	limit := maxHandshakes
	if uid, err := peerUID(c); err != nil || !t.uids.has(uid) {
		limit /= 4
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed || len(t.mu.handshaking) >= limit {
		return false
	}
	t.mu.handshaking[c] = struct{}{}
	return true
}

func (t *target) endHandshake(c *net.UnixConn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.mu.handshaking, c)
}

// refuse sends the reason for a rejection, if that is possible without blocking.
func refuse(c *net.UnixConn, code uint16, text string) {
	_ = sendNow(c, refusal{code: code, text: text}.encode())
}

// hangUp drains c until EOF or its read deadline, then closes it. Closing with unread data would
// reset the socket before the client could read the refusal. Even a shutdown must wait: Linux checks
// for one after it has found no message, and so may report EOF ahead of a refusal sent just before.
func hangUp(c *net.UnixConn) {
	var buf [maxMessage]byte
	for {
		if _, err := c.Read(buf[:]); err != nil {
			_ = c.Close()
			return
		}
	}
}

// serve authenticates the client on c and handles its requests until the connection ends.
func (t *target) serve(c *net.UnixConn) {
	_ = c.SetReadDeadline(time.Now().Add(t.provider.HandshakeTimeout))
	e := t.admit(c)
	if e == nil {
		hangUp(c)
		t.endHandshake(c)
		return
	}
	_ = c.SetReadDeadline(time.Time{})
	t.accepted.Add(1)
	t.connected.Add(1)
	defer t.connected.Add(-1)
	reason, err := e.serve()
	if err != nil {
		t.log.Info("shm: connection ended", "peer", e.peer.Name, "session", e.peer.Session, "err", err)
	}
	e.end(reason)
}

// admit authenticates a client and completes the handshake. It returns nil if the client is
// rejected.
func (t *target) admit(c *net.UnixConn) *endpoint {
	uid, err := peerUID(c)
	if err != nil {
		t.log.Warn("shm: failed to identify a client's user", "err", err)
		return nil
	}
	if !t.uids.has(uid) {
		t.log.Warn("shm: rejected a client whose user is not allowed", "uid", uid, "allowed", t.uids.String())
		reason := fmt.Sprintf("user %d may not connect; add it to the server's --shm-uids, which allows %v", uid, t.uids)
		refuse(c, refuseUID, reason)
		return nil
	}
	var buf [maxMessage]byte
	msg, _, err := receive(c, buf[:], 0)
	if err != nil {
		// The client disconnected, or this was a probe by isListening. No refusal remains to be read.
		_ = c.Close()
		return nil
	}
	h, err := decodeHello(msg)
	if err != nil {
		t.log.Warn("shm: rejected a client with an invalid or incompatible handshake", "uid", uid, "err", err)
		refuse(c, refuseVersion, err.Error())
		return nil
	}
	e := t.redeem(h.token)
	if e == nil {
		t.log.Warn("shm: rejected a client's connection token", "uid", uid, "err", "unknown, used or expired token")
		refuse(c, refuseToken, "the token is unknown, used or expired")
		return nil
	}
	// The endpoint now owns the socket. Before closing it, the endpoint writes the reason to the
	// status page that it shares with the client.
	t.endHandshake(c)
	if err := e.attach(c); err != nil {
		t.log.Warn("shm: failed to complete a client's handshake", "uid", uid, "err", err)
		refuse(c, refuseToken, err.Error())
		e.end(endGone)
		if !t.beginHandshake(c) {
			_ = c.Close()
		}
		return nil
	}
	return e
}

// accept implements domain.Accept.
func (t *target) accept(ctx context.Context, d *domain, peer rdma.Peer, b []byte) ([]byte, *endpoint, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, fmt.Errorf("%w: shm: accept: %w", rdma.ErrTimeout, err)
	}
	o, err := decodeOffer(b)
	if err != nil {
		return nil, nil, err
	}
	if !sameKernel(o.host, t.host) {
		return nil, nil, fmt.Errorf("%w: shm: client %q is on host %q but server is on host %q; use tcp",
			rdma.ErrUnsupported, peer.Name, o.host, t.host)
	}
	if n := t.endpoints.Add(1); n > int64(t.provider.MaxConnections) {
		t.endpoints.Add(-1)
		return nil, nil, fmt.Errorf("%w: shm: too many connections (%d open, limit %d)",
			rdma.ErrExhausted, n-1, t.provider.MaxConnections)
	}
	e := newEndpoint(t, d, peer)
	if err := d.enter(e); err != nil {
		t.endpoints.Add(-1)
		return nil, nil, err
	}
	if err := t.expect(e); err != nil {
		e.end(endTarget)
		return nil, nil, err
	}
	e.expireAfter(t.provider.AcceptTimeout)
	a := answer{
		node:   t.cfg.NodeID,
		boot:   t.cfg.BootID,
		token:  e.token,
		proof:  e.proof,
		path:   t.listener.path,
		host:   t.host,
		expiry: uint32(t.provider.AcceptTimeout.Milliseconds()),
	}
	return a.encode(), e, nil
}
