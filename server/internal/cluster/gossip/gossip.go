package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// Gossip runs the gossip protocol for one node.
type Gossip struct {
	cfg       Config
	table     *table
	transport *transport
	list      *memberlist.Memberlist

	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc
	wg        sync.WaitGroup
	leave     sync.Once
	publishMu sync.Mutex // serializes updates of the metadata that this node gossips
	close     sync.Once
	closed    error
	// joining is a semaphore that serializes calls to Join.
	joining chan struct{}
}

// Start begins listening for peers without contacting any. The caller must call Close.
func Start(cfg Config) (*Gossip, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	g := &Gossip{cfg: cfg, table: newTable(cfg), joining: make(chan struct{}, 1)}
	g.ctx, g.cancel = context.WithCancel(context.Background())
	lines := &logHandler{cfg.Logger.Handler(), g.table.onLogEvent}
	var err error
	if g.transport, err = newTransport(netip.MustParseAddrPort(cfg.ListenAddr), cfg.AdvertiseAddr, lines); err != nil {
		g.cancel()
		return nil, err
	}
	if g.list, err = memberlist.Create(g.listConfig(lines)); err != nil {
		g.cancel()
		return nil, errors.Join(fmt.Errorf("gossip: start memberlist: %w", err), g.transport.Shutdown())
	}
	g.wg.Go(func() { g.table.deliver(g.ctx.Done()) })
	g.wg.Go(g.rejoin)
	return g, nil
}

// listConfig returns memberlist's default LAN configuration, adjusted for heavily loaded hosts. See
// DESIGN.md.
func (g *Gossip) listConfig(log slog.Handler) *memberlist.Config {
	t := g.cfg.Timing
	c := memberlist.DefaultLANConfig()
	c.Name = g.table.self
	c.Label = g.cfg.ClusterID
	c.SecretKey = slices.Clone(g.cfg.Key[:])
	c.Transport = g.transport
	c.BindPort = int(g.transport.advertise.Port())
	c.AdvertisePort = int(g.transport.advertise.Port())
	c.Delegate = g.table
	c.Events = g.table
	c.Alive = g.table
	c.Conflict = g.table
	c.Ping = g.table
	c.Logger = slog.NewLogLogger(log, slog.LevelDebug)

	c.ProbeInterval = t.ProbeInterval
	c.ProbeTimeout = t.ProbeTimeout
	c.SuspicionMult = t.SuspicionMult
	c.AwarenessMaxMultiplier = t.AwarenessMax
	c.GossipInterval = t.GossipInterval
	c.PushPullInterval = t.PushPullInterval
	c.TCPTimeout = t.StreamTimeout
	c.GossipToTheDeadTime = max(4*t.PushPullInterval, time.Minute)
	c.DeadNodeReclaimTime = time.Nanosecond
	c.EnableCompression = false
	c.RequireNodeNames = false
	return c
}

// Addr returns the advertised gossip address.
func (g *Gossip) Addr() netip.AddrPort { return g.transport.advertise }

// Members returns all known peers, sorted by ID. Peers that died or left stay in the list until
// Forget is called for them.
func (g *Gossip) Members() []Member { return g.table.list() }

// Forget removes a node from the known peers.
func (g *Gossip) Forget(nodeID uint64) { g.table.forget(nodeID) }

// Stats holds member counts and counts of rejected gossip traffic.
type Stats struct {
	Alive, Suspect, Dead, Left              int // peers in each state
	StreamsRefused                          uint64
	RefusedLabel, RefusedKey, RefusedMember uint64
	Conflicts                               uint64 // times that two processes claimed the same identity
}

// Stats returns the current statistics.
func (g *Gossip) Stats() Stats {
	s := Stats{StreamsRefused: g.transport.streamsRefused.Load()}
	g.table.mu.Lock()
	defer g.table.mu.Unlock()
	mu := &g.table.mu
	s.RefusedLabel = mu.refusedLabel
	s.RefusedKey = mu.refusedKey
	s.RefusedMember = mu.refusedMember
	s.Conflicts = mu.conflicts
	for _, m := range mu.members {
		switch m.State {
		case Alive:
			s.Alive++
		case Suspect:
			s.Suspect++
		case Dead:
			s.Dead++
		case Left:
			s.Left++
		}
	}
	return s
}

// enter registers an operation that Close waits for, or returns false if already closed. On success
// the caller must call g.wg.Done.
func (g *Gossip) enter() bool {
	g.table.mu.Lock()
	defer g.table.mu.Unlock()
	if g.table.mu.closed {
		return false
	}
	g.wg.Add(1)
	return true
}

// publish sets this node's metadata and reports whether it was broadcast within the given time.
func (g *Gossip) publish(m Meta, wait time.Duration) (sent bool) {
	g.publishMu.Lock()
	defer g.publishMu.Unlock()
	g.table.mu.Lock()
	g.table.mu.meta = m
	g.table.mu.Unlock()
	return g.list.UpdateNode(wait) == nil
}

// Leave announces a graceful shutdown so that peers do not report this node as dead. It waits until
// the announcement is broadcast or ctx is done. The caller must still call Close.
func (g *Gossip) Leave(ctx context.Context) error {
	err := error(nil)
	g.leave.Do(func() {
		if !g.enter() {
			err = ErrClosed
			return
		}
		limit := g.cfg.Timing.StreamTimeout
		if at, ok := ctx.Deadline(); ok {
			limit = max(time.Millisecond, min(limit, time.Until(at)))
		}
		done := make(chan bool, 1)
		go func() {
			defer g.wg.Done()
			g.table.mu.Lock()
			m := g.table.mu.meta
			g.table.mu.Unlock()
			m.Leaving = true
			sent := g.publish(m, limit/2)
			done <- g.list.Leave(limit/2) == nil && sent
		}()
		select {
		case sent := <-done:
			if !sent {
				err = fmt.Errorf("%w: leave announcement was not broadcast within %v", ErrUnreachable, limit)
			}
		case <-ctx.Done():
			err = ctx.Err()
		}
	})
	return err
}

// Close stops gossiping. Unless Leave was called, peers will declare this node dead. No events are
// delivered after Close returns.
func (g *Gossip) Close() error {
	g.close.Do(func() {
		g.table.mu.Lock()
		g.table.mu.closed = true
		g.table.mu.Unlock()
		g.cancel()
		// Memberlist panics if its Leave runs after Shutdown. Close therefore interrupts the
		// operations in progress, which may include Leave, and waits for them before it calls
		// Shutdown.
		g.transport.cancelStreams()
		g.wg.Wait()
		g.closed = g.list.Shutdown()
	})
	return g.closed
}

// Join contacts every address that hostPorts resolve to, except this node's own, and returns the
// number of peers that responded. If none did, it returns the errors of all attempts, each of which
// wraps ErrForeign, ErrUnreachable or ErrConfig.
func (g *Gossip) Join(ctx context.Context, hostPorts ...string) (int, error) {
	select {
	case g.joining <- struct{}{}:
		defer func() { <-g.joining }()
	case <-ctx.Done():
		return 0, ctx.Err()
	case <-g.ctx.Done():
		return 0, ErrClosed
	}
	var errs []error
	var addrs []netip.AddrPort
	for _, hp := range hostPorts {
		found, err := g.resolve(ctx, hp)
		if err != nil {
			errs = append(errs, err)
		}
		for _, a := range found {
			if !slices.Contains(addrs, a) && !g.isSelf(a) {
				addrs = append(addrs, a)
			}
		}
	}
	n := 0
	for _, a := range addrs {
		if g.ctx.Err() != nil {
			return n, ErrClosed
		}
		if ctx.Err() != nil {
			errs = append(errs, ctx.Err())
			break
		}
		if _, err := g.list.Join([]string{a.String()}); err != nil {
			errs = append(errs, g.joinError(a, err))
			continue
		}
		n++
	}
	if n > 0 {
		return n, nil
	}
	return 0, errors.Join(errs...)
}

// joinError classifies a failed join. It matches text because memberlist has no typed errors.
func (g *Gossip) joinError(a netip.AddrPort, err error) error {
	text := err.Error()
	has := func(parts ...string) bool {
		return slices.ContainsFunc(parts, func(p string) bool { return strings.Contains(text, p) })
	}
	switch {
	case has("no installed keys", "not encrypted", "encryption is not configured"):
		return fmt.Errorf("%w: the node at %s uses a different gossip key; configure this node with the cluster's key",
			ErrForeign, a)
	case has("EOF", "connection reset by peer"):
		return fmt.Errorf("%w: %s closed the connection; it is not in cluster %s or is not a kvd gossip port",
			ErrForeign, a, g.cfg.ClusterID)
	}
	return fmt.Errorf("%w at %s: %s", ErrUnreachable, a, strings.Join(strings.Fields(text), " "))
}

func (g *Gossip) resolve(ctx context.Context, hostPort string) ([]netip.AddrPort, error) {
	if a, err := netip.ParseAddrPort(hostPort); err == nil {
		return []netip.AddrPort{netip.AddrPortFrom(a.Addr().Unmap(), a.Port())}, nil
	}
	host, portText, err := net.SplitHostPort(hostPort)
	var port int
	if err == nil {
		port, err = net.DefaultResolver.LookupPort(ctx, "tcp", portText)
	}
	if err != nil || host == "" || port == 0 {
		return nil, fmt.Errorf("%w: gossip address %q: want HOST:PORT", ErrConfig, hostPort)
	}
	found, err := g.cfg.Lookup(ctx, host)
	var out []netip.AddrPort
	for _, f := range found {
		if a, perr := netip.ParseAddr(f); perr == nil {
			out = append(out, netip.AddrPortFrom(a.Unmap(), uint16(port)))
		}
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf("%w: failed to resolve %q: %w", ErrUnreachable, host, err)
	case len(out) == 0:
		return nil, fmt.Errorf("%w: host %q has no IP addresses", ErrUnreachable, host)
	}
	return out, nil
}

// isSelf reports whether a is an address of this node. Join needs this check because a seed's DNS
// name often resolves to every node, including this one.
func (g *Gossip) isSelf(a netip.AddrPort) bool {
	listen := netip.MustParseAddrPort(g.cfg.ListenAddr).Addr()
	if a == g.transport.advertise || (a.Port() == uint16(g.transport.GetAutoBindPort()) && a.Addr() == listen) {
		return true
	}
	if a.Port() != uint16(g.transport.GetAutoBindPort()) || !listen.IsUnspecified() {
		return false
	}
	// If InterfaceAddrs fails, isSelf returns false. The node may then contact itself as if it were a
	// peer, which is harmless.
	local, _ := net.InterfaceAddrs()
	return slices.ContainsFunc(local, func(l net.Addr) bool {
		n, ok := l.(*net.IPNet)
		ip, _ := netip.AddrFromSlice(n.IP)
		return ok && ip.Unmap() == a.Addr()
	})
}

// rejoin periodically contacts unreachable nodes. Memberlist eventually forgets dead nodes, so a
// long partition would not otherwise heal. rejoin also contacts peers that have a stale address for
// this node.
func (g *Gossip) rejoin() {
	for {
		pause := g.cfg.Timing.RejoinInterval
		pause += rand.N(pause/4 + 1)
		timer := g.cfg.Clock.NewTimer(pause)
		select {
		case <-timer.C():
		case <-g.ctx.Done():
			timer.Stop()
			return
		}
		targets := g.table.rejoinTargets()
		if g.table.alone() {
			targets = append(targets, g.cfg.Seeds(g.ctx)...)
		}
		for _, a := range targets {
			if g.ctx.Err() != nil {
				return
			}
			if _, err := g.Join(g.ctx, a); err != nil {
				g.cfg.Logger.Debug("failed to rejoin gossip peer", "address", a, "err", err)
			}
		}
	}
}

// alone reports whether no peer is alive or suspect.
func (t *table) alone() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.mu.members {
		if m.State == Alive || m.State == Suspect {
			return false
		}
	}
	return true
}

// rejoinTargets returns one random dead or suspect peer. If peers are still gossiping an old
// address of this node, it also returns all live peers.
func (t *table) rejoinTargets() (targets []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var lost, live []string
	for _, m := range t.mu.members {
		switch m.State {
		case Dead, Suspect:
			lost = append(lost, m.GossipAddr.String())
		case Alive:
			live = append(live, m.GossipAddr.String())
		}
	}
	if len(lost) > 0 {
		targets = append(targets, lost[rand.IntN(len(lost))])
	}
	if t.mu.stale && len(live) > 0 {
		// A peer has gossiped an outdated address for this node, so all live peers are contacted to
		// correct it. The flag can be cleared already, because NotifyConflict sets it again if the
		// outdated address keeps circulating.
		t.mu.stale = false
		targets = append(targets, live...)
	}
	return targets
}
