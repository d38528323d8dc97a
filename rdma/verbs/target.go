package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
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
	refused     atomic.Uint64
	closing     sync.Once
	work        sync.WaitGroup // asynchronous endpoint teardowns

	// topo is read-locked to use the devices from outside a domain, and write-locked to attach or
	// detach them. It must be locked before domain.life.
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
	_ rdma.Target       = (*target)(nil)
	_ rdma.Pinning      = (*target)(nil)
	_ rdma.PortReporter = (*target)(nil)
)

// NewTarget implements rdma.Provider. It returns ErrUnsupported if no device opens, and ErrSettings
// if no port could ever be used.
func (p Provider) NewTarget(cfg rdma.TargetConfig) (rdma.Target, error) {
	t := &target{p: p.withDefaults(), cfg: cfg, log: cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))}
	t.topo.nics = make(map[*nic]*targetNIC)
	t.mu.domains = make(map[*domain]struct{})
	var err error
	if t.devices, err = newDeviceManager(p, t.log, t); err != nil {
		return nil, err
	}
	return t, nil
}

var errTargetClosed = fmt.Errorf("%w: verbs: target is closed", rdma.ErrClosed)

// NewDomain implements rdma.Target. It returns ErrUnsupported while no port is usable.
func (t *target) NewDomain(name string) (rdma.Domain, error) {
	t.topo.RLock()
	defer t.topo.RUnlock()
	d := newDomain(t, name)
	ports := t.devices.current.Load()
	isServed := false
	var errs []error
	for n, tn := range t.topo.nics {
		if ports.uses(n) {
			err := d.catchUp(context.Background(), tn)
			isServed = isServed || err == nil
			errs = append(errs, err)
		}
	}
	t.mu.Lock()
	closed := t.mu.closed
	if isServed && !closed {
		t.mu.domains[d] = struct{}{}
	}
	t.mu.Unlock()
	switch {
	case closed:
		return nil, errors.Join(errTargetClosed, d.Close())
	case !isServed:
		return nil, cmp.Or(errors.Join(errs...), rdma.CheckPorts(ports.states), errPortUnavailable)
	}
	for _, tn := range t.topo.nics {
		tn.behind.Notify() // a device may have failed, or become usable meanwhile
	}
	return d, nil
}

// Ports implements rdma.PortReporter.
func (t *target) Ports() []rdma.Port { return portStates(t.devices.current.Load(), t.allDomains()...) }

// portStates returns the states of the ports. One whose device does not serve all of the given
// domains is unavailable.
func portStates(ports *portSet, domains ...*domain) []rdma.Port {
	states := slices.Clone(ports.states)
	for _, p := range ports.ports {
		if !p.usable() {
			continue
		}
		i := slices.IndexFunc(states, func(s rdma.Port) bool { return s.Device == p.device && s.Number == p.number })
		for _, d := range domains {
			if _, err := d.servingID(p.n); err != nil {
				states[i].State = rdma.PortUnavailable
				states[i].Reason = err.Error()
				states[i].LacksMemory = true
			}
		}
	}
	return states
}

// Stats implements rdma.Target. READs bypass the CPU and are not counted. A connection is counted
// as soon as Accept returns, because it can serve READs from then on.
func (t *target) Stats() rdma.TargetStats {
	return rdma.TargetStats{Connections: t.connections.Load(), Accepted: t.accepted.Load(), Refused: t.refused.Load()}
}

// Close implements rdma.Target. Concurrent calls wait for the first.
func (t *target) Close() (err error) {
	t.closing.Do(func() { err = t.close() })
	return err
}

func (t *target) close() error {
	t.mu.Lock()
	t.mu.closed = true
	t.mu.Unlock()
	err := t.forEachDomain((*domain).Close)
	t.devices.close()
	t.work.Wait()
	return err
}

// forEachDomain calls f for all domains at once.
func (t *target) forEachDomain(f func(*domain) error) error {
	domains := t.allDomains()
	return errors.Join(inParallel(len(domains), func(i int) error { return f(domains[i]) })...)
}

func (t *target) forget(d *domain) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.mu.domains, d)
}

func (t *target) allDomains() []*domain {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.mu.domains))
}

// attach implements nicOwner.
func (t *target) attach(n *nic) error {
	if isRelaxedOnly(n.ctx) {
		return errRelaxedOnly
	}
	tn, err := newTargetNIC(t, n)
	if err != nil {
		return err
	}
	t.topo.Lock()
	defer t.topo.Unlock()
	t.topo.nics[n] = tn
	return nil
}

// detach implements nicOwner.
func (t *target) detach(n *nic) error {
	t.topo.Lock()
	tn := t.topo.nics[n]
	delete(t.topo.nics, n)
	t.topo.Unlock()
	// Once the device has stopped catching up, nothing can add it to a domain.
	stopErr := tn.stop()
	removeErr := t.forEachDomain(func(d *domain) error { return d.removeDevice(tn) })
	return errors.Join(stopErr, removeErr, tn.cq.Close())
}

// portsChanged implements nicOwner.
func (t *target) portsChanged(ports *portSet) {
	t.topo.RLock()
	defer t.topo.RUnlock()
	for n, tn := range t.topo.nics {
		tn.usable.Store(ports.uses(n))
		tn.behind.Notify()
		tn.dropRails(func(r *servedRail) bool { return !ports.allows(r.pathParams) }, errPortLost)
	}
}

// targetNIC is the server's per-device state. It receives control messages, enforces MaxQueuePairs,
// and registers the regions that the device lacks.
type targetNIC struct {
	t  *target
	n  *nic
	cq *ibv.CQ

	usable  atomic.Bool     // a port of the device is usable
	behind  syncutil.Signal // the device may have to catch up with a domain
	quit    context.CancelFunc
	running sync.WaitGroup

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
	ctx, cancel := context.WithCancel(context.Background())
	tn := &targetNIC{t: t, n: n, cq: cq, behind: syncutil.NewSignal(), quit: cancel}
	tn.mu.rails = make(map[uint64]*servedRail)
	tn.running.Go(func() { tn.listen(ctx) })
	tn.running.Go(func() { tn.catchUp(ctx) })
	return tn, nil
}

// limit returns MaxQueuePairs, reduced if the completion queue cannot support that many.
func (tn *targetNIC) limit() int {
	return min(tn.t.p.MaxQueuePairs, max(tn.cq.Depth()/(recvSlots+byeSlots), 1))
}

// stop ends the device's goroutines.
func (tn *targetNIC) stop() error {
	tn.quit()
	err := tn.cq.SetDeadline(past)
	tn.running.Wait()
	return err
}

// maxCatchUpDelay limits the time between attempts to register what a device has refused.
const maxCatchUpDelay = 30 * time.Second

// catchUp makes the device serve every domain while it has a usable port, until ctx is done.
func (tn *targetNIC) catchUp(ctx context.Context) {
	delay := backoff.Backoff{Min: tn.t.p.RescanInterval, Max: maxCatchUpDelay}
	var retry <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-tn.behind:
		case <-retry:
		}
		var errs []error
		for _, d := range tn.t.allDomains() {
			if tn.usable.Load() {
				errs = append(errs, d.catchUp(ctx, tn))
			}
		}
		if ctx.Err() != nil {
			return
		}
		err := errors.Join(errs...)
		if err == nil {
			delay.Reset()
			retry = nil
			continue
		}
		if retry == nil {
			tn.t.log.Warn("verbs: a device cannot register memory, and is not used until a retry succeeds",
				"device", tn.n.name, "err", err)
		}
		retry = time.After(delay.Next())
	}
}

// listen processes control messages. READs generate no completions on the target.
func (tn *targetNIC) listen(ctx context.Context) {
	wcs := make([]ibv.Completion, 64)
	for ctx.Err() == nil {
		if err := tn.cq.Arm(); err != nil {
			tn.t.log.Error("verbs: failed to wait for completions", "device", tn.n.name, "err", err)
			tn.n.fatal.Store(true) // the next rescan reopens the device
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
			if ctx.Err() == nil && !errors.Is(err, ibv.ErrClosed) {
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
			why := fmt.Errorf("%w: verbs: queue pair on %s failed: %s", rdma.ErrConnLost, tn.n.name, wc.Failure())
			r.ep.railEnded(r, why)
		})
	case wc.ID&idMessage != 0:
		r.byeDone()
	case wc.ID&idRecv != 0:
		switch m, value := parseMessage(wc.Imm); m {
		case msgHello, 0: // iWARP messages carry no type, so they parse as 0 and count as msgHello
			r.gotHello.Store(true)
		case msgBye:
			tn.t.work.Go(func() { r.ep.handleBye(r, bye(value)) })
		}
	}
}

// enter counts a queue pair against the limit and assigns its ID.
func (tn *targetNIC) enter(r *servedRail) error {
	tn.mu.Lock()
	defer tn.mu.Unlock()
	if len(tn.mu.rails) >= tn.limit() {
		tn.t.refused.Add(1)
		tn.t.log.Warn("verbs: limit of queue pairs reached; refusing a client",
			"device", tn.n.name, "limit", tn.limit(), "client", r.ep.peer.Name)
		return fmt.Errorf("%w: verbs: the node's %s has reached its limit of %d queue pairs; raise --rdma-max-queue-pairs",
			rdma.ErrExhausted, tn.n.name, tn.limit())
	}
	tn.mu.lastID++
	r.id = tn.mu.lastID
	tn.mu.rails[r.id] = r
	return nil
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
	sayBye(drop, byeRail)
	for _, r := range drop {
		r.ep.railEnded(r, why)
	}
}
