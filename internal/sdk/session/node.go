package session

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Node maintains the session with one cluster member, from the time that a call first needs it.
type Node struct {
	c      *connector
	ID     uint64
	ctx    context.Context // canceled when the node is removed or the Cluster closes
	cancel context.CancelFunc
	sess   atomic.Pointer[Session]      // nil while disconnected
	member atomic.Pointer[kvdv1.Member] // from the newest member list
	health nodehealth.Record
	probes probes
	mu     struct {
		sync.Mutex
		addr        string // last working or advertised address
		sessions    uint64 // total sessions opened
		connections uint64 // total one-sided connections
		last        *Session
		err         error                // why there is no session
		loggedAt    map[string]time.Time // when each transport choice was last logged
	}
	needed atomic.Bool   // set by Node.need
	tried  chan struct{} // closed after the first attempt to open a session
}

const (
	reopenMin = 10 * time.Millisecond
	reopenMax = time.Second
	// reopenDenied is the minimum delay after an authentication failure, which persists until the
	// token is replaced.
	reopenDenied = 2 * time.Second
	// maxOpenDoublings limits how many times the timeout for opening a session is doubled.
	maxOpenDoublings = 3
	// transportLogInterval rate-limits log messages about the same transport choice.
	transportLogInterval = 10 * time.Minute
)

func newNode(c *connector, m *kvdv1.Member) *Node {
	n := &Node{c: c, ID: m.GetNodeId(), tried: make(chan struct{})}
	n.member.Store(m)
	n.ctx, n.cancel = context.WithCancel(c.ctx)
	n.mu.addr = m.GetAddress()
	n.mu.loggedAt = map[string]time.Time{}
	return n
}

// Addr returns the node's gRPC address.
func (n *Node) Addr() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mu.addr
}

// Member returns the node's entry in the newest member list.
func (n *Node) Member() *kvdv1.Member { return n.member.Load() }

// Live returns the node's usable session, or nil. An ended session stays in n.sess until Node.run
// removes it; ignoring it here keeps routing independent of goroutine scheduling.
func (n *Node) Live() *Session {
	if s := n.sess.Load(); s != nil && !s.ended.Load() {
		return s
	}
	return nil
}

// CheckRDMA returns ErrNoRDMA if RDMA is required, but the node does not offer it or a limit rules it
// out. Other failures, such as that of a link, may end at any moment, so gRPC bridges them.
func (n *Node) CheckRDMA() error {
	s := n.Live()
	if !n.c.cfg.RequireRDMA || s == nil || s.Conn != nil {
		return nil
	}
	lasts := func(p skippedTransport) bool { return p.why == pathExhausted || !p.why.retryable() }
	if !slices.ContainsFunc(s.stillSkipped(), lasts) {
		return nil
	}
	return fmt.Errorf("%w: node at %s: %s", kvd.ErrNoRDMA, s.remote.Addr, s.reason())
}

// Remote returns the node's gRPC connection.
func (n *Node) Remote() (*conn.Remote, error) { return n.c.pool.Get(n.Addr()) }

// run keeps a session with the node open until the lifetime context is done. The caller may pass in
// a session that is already open and in use.
func (n *Node) run(lifetime context.Context, first *Session) {
	defer n.markTried() // in case the node is removed before the first attempt
	pause := n.c.cfg.NewBackoff(n.ID, reopenMin, reopenMax)
	timeouts := 0
	for s := first; lifetime.Err() == nil; s = nil {
		var err error
		if s == nil {
			// Double the timeout each time it expires. When many clients start at once, the node is
			// slow, and giving up early would only add to its load.
			timeout := n.c.RPCTimeout(min(timeouts, maxOpenDoublings))
			began := time.Now()
			if s, err = n.open(lifetime, timeout); err == nil {
				timeouts = 0
				n.publish(s, nil)
			} else if time.Since(began) >= timeout {
				timeouts++
				// A node that has sent something is only slow, or this process is. Counting it as
				// failed would have other nodes fetch its chunks from the origin again.
				if timeouts < maxOpenDoublings && n.heardSince(began) {
					continue
				}
			}
		}
		if err == nil {
			n.markTried()
			began := time.Now()
			err = n.serve(lifetime, s)
			if time.Since(began) > reopenMax {
				pause.Reset()
			}
		}
		n.setErr(err)
		n.markTried()
		n.c.members.keepInTouch()
		if s == nil && errors.Is(err, kvd.ErrUnavailable) {
			n.checkPath()
		}
		d := pause.Next()
		if errors.Is(err, kvd.ErrDenied) {
			d = max(d, reopenDenied)
		}
		if !syncutil.Sleep(lifetime, d) {
			return
		}
	}
}

// heardSince reports whether the node has sent anything on its gRPC connection after t. Accepting the
// connection does not count, because the kernel of a hung process does that too.
func (n *Node) heardSince(t time.Time) bool {
	link := n.linkInfo()
	return link.Received > 0 && link.Active.After(t)
}

// need starts to maintain a session with the node, unless that has been done. It does not block.
func (n *Node) need() {
	if n.needed.Load() || n.needed.Swap(true) {
		return
	}
	if !n.c.tasks.Go(func() { n.run(n.ctx, nil) }) {
		n.setErr(kvd.ErrClosed)
		n.markTried()
	}
}

// Idle reports whether no call has needed the node yet, so that the client has not contacted it.
func (n *Node) Idle() bool { return !n.needed.Load() }

// untried reports whether the first attempt to open a session has yet to begin or to end.
func (n *Node) untried() bool {
	select {
	case <-n.tried:
		return false
	default:
		return true
	}
}

// connecting reports whether the first attempt to open a session is in progress.
func (n *Node) connecting() bool { return !n.Idle() && n.untried() && n.Live() == nil }

// AwaitFirstAttempt connects to the node if it is idle, and waits until the first attempt to open a
// session has ended or ctx is done.
func (n *Node) AwaitFirstAttempt(ctx context.Context) {
	n.need()
	select {
	case <-n.tried:
	case <-ctx.Done():
	}
}

// Connect precedes a request that another node could serve too. It is like AwaitFirstAttempt, but
// returns an error if the node was chosen before that attempt, and has turned out to be unreachable.
func (n *Node) Connect(ctx context.Context) error {
	if !n.untried() {
		return nil
	}
	n.AwaitFirstAttempt(ctx)
	if n.Live() != nil {
		return nil
	}
	if ctx.Err() != nil {
		return n.c.AbortError(ctx, fmt.Sprint("connect to node ", n.ID), n.Addr(), nil)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return fmt.Errorf("%w: connect to node %d: %v", kvd.ErrUnavailable, n.ID, cmp.Or(n.mu.err, kvd.ErrClosed))
}

func (n *Node) markTried() {
	if n.untried() {
		close(n.tried)
		n.c.changed.Notify()
	}
}

// publish makes s available to reads. If s replaces another session on the same gRPC stream, that
// session is passed as the second argument.
func (n *Node) publish(s, before *Session) {
	n.mu.Lock()
	if before == nil {
		n.mu.sessions++
	}
	if s.Conn != nil {
		n.mu.connections++
	}
	n.mu.last = s
	n.mu.addr = s.remote.Addr
	n.mu.err = nil
	n.mu.Unlock()
	n.countFallbacks(s, before)
	n.sess.Store(s)
	s.published.Store(true)
	n.c.tasks.Go(s.announce)
	n.c.tasks.Go(s.runReports)
	if before != nil {
		before.ended.Store(true)
		n.c.routes.reroute(before)
	} else {
		n.health.Answered()
		n.c.applyMembers(s.stream, s.stream.opened.GetMembers(), s.stream.opened.GetMembersVersion())
		n.c.applyPendingMembers(s.stream)
	}
	n.logTransport(s)
	n.c.changed.Notify()
}

// countFallbacks increments the fallback counter of each transport that session s could not use,
// unless the previous session skipped that transport for the same reason. Not every reason counts
// as a fallback.
func (n *Node) countFallbacks(s, before *Session) {
	for _, p := range s.skipped {
		known := before != nil && slices.ContainsFunc(before.skipped, func(o skippedTransport) bool {
			return o.transport == p.transport && o.why == p.why
		})
		// Skipping a transport that the node does not offer counts as a fallback only if
		// Config.Transport requested it explicitly.
		missed := p.why.fallback() || (p.why == pathNotServed && n.c.cfg.Transport != TransportAuto)
		if missed && !known {
			n.c.transports.fallbacks[p.transport+1][p.why].Add(1)
		}
	}
}

// serve maintains an active session until its gRPC stream ends. It replaces failed connections and
// periodically tries to return to a preferred transport.
func (n *Node) serve(lifetime context.Context, s *Session) error {
	st := s.stream
	err := func() error {
		for {
			next, err := n.await(lifetime, s)
			if next == nil {
				return err
			}
			n.publish(next, s)
			n.retire(s)
			s = next
		}
	}()
	n.sess.CompareAndSwap(s, nil)
	s.close()
	st.stop()
	if lifetime.Err() == nil {
		n.c.cfg.Logger.Info("session ended",
			slog.Uint64("node", n.ID), slog.String("address", s.remote.Addr), slog.Any("err", err))
	}
	return err
}

// await blocks until s is replaced by a session with a new one-sided connection, and returns that
// session. If the underlying gRPC stream ends first, await returns the error.
func (n *Node) await(lifetime context.Context, s *Session) (next *Session, err error) {
	var connDone <-chan struct{}
	if s.Conn != nil {
		connDone = s.Conn.Done()
	}
	for {
		var retry <-chan time.Time
		var timer *time.Timer
		if at, ok := s.boot.nextTry(s); ok {
			timer = time.NewTimer(time.Until(at))
			retry = timer.C
		}
		select {
		case err = <-s.stream.ended:
			err = conn.FromRPC(s.remote.Addr, err)
		case <-connDone:
			s.Fail(s.Conn.Err()) // keeps the cause if the session has already failed
			connDone = nil
		case <-s.broken:
			next, err = n.replace(lifetime, s, *s.fault.Load())
		case <-retry:
			before := s.stillSkipped()
			if next = n.upgrade(lifetime, s); next == nil && !slices.Equal(before, s.stillSkipped()) {
				n.logTransport(s)
				n.c.tasks.Go(s.announce)
			}
		case <-lifetime.Done():
			err = kvd.ErrClosed
		}
		if timer != nil {
			timer.Stop()
		}
		if next != nil || err != nil {
			return next, err
		}
	}
}

// replace negotiates a new one-sided connection over the session's gRPC stream after the old one
// has failed with err. It returns err if the stream is unusable too.
func (n *Node) replace(lifetime context.Context, s *Session, err error) (*Session, error) {
	if s.Conn == nil || conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_SESSION_CLOSED || lifetime.Err() != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(lifetime, n.c.cfg.ConnectTimeout)
	defer cancel()
	next := n.c.newSession(s.remote, s.stream)
	// A READ of a memory region that the node has deregistered ends the session although the
	// transport is healthy. The error does not always show that cause, because verbs reports a lost
	// connection.
	if why := classifyPath(err); why != pathLost || !s.regions.anyReleased(ctx) {
		next.failures = []skippedTransport{{s.Via - 1, why, err.Error()}}
	}
	if next.prepare(ctx) != nil {
		next.close()
		return nil, err
	}
	return next, nil
}

// upgrade returns a session on a transport preferred over the current one, or nil if none works.
func (n *Node) upgrade(lifetime context.Context, s *Session) *Session {
	limit := len(n.c.transports.list)
	if s.Conn != nil {
		limit = s.Via - 1
	}
	ctx, cancel := context.WithTimeout(lifetime, n.c.cfg.ConnectTimeout)
	defer cancel()
	next := n.c.newSession(s.remote, s.stream)
	next.connect(ctx, limit)
	next.recordFailures()
	if next.Conn == nil {
		return nil
	}
	if err := next.FetchRoutes(ctx, nil); err != nil {
		s.boot.failed(next.Via-1, classifyPath(err), err.Error())
		next.close()
		return nil
	}
	return next
}

// retire closes a replaced session after giving its in-flight READs time to complete.
func (n *Node) retire(s *Session) {
	if s.Conn == nil {
		s.close()
		return
	}
	linger := func() {
		t := time.NewTimer(AttemptTimeout)
		defer t.Stop()
		select {
		case <-s.Conn.Done():
		case <-s.broken:
		case <-t.C:
		case <-n.c.ctx.Done():
		}
		s.close()
	}
	if !n.c.tasks.Go(linger) {
		s.close()
	}
}

// logTransport logs the session's transport. If the same choice was logged recently, it uses the
// debug level.
func (n *Node) logTransport(s *Session) {
	via := n.c.transports.names[s.Via]
	choice, level := via, slog.LevelInfo
	if s.noTransport {
		level = slog.LevelWarn
	}
	for _, p := range s.stillSkipped() {
		choice += " " + n.c.transports.names[p.transport+1] + ":" + p.why.String()
		if p.why.fallback() {
			level = slog.LevelWarn
		}
	}
	now := time.Now()
	n.mu.Lock()
	last, known := n.mu.loggedAt[choice]
	known = known && now.Sub(last) < transportLogInterval
	if !known {
		n.mu.loggedAt[choice] = now
	}
	n.mu.Unlock()
	if known {
		level = slog.LevelDebug
	}
	log := func(level slog.Level) {
		n.c.cfg.Logger.Log(context.Background(), level, "node is read over "+via,
			slog.Uint64("node", n.ID), slog.String("address", s.remote.Addr), slog.String("reason", s.reason()))
	}
	if level != slog.LevelWarn || s.Conn != nil || !n.c.tasks.Go(func() { log(n.c.grpcOnlyLevel()) }) {
		log(level)
	}
}

// grpcOnlyLevel returns the level at which to log that a node has no one-sided transport. That is a
// warning unless the client uses a relay, which the pool has already warned about. To learn whether
// a relay is used, grpcOnlyLevel tries to reach another node.
func (c *connector) grpcOnlyLevel() slog.Level {
	nodes := c.members.All()
	if i := slices.IndexFunc(nodes, func(n *Node) bool { return n.Live() == nil }); i >= 0 {
		nodes[i].AwaitFirstAttempt(c.ctx)
	}
	if c.pool.Relaying() {
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

// open opens a session at the node's address or, failing that, at a configured endpoint that no
// other session uses. Clients may reach a node at a different address than its peers do.
func (n *Node) open(lifetime context.Context, timeout time.Duration) (*Session, error) {
	addr := n.Addr()
	s, err := n.c.openSession(lifetime, lifetime, addr, n.ID, timeout)
	if err == nil {
		return s, nil
	}
	n.c.pool.LogMismatch(addr, err)
	for _, e := range n.c.cfg.Endpoints {
		taken := slices.ContainsFunc(n.c.members.All(), func(other *Node) bool { return other.connectedAt(e) })
		if e == addr || taken {
			continue
		}
		if s, err2 := n.c.openSession(lifetime, lifetime, e, n.ID, n.c.cfg.ConnectTimeout); err2 == nil {
			return s, nil
		}
	}
	return nil, err
}

func (n *Node) setErr(err error) {
	n.mu.Lock()
	n.mu.err = err
	n.mu.Unlock()
}

// updateAddress switches to the node's advertised address, unless the client has a live session at
// the current address.
func (n *Node) updateAddress(addr string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.Live() == nil {
		n.mu.addr = addr
	}
}

// connectedAt reports whether the node has a live session at addr.
func (n *Node) connectedAt(addr string) bool {
	s := n.Live()
	return s != nil && s.remote.Addr == addr
}
