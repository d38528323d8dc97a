package verbs

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// initiator implements rdma.Initiator.
type initiator struct {
	p       Provider // settings with defaults applied
	log     *slog.Logger
	timeout time.Duration // time limit for Connect
	devices *deviceManager
	ids     atomic.Uint64
	closing sync.Once

	// topo is read-locked to create objects on a device and write-locked to add or remove devices.
	topo struct {
		sync.RWMutex
		nics map[*nic]*initiatorNIC
	}
	sinks      atomic.Pointer[[]*sink] // sorted by address; copy-on-write
	bounces    bouncePool
	noHuge     sync.Once
	failedGIDs failedGIDs

	mu struct {
		sync.Mutex
		closed bool
		conns  map[*conn]struct{}
		dials  map[*dial]struct{}
	}
	counters counterTable
	held     atomic.Bool // set by tests to keep READs from being posted to the device
}

// initiatorNIC is the client's per-device state. Connections share its protection domain, which
// grants no remote access.
type initiatorNIC struct{ pd *ibv.PD }

var (
	_ rdma.Initiator = (*initiator)(nil)
	_ rdma.Allocator = (*initiator)(nil)
	_ RailCounter    = (*initiator)(nil)
)

// NewInitiator implements rdma.Provider. It returns ErrUnsupported if no device is usable.
func (p Provider) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	in := &initiator{p: p.withDefaults(), log: orDiscard(cfg.Logger), timeout: cfg.ConnectTimeout}
	if in.timeout <= 0 {
		in.timeout = defaultConnectTimeout
	}
	in.topo.nics = make(map[*nic]*initiatorNIC)
	in.sinks.Store(&[]*sink{})
	in.mu.conns = make(map[*conn]struct{})
	in.mu.dials = make(map[*dial]struct{})
	var err error
	if in.devices, err = newDeviceManager(p, in.log, in); err != nil {
		return nil, err
	}
	return in, nil
}

func (in *initiator) nicAdded(n *nic) error {
	in.topo.Lock()
	defer in.topo.Unlock()
	pd, err := n.ctx.NewPD()
	if err != nil {
		return fmt.Errorf("%w: verbs: allocate protection domain: %w", rdma.ErrExhausted, err)
	}
	in.topo.nics[n] = &initiatorNIC{pd: pd}
	for _, s := range in.allSinks() {
		if err := s.register(n, pd); err != nil {
			in.log.Warn("verbs: failed to register buffer with new device; READs into the buffer through this device need an extra copy", "device", n.name, "err", err)
		}
	}
	return nil
}

func (in *initiator) nicRemoved(n *nic, why error) {
	in.topo.Lock()
	defer in.topo.Unlock()
	part := in.topo.nics[n]
	if part == nil {
		return
	}
	delete(in.topo.nics, n)
	in.dropRails(func(r *rail) bool { return r.n == n }, why)
	var errs []error
	for _, s := range in.allSinks() {
		errs = append(errs, s.removeDevice(n))
	}
	errs = append(errs, part.pd.Close())
	if err := errors.Join(errs...); err != nil {
		in.log.Error("verbs: failed to release device resources", "device", n.name, "err", err)
	}
}

func (in *initiator) nicChanged(n *nic) {
	specs := n.specs()
	in.dropRails(func(r *rail) bool { return r.n == n && r.connected.Load() && !stillUsable(specs, r.spec.port, r.gid) },
		fmt.Errorf("%w: verbs: port of %s went down or lost its address", rdma.ErrConnLost, n.name))
}

// dropRails shuts down the selected queue pairs and waits until they are destroyed.
func (in *initiator) dropRails(chosen func(*rail) bool, why error) {
	in.mu.Lock()
	var rails []*rail
	for c := range in.mu.conns {
		rails = append(rails, c.all...)
	}
	for d := range in.mu.dials {
		rails = append(rails, d.rails...)
	}
	in.mu.Unlock()
	rails = slices.DeleteFunc(rails, func(r *rail) bool { return !chosen(r) })
	for _, r := range rails {
		r.fail(why)
	}
	for _, r := range rails {
		<-r.gone
	}
}

// Close implements rdma.Initiator. Concurrent calls wait for the first. Destination buffers (sinks)
// are deregistered but stay mapped until they are freed.
func (in *initiator) Close() (err error) {
	in.closing.Do(func() { err = in.close() })
	return err
}

func (in *initiator) close() error {
	in.mu.Lock()
	in.mu.closed = true
	conns := make([]*conn, 0, len(in.mu.conns))
	for c := range in.mu.conns {
		conns = append(conns, c)
	}
	dials := make([]*dial, 0, len(in.mu.dials))
	for d := range in.mu.dials {
		dials = append(dials, d)
	}
	in.mu.Unlock()
	var wg sync.WaitGroup
	for _, c := range conns {
		wg.Go(func() { _ = c.Close() })
	}
	for _, d := range dials {
		wg.Go(d.Abort)
	}
	wg.Wait()
	in.devices.close()
	in.bounces.Lock()
	slabs := in.bounces.slabs
	in.bounces.slabs, in.bounces.free = nil, nil
	in.bounces.Unlock()
	var errs []error
	for _, s := range slabs {
		errs = append(errs, s.free())
	}
	return errors.Join(errs...)
}

// Prepare implements rdma.Initiator. It creates a queue pair on each usable device port (rail).
func (in *initiator) Prepare(ctx context.Context) (rdma.Dial, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("%w: verbs: prepare connection: %w", rdma.ErrTimeout, err)
	}
	in.topo.RLock()
	defer in.topo.RUnlock()
	d := &dial{in: in}
	_, _ = rand.Read(d.offer.nonce[:]) // never returns an error
	var errs []error
	for n, part := range in.topo.nics {
		for _, spec := range n.specs() {
			if len(d.rails) == maxRails {
				break
			}
			spec.gids = in.failedGIDs.order(n, spec.gids)
			r, own, err := in.newRail(n, part, spec)
			if err != nil {
				errs = append(errs, err)
				continue
			}
			d.rails, d.offer.rails = append(d.rails, r), append(d.offer.rails, own)
		}
	}
	if len(d.rails) == 0 {
		if len(errs) == 0 {
			in.devices.requestRescan()
			return nil, fmt.Errorf("%w: verbs: no device has an active port", rdma.ErrUnsupported)
		}
		return nil, errors.Join(errs...)
	}
	for _, err := range errs {
		in.log.Warn("verbs: failed to create queue pair; skipping its port", "err", err)
	}
	in.mu.Lock()
	if !in.mu.closed {
		in.mu.dials[d] = struct{}{}
		in.mu.Unlock()
		return d, nil
	}
	in.mu.Unlock()
	d.drop(fmt.Errorf("%w: verbs: initiator is closed", rdma.ErrClosed), d.rails)
	return nil, fmt.Errorf("%w: verbs: initiator is closed", rdma.ErrClosed)
}

func (in *initiator) forgetDial(d *dial) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.mu.dials, d)
}

func (in *initiator) forget(c *conn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.mu.conns, c)
}

// dial implements rdma.Dial.
type dial struct {
	in    *initiator
	offer offer
	rails []*rail
	once  sync.Once
}

// Offer implements rdma.Dial.
func (d *dial) Offer() []byte { return d.offer.encode() }

// Abort implements rdma.Dial.
func (d *dial) Abort() {
	d.once.Do(func() {
		d.drop(fmt.Errorf("%w: verbs: dial aborted", rdma.ErrClosed), d.rails)
		d.in.forgetDial(d)
	})
}

// drop shuts down the given queue pairs and waits until they are destroyed.
func (d *dial) drop(why error, rails []*rail) {
	for _, r := range rails {
		r.fail(why)
	}
	for _, r := range rails {
		<-r.gone
	}
}

// Connect implements rdma.Dial.
func (d *dial) Connect(ctx context.Context, b []byte) (conn rdma.Conn, err error) {
	err = fmt.Errorf("%w: verbs: dial was already used or aborted", rdma.ErrClosed)
	d.once.Do(func() {
		// Keep the dial registered until the connection has been registered, so that device removal
		// and Close can always find the queue pairs.
		defer d.in.forgetDial(d)
		conn, err = d.connect(ctx, b)
	})
	return conn, err
}

func (d *dial) connect(ctx context.Context, b []byte) (rdma.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, d.in.timeout)
	defer cancel()
	fail := func(err error) (rdma.Conn, error) {
		d.drop(err, d.rails)
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return fail(fmt.Errorf("%w: verbs: connect: %w", rdma.ErrTimeout, err))
	}
	a, err := decodeAnswer(b)
	if err != nil {
		return fail(err)
	}
	if a.nonce != d.offer.nonce {
		return fail(fmt.Errorf("%w: verbs: handshake response belongs to a different connection attempt", rdma.ErrHandshake))
	}
	c := newConn(d.in, a)
	used := make([]bool, len(d.rails))
	for _, ar := range a.rails {
		if int(ar.clientRail) >= len(d.rails) {
			return fail(fmt.Errorf("%w: verbs: server selected the client's queue pair %d, "+
				"but only %d were offered", rdma.ErrHandshake, ar.clientRail, len(d.rails)))
		}
		r := d.rails[ar.clientRail]
		if r.n.link.kind() != ar.kind {
			return fail(fmt.Errorf("%w: verbs: server set up queue pair %d with method %s, want %s", rdma.ErrHandshake, ar.clientRail, ar.kind, r.n.link.kind()))
		}
		used[ar.clientRail] = true
		c.adopt(r, ar)
	}
	for i, r := range c.all {
		if err := r.connect(ctx, a.rails[i]); err != nil {
			r.fail(err)
		}
	}
	var idle []*rail
	for i, r := range d.rails {
		if !used[i] {
			idle = append(idle, r)
		}
	}
	d.drop(fmt.Errorf("%w: verbs: the server did not select this queue pair", rdma.ErrClosed), idle)
	alive, errs := c.awaitRails(ctx)
	if alive == 0 {
		d.drop(fmt.Errorf("%w: verbs: connect failed", rdma.ErrClosed), c.all)
		return nil, connectError(ctx, errs)
	}
	for _, err := range errs {
		d.in.log.Warn("verbs: failed to connect one port; continuing with the others", "node", a.node, "err", err)
	}
	return c.begin()
}

// connectError classifies a connection attempt in which every queue pair failed.
func connectError(ctx context.Context, errs []error) error {
	err := errors.Join(errs...)
	if cause := ctx.Err(); cause != nil {
		return fmt.Errorf("%w: verbs: connect: %w (%v)", rdma.ErrTimeout, cause, err)
	}
	if errors.Is(err, rdma.ErrHandshake) || errors.Is(err, rdma.ErrUnsupported) || errors.Is(err, rdma.ErrClosed) {
		return err
	}
	// The target revokes a connection by destroying its queue pair. The client cannot distinguish
	// that from a network failure, so the message lists all causes.
	return fmt.Errorf("%w: verbs: server's queue pair did not respond (unreachable, expired or revoked): %v", rdma.ErrHandshake, err)
}

// gidPenalty is how long a GID stays at the end of the candidate list after a failed connection
// attempt.
const gidPenalty = 5 * time.Minute

// failedGIDs records recent connection failures so that the next attempt prefers another GID.
type failedGIDs struct {
	sync.Mutex
	until map[gidKey]time.Time
}

type gidKey struct {
	nic   uint32
	index int
	gid   ibv.GID
}

func (l *failedGIDs) add(n *nic, e ibv.GIDEntry) {
	l.Lock()
	defer l.Unlock()
	if l.until == nil {
		l.until = map[gidKey]time.Time{}
	}
	now := time.Now()
	for k, t := range l.until {
		if now.After(t) {
			delete(l.until, k)
		}
	}
	l.until[gidKey{n.instance, e.Index, e.GID}] = now.Add(gidPenalty)
}

// order returns gids with those that recently failed to connect moved to the end.
func (l *failedGIDs) order(n *nic, gids []ibv.GIDEntry) []ibv.GIDEntry {
	l.Lock()
	defer l.Unlock()
	if len(l.until) == 0 {
		return gids
	}
	out := slices.Clone(gids)
	bad := func(e ibv.GIDEntry) int {
		if t, ok := l.until[gidKey{n.instance, e.Index, e.GID}]; ok && time.Now().Before(t) {
			return 1
		}
		return 0
	}
	slices.SortStableFunc(out, func(a, b ibv.GIDEntry) int { return bad(a) - bad(b) })
	return out
}
