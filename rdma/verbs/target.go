package verbs

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// target implements rdma.Target.
type target struct {
	p       Provider // settings with defaults applied
	cfg     rdma.TargetConfig
	log     *slog.Logger
	devices *deviceManager

	connections atomic.Int64
	accepted    atomic.Uint64
	evicted     atomic.Uint64
	counters    counterTable
	closing     sync.Once
	work        sync.WaitGroup // asynchronous endpoint teardowns

	// topo is read-locked to create or release objects on a device and write-locked to add or
	// remove devices. It must be locked before domain.life.
	topo struct {
		sync.RWMutex
		nics map[*nic]*targetNIC
	}
	mu struct {
		sync.Mutex
		closed  bool
		domains map[*domain]struct{}
	}
}

var (
	_ rdma.Target  = (*target)(nil)
	_ rdma.Pinning = (*target)(nil)
	_ RailCounter  = (*target)(nil)
)

// NewTarget implements rdma.Provider. It returns ErrUnsupported if no device is usable.
func (p Provider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	t := &target{p: p.withDefaults(), cfg: cfg, log: orDiscard(cfg.Logger)}
	t.topo.nics = make(map[*nic]*targetNIC)
	t.mu.domains = make(map[*domain]struct{})
	var err error
	if t.devices, err = newDeviceManager(p, t.log, t); err != nil {
		return nil, err
	}
	return t, nil
}

var errTargetClosed = fmt.Errorf("%w: verbs: target is closed", rdma.ErrClosed)

// NewDomain implements rdma.Target. It allocates a protection domain on each device.
func (t *target) NewDomain(name string) (rdma.Domain, error) {
	t.topo.RLock()
	defer t.topo.RUnlock()
	d := &domain{t: t, name: name, pds: make(map[*nic]*ibv.PD)}
	d.mu.regions = make(map[rdma.RegionID]*region)
	d.mu.endpoints = make(map[nonce]*endpoint)
	var errs []error
	for n := range t.topo.nics {
		pd, err := n.ctx.NewPD()
		if err != nil {
			errs = append(errs, fmt.Errorf("%w: verbs: allocate protection domain on %s (device limit %d): %w",
				rdma.ErrExhausted, n.name, n.attr.MaxPD, err))
			continue
		}
		d.pds[n] = pd
	}
	if len(d.pds) == 0 && len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	for _, err := range errs {
		t.log.Warn("verbs: failed to create protection domain on a device", "domain", name, "err", err)
	}
	t.mu.Lock()
	if !t.mu.closed {
		t.mu.domains[d] = struct{}{}
		t.mu.Unlock()
		return d, nil
	}
	t.mu.Unlock()
	for _, pd := range d.pds {
		_ = pd.Close()
	}
	return nil, errTargetClosed
}

// Stats implements rdma.Target. READs bypass the CPU and are not counted. A connection is counted
// as soon as Accept returns, because it can serve READs from then on.
func (t *target) Stats() rdma.TargetStats {
	return rdma.TargetStats{Connections: t.connections.Load(), Accepted: t.accepted.Load()}
}

// Close implements rdma.Target. Concurrent calls wait for the first.
func (t *target) Close() (err error) {
	t.closing.Do(func() { err = t.close() })
	return err
}

func (t *target) close() error {
	t.mu.Lock()
	t.mu.closed = true
	domains := make([]*domain, 0, len(t.mu.domains))
	for d := range t.mu.domains {
		domains = append(domains, d)
	}
	t.mu.Unlock()
	var wg sync.WaitGroup
	errs := make([]error, len(domains))
	for i, d := range domains {
		wg.Go(func() { errs[i] = d.Close() })
	}
	wg.Wait()
	t.devices.close()
	t.work.Wait()
	return errors.Join(errs...)
}

func (t *target) forget(d *domain) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.mu.domains, d)
}

func (t *target) allDomains() []*domain {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]*domain, 0, len(t.mu.domains))
	for d := range t.mu.domains {
		out = append(out, d)
	}
	return out
}

// nicAdded registers the memory regions of every domain with a newly detected device.
func (t *target) nicAdded(n *nic) error {
	t.topo.Lock()
	defer t.topo.Unlock()
	tn, err := newTargetNIC(t, n)
	if err != nil {
		return err
	}
	for _, d := range t.allDomains() {
		if err := d.addDevice(n); err != nil {
			t.log.Error("verbs: failed to register regions with new device", "domain", d.name, "device", n.name, "err", err)
		}
	}
	t.topo.nics[n] = tn
	return nil
}

// nicRemoved handles the removal of device n. It closes the device's queue pairs and releases every
// domain's memory registrations on that device.
func (t *target) nicRemoved(n *nic, why error) {
	t.topo.Lock()
	defer t.topo.Unlock()
	tn := t.topo.nics[n]
	if tn == nil {
		return
	}
	delete(t.topo.nics, n)
	tn.dropRails(func(*servedRail) bool { return true }, why)
	for _, d := range t.allDomains() {
		d.removeDevice(n)
	}
	tn.close()
}

// nicChanged closes the queue pairs whose port or GID is no longer usable.
func (t *target) nicChanged(n *nic) {
	t.topo.RLock()
	defer t.topo.RUnlock()
	if tn := t.topo.nics[n]; tn != nil {
		specs := n.specs()
		tn.dropRails(func(r *servedRail) bool { return !stillUsable(specs, r.spec.port, r.gid) },
			fmt.Errorf("%w: verbs: port of %s went down or lost its address", rdma.ErrConnLost, n.name))
	}
}

// stillUsable reports whether specs still include the given port and GID.
func stillUsable(specs []railSpec, port int, gid ibv.GIDEntry) bool {
	for _, s := range specs {
		if s.port != port {
			continue
		}
		for _, g := range s.present {
			if g.Index == gid.Index && g.GID == gid.GID {
				return true
			}
		}
	}
	return false
}

// targetNIC is the server's per-device state. It receives control messages and enforces
// MaxQueuePairs.
type targetNIC struct {
	t  *target
	n  *nic
	cq *ibv.CQ

	listening sync.WaitGroup
	quit      atomic.Bool

	mu struct {
		sync.Mutex
		lastID uint64
		rails  map[uint64]*servedRail
	}
}

// newTargetNIC creates a completion queue large enough for the messages of MaxQueuePairs queue
// pairs.
func newTargetNIC(t *target, n *nic) (*targetNIC, error) {
	depth := (t.p.MaxQueuePairs + 8) * (recvSlots + byeSlots)
	if n.attr.MaxCQE > 0 && depth > n.attr.MaxCQE {
		depth = n.attr.MaxCQE
	}
	cq, err := n.ctx.NewCQ(ibv.CQConfig{Depth: depth, Channel: true})
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: create completion queue: %w", rdma.ErrExhausted, err)
	}
	tn := &targetNIC{t: t, n: n, cq: cq}
	tn.mu.rails = make(map[uint64]*servedRail)
	tn.listening.Go(tn.listen)
	return tn, nil
}

// limit returns MaxQueuePairs, reduced if the completion queue cannot support that many.
func (tn *targetNIC) limit() int {
	return min(tn.t.p.MaxQueuePairs, max(tn.cq.Depth()/(recvSlots+byeSlots), 1))
}

func (tn *targetNIC) close() {
	tn.quit.Store(true)
	if err := tn.cq.SetDeadline(past); err != nil {
		tn.t.log.Error("verbs: failed to interrupt the completion loop", "device", tn.n.name, "err", err)
	}
	tn.listening.Wait()
	if err := tn.cq.Close(); err != nil {
		tn.t.log.Error("verbs: failed to destroy completion queue", "device", tn.n.name, "err", err)
	}
}

// listen processes control messages. READs generate no completions on the target.
func (tn *targetNIC) listen() {
	wcs := make([]ibv.Completion, 64)
	for !tn.quit.Load() {
		if err := tn.cq.Arm(); err != nil {
			tn.t.log.Error("verbs: failed to wait for completions", "device", tn.n.name, "err", err)
			tn.n.fatal.Store(true) // the next rescan removes the device
			return
		}
		for {
			k, err := tn.cq.Poll(wcs, 0)
			for _, wc := range wcs[:max(k, 0)] {
				tn.handleCompletion(wc)
			}
			if err != nil || k == 0 {
				break
			}
		}
		if err := tn.cq.WaitEvent(); err != nil {
			if !tn.quit.Load() && !errors.Is(err, ibv.ErrClosed) {
				tn.t.log.Error("verbs: failed to wait for completions", "device", tn.n.name, "err", err)
			}
			return
		}
	}
}

func (tn *targetNIC) handleCompletion(wc ibv.Completion) {
	tn.mu.Lock()
	r := tn.mu.rails[wc.ID&idNumber]
	tn.mu.Unlock()
	if r == nil {
		return // the queue pair is already closed
	}
	switch {
	case wc.Status != ibv.WCSuccess:
		// The client made an invalid request or is unreachable.
		tn.t.work.Go(func() {
			r.ep.railEnded(r, fmt.Errorf("%w: verbs: queue pair on %s failed: %s", rdma.ErrConnLost, tn.n.name, wc.Status))
		})
	case wc.ID&idMessage != 0:
		r.byeDone()
	case wc.ID&idRecv != 0:
		r.repost()
		r.ep.lastUsed.Store(nowNanos())
		switch m, value := parseMessage(wc.Imm); m {
		case msgHello, 0: // iWARP messages carry no type, so they parse as 0 and count as msgHello
			r.gotHello.Store(true)
		case msgBye:
			tn.t.work.Go(func() { r.ep.handleBye(r, bye(value)) })
		}
	}
}

// enter registers a queue pair and assigns its ID. If the device has reached its queue pair limit,
// enter evicts the least recently used connection.
func (tn *targetNIC) enter(r *servedRail) error {
	for {
		tn.mu.Lock()
		if len(tn.mu.rails) < tn.limit() {
			tn.mu.lastID++
			r.id = tn.mu.lastID
			tn.mu.rails[r.id] = r
			tn.mu.Unlock()
			return nil
		}
		var victim *servedRail
		for _, o := range tn.mu.rails {
			if o.ep != r.ep && o.inSlot.Load() && (victim == nil || o.ep.lastUsed.Load() < victim.ep.lastUsed.Load()) {
				victim = o
			}
		}
		tn.mu.Unlock()
		if victim == nil {
			return fmt.Errorf("%w: verbs: %s: queue pair limit of %d reached, and all connections are still being set up",
				rdma.ErrExhausted, tn.n.name, tn.limit())
		}
		tn.t.evicted.Add(1)
		tn.t.log.Warn("verbs: limit of queue pairs reached; evicting the least recently used connection",
			"device", tn.n.name, "limit", tn.limit(), "evicted_client", victim.ep.peer.Name,
			"session", victim.ep.peer.Session, "new_client", r.ep.peer.Name)
		victim.ep.end(byeEvicted, true)
	}
}

func (tn *targetNIC) leave(r *servedRail) {
	tn.mu.Lock()
	defer tn.mu.Unlock()
	delete(tn.mu.rails, r.id)
}

// dropRails closes the selected queue pairs, and any endpoint that has none left.
func (tn *targetNIC) dropRails(chosen func(*servedRail) bool, why error) {
	tn.mu.Lock()
	var drop []*servedRail
	for _, r := range tn.mu.rails {
		if chosen(r) {
			drop = append(drop, r)
		}
	}
	tn.mu.Unlock()
	for _, r := range drop {
		r.sendBye(byeRail)
	}
	for _, r := range drop {
		r.ep.railEnded(r, why)
	}
}
