package clientsession

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/rdma"
)

// retryInterval is the time between retries of failed memory registrations.
const retryInterval = 30 * time.Second

// ExporterConfig configures an Exporter.
type ExporterConfig struct {
	// Providers lists the transports in order of preference.
	Providers []rdma.Provider
	// TransportsByDefault means that the user did not choose Providers, so an unsupported
	// transport does not warrant a warning.
	TransportsByDefault bool
	// RequireRDMA makes Open fail unless an RDMA transport can pin ArenaBytes of memory.
	RequireRDMA bool
	ArenaBytes  uint64
	HugePages   bool // the arena takes reserved huge pages
	BootID      uint64

	Clock  clock.Clock
	Logger *slog.Logger
}

// Exporter lets clients read the arena directly. It keeps an RDMA protection domain for each
// namespace and transport, containing the control table as region 0 and the namespace's own memory
// regions.
type Exporter struct {
	cfg         ExporterConfig
	targets     []*target        // in order of preference; immutable after Open
	unavailable map[string]error // why the other providers have no target, by name; immutable after Open
	control     *rdma.Memory     // the control table, which shows clients the state of each replica
	closing     chan struct{}
	work        sync.WaitGroup // memory registrations running in the background
	mu          struct {
		sync.Mutex
		domains map[domainKey]*domain
		// retired holds protection domains that are closing and may still have memory registered.
		retired map[*domain]struct{}
		// regions holds the memory regions of every namespace, even of one that has no protection
		// domain yet.
		regions map[uint32]map[rdma.RegionID]*rdma.Memory
		// openErrs holds, by transport, the result of the latest attempt to open a protection domain.
		openErrs map[string]error
		closed   bool
	}
}

type target struct {
	name string
	rdma.Target
	// pins is set if the transport pins memory when it registers a region. Pinning is slow and can
	// fail, so it runs in the background while the arena fills the region.
	pins rdma.Pinning
	// slots is a semaphore that limits concurrent memory registrations.
	slots chan struct{}
}

// maxRegistrations limits concurrent memory registrations per transport. Pinning pages is
// CPU-bound, so a higher limit would only slow down the rest of the node.
const maxRegistrations = 4

func newTarget(name string, t rdma.Target) *target {
	pins, _ := t.(rdma.Pinning)
	return &target{name: name, Target: t, pins: pins, slots: make(chan struct{}, maxRegistrations)}
}

type domainKey struct {
	namespace uint32
	transport string
}

// NewExporter returns an Exporter whose transports are not open yet.
func NewExporter(cfg ExporterConfig) *Exporter {
	e := &Exporter{cfg: cfg, unavailable: map[string]error{}, closing: make(chan struct{})}
	e.mu.domains = map[domainKey]*domain{}
	e.mu.retired = map[*domain]struct{}{}
	e.mu.regions = map[uint32]map[rdma.RegionID]*rdma.Memory{}
	e.mu.openErrs = map[string]error{}
	return e
}

// Open starts the transports without exposing any memory. It logs and skips those that the host
// does not support. The caller must call Close even if Open fails.
func (e *Exporter) Open(ctx context.Context, nodeID uint64) error {
	cfg := &e.cfg
	var unsupported []error
	// Remote peers can make a transport log messages, so limit the rate to keep them from flooding
	// the node's log.
	log := logutil.RateLimited(e.cfg.Logger)
	for _, p := range cfg.Providers {
		t, err := p.NewTarget(rdma.TargetConfig{NodeID: nodeID, BootID: cfg.BootID, Logger: log.With("transport",
			p.Name())})
		if errors.Is(err, rdma.ErrUnsupported) {
			level := slog.LevelWarn
			if cfg.TransportsByDefault {
				level = slog.LevelInfo
			}
			e.cfg.Logger.Log(ctx, level, "transport is unavailable on this host",
				"transport", p.Name(), "reason", err)
			e.unavailable[p.Name()] = err
			unsupported = append(unsupported, fmt.Errorf("%s: %w", p.Name(), err))
			continue
		}
		if err != nil {
			return fmt.Errorf("open transport %s: %w", p.Name(), err)
		}
		e.targets = append(e.targets, newTarget(p.Name(), t))
	}
	if cfg.RequireRDMA {
		if err := e.awaitPorts(ctx); err != nil {
			return err
		}
	}
	return e.checkRDMA(unsupported)
}

const (
	// linkTimeout is how long Open waits for a port if RDMA is required. After a host boots, links have
	// to train, and a subnet manager has to find them.
	linkTimeout      = time.Minute
	linkPollInterval = 100 * time.Millisecond
)

// awaitPorts waits up to linkTimeout until each RDMA transport has a usable port.
func (e *Exporter) awaitPorts(ctx context.Context) error {
	err := e.checkPorts()
	if err == nil {
		return nil
	}
	e.cfg.Logger.Info("waiting for an RDMA port", "timeout", linkTimeout, "reason", err)
	tick := e.cfg.Clock.NewTicker(linkPollInterval)
	defer tick.Stop()
	for range linkTimeout / linkPollInterval {
		select {
		case <-tick.C():
		case <-ctx.Done():
			return ctx.Err()
		}
		if err = e.checkPorts(); err == nil {
			return nil
		}
	}
	return fmt.Errorf("RDMA is required, but no port became usable within %v: %w", linkTimeout, err)
}

func (e *Exporter) checkPorts() error {
	for _, t := range e.targets {
		if reporter, ok := t.Target.(rdma.PortReporter); ok {
			if err := rdma.CheckPorts(reporter.Ports()); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkRDMA checks that, if RDMA is required, an RDMA transport is open and can register the arena.
// Its argument holds the errors of the transports that this host does not support.
func (e *Exporter) checkRDMA(unsupported []error) error {
	if !e.cfg.RequireRDMA {
		return nil
	}
	kind := rdma.MemoryOptions{Shareable: true, HugePages: e.cfg.HugePages}
	hasRDMA := false
	for _, t := range e.targets {
		if t.pins == nil {
			continue
		}
		hasRDMA = true
		if err := t.pins.TryPin(e.cfg.ArenaBytes, kind); err != nil {
			return fmt.Errorf("RDMA is required, but %s cannot register the %s arena (sized by --memory or --arena-size): %w",
				t.name, humanize.IBytes(e.cfg.ArenaBytes), err)
		}
	}
	switch {
	case hasRDMA:
		return nil
	case len(unsupported) == 0:
		return fmt.Errorf("RDMA is required, but none of the transports %v uses it; add verbs to --transports",
			e.Transports())
	}
	return fmt.Errorf("RDMA is required, but is unavailable on this host: %w", errors.Join(unsupported...))
}

// Preflight checks that Open would succeed, without leaving anything open.
func (e *Exporter) Preflight(ctx context.Context) error {
	cfg := e.cfg
	cfg.Logger = slog.New(slog.DiscardHandler) // avoid duplicates: the real Open logs the same messages
	trial := NewExporter(cfg)
	// Open names its sockets after a node ID, but Preflight runs before the node has been assigned
	// one. Substitute the top bits of the random boot ID, so that nodes that share a socket
	// directory are unlikely to choose the same names.
	return errors.Join(trial.Open(ctx, cfg.BootID>>52), trial.Close())
}

// SetControl sets the memory of the control table, in which clients read the state of each replica.
// It must be called before any session connects.
func (e *Exporter) SetControl(m *rdma.Memory) { e.control = m }

// Run periodically retries failed memory registrations until ctx is done.
func (e *Exporter) Run(ctx context.Context) {
	clock.Every(ctx, e.cfg.Clock, retryInterval, e.retry)
}

// Transports returns the names of the open transports in order of preference.
func (e *Exporter) Transports() []string {
	var names []string
	for _, t := range e.targets {
		names = append(names, t.name)
	}
	return names
}

// AddRegion registers a new memory region in all RDMA protection domains of its namespace. It does
// not wait for transports that pin memory. If it fails, the caller must call RemoveRegion.
//
// If the ID is that of a removed region, AddRegion first closes the connections that may know that
// region. Calls for one namespace must not overlap.
func (e *Exporter) AddRegion(namespace uint32, id rdma.RegionID, m *rdma.Memory) error {
	e.mu.Lock()
	if e.mu.regions[namespace] == nil {
		e.mu.regions[namespace] = map[rdma.RegionID]*rdma.Memory{}
	}
	e.mu.regions[namespace][id] = m
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	for _, d := range domains {
		if err := d.add(id, m); err != nil {
			return fmt.Errorf("register memory region %d of namespace %d with %s: %w", id, namespace, d.target.name, err)
		}
	}
	return nil
}

// RemoveRegion deregisters a memory region from all protection domains. Its memory may be freed
// once this returns.
func (e *Exporter) RemoveRegion(namespace uint32, id rdma.RegionID) {
	e.mu.Lock()
	delete(e.mu.regions[namespace], id)
	if len(e.mu.regions[namespace]) == 0 {
		delete(e.mu.regions, namespace)
	}
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	for _, d := range domains {
		if err := d.remove(id); err != nil {
			e.cfg.Logger.Error("failed to deregister a memory region from a transport",
				"namespace", namespace, "region", id, "transport", d.target.name, "err", err)
		}
	}
}

// domainsLocked returns the namespace's protection domains, including those that are closing. A
// caller that adds or removes a region needs to update only these, because a domain created later
// takes its regions from e.mu.regions.
func (e *Exporter) domainsLocked(namespace uint32) []*domain {
	var all []*domain
	for key, d := range e.mu.domains {
		if key.namespace == namespace {
			all = append(all, d)
		}
	}
	for d := range e.mu.retired {
		if d.key.namespace == namespace {
			all = append(all, d)
		}
	}
	return all
}

// domain returns the protection domain for a namespace and transport, creating it on first use.
// Creation blocks only callers that need the same domain.
func (e *Exporter) domain(namespace uint32, transport string) (*domain, error) {
	key := domainKey{namespace, transport}
	e.mu.Lock()
	if d := e.mu.domains[key]; d != nil {
		e.mu.Unlock()
		<-d.opened
		return d, d.openErr
	}
	i := slices.IndexFunc(e.targets, func(t *target) bool { return t.name == transport })
	switch {
	case e.mu.closed:
		e.mu.Unlock()
		return nil, fmt.Errorf("%w: node is shutting down", rdma.ErrClosed)
	case i < 0:
		e.mu.Unlock()
		return nil, fmt.Errorf("%w: transport %q is not among this node's transports %v",
			rdma.ErrUnsupported, transport, e.Transports())
	}
	d := newDomain(e, key, e.targets[i], maps.Clone(e.mu.regions[namespace]))
	e.mu.domains[key] = d
	e.mu.Unlock()

	err := d.open()
	e.mu.Lock()
	e.mu.openErrs[transport] = err
	e.mu.Unlock()
	if err != nil {
		e.retire(d)
		return d, errors.Join(err, d.close())
	}
	if closer, ok := d.Domain.(rdma.SelfClosing); ok {
		e.spawn(func() { e.retireWhenDone(d, closer.Done()) }, func() {})
	}
	return d, nil
}

// retireWhenDone takes a protection domain out of use once its transport has closed it. The next
// client gets a new one, as after a key rotation.
func (e *Exporter) retireWhenDone(d *domain, done <-chan struct{}) {
	select {
	case <-done:
	case <-e.closing:
		return
	}
	e.retire(d)
	if err := d.close(); err != nil {
		e.cfg.Logger.Error("failed to close a protection domain",
			"namespace", d.key.namespace, "transport", d.target.name, "err", err)
	}
}

func (e *Exporter) domainKeys() []domainKey {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Collect(maps.Keys(e.mu.domains))
}

// retire takes protection domain d out of use, so that no new connection gets it. The caller must
// then close it.
func (e *Exporter) retire(d *domain) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.mu.domains[d.key] == d {
		delete(e.mu.domains, d.key)
		e.mu.retired[d] = struct{}{}
	}
}

func (e *Exporter) forget(d *domain) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.mu.retired, d)
}

// RotateKeys closes the namespace's RDMA protection domains and their connections. Clients that
// reconnect get new domains with new keys. Once it returns, no read with an old key or connection
// succeeds, except through an existing shared memory mapping.
func (e *Exporter) RotateKeys(namespace uint32) error {
	e.mu.Lock()
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	var errs []error
	for _, d := range domains {
		<-d.opened
		e.retire(d)
		if err := d.close(); err != nil {
			errs = append(errs, fmt.Errorf("close the %s protection domain of namespace %d: %w", d.target.name, namespace, err))
		}
	}
	return errors.Join(errs...)
}

// retry retries failed memory registrations in the background.
func (e *Exporter) retry() {
	e.mu.Lock()
	domains := slices.Collect(maps.Values(e.mu.domains))
	e.mu.Unlock()
	for _, d := range domains {
		d.retry()
	}
}

// accept answers a client's offer to open a transport connection in protection domain d. If a
// concurrent key rotation has closed d, it uses the domain that replaced d.
func (e *Exporter) accept(ctx context.Context, d *domain, s *session, offer []byte) ([]byte, rdma.Endpoint, error) {
	peer := rdma.Peer{Name: s.client, Session: s.logID()}
	answer, ep, err := d.accept(ctx, peer, offer)
	if err == nil || !d.isClosed() {
		return answer, ep, err
	}
	if d, err = e.domain(d.key.namespace, d.key.transport); err != nil {
		return nil, nil, err
	}
	return d.accept(ctx, peer, offer)
}

// Stats returns the counters of each transport by name.
func (e *Exporter) Stats() map[string]rdma.TargetStats {
	out := map[string]rdma.TargetStats{}
	for _, t := range e.targets {
		out[t.name] = t.Stats()
	}
	return out
}

// regionCounts returns how many memory regions are registered, pending and failed, by transport
// name.
func (e *Exporter) regionCounts() map[string]regionCounts {
	out := map[string]regionCounts{}
	for _, t := range e.targets {
		out[t.name] = regionCounts{}
	}
	e.mu.Lock()
	domains := slices.Collect(maps.Values(e.mu.domains))
	e.mu.Unlock()
	for _, d := range domains {
		c := out[d.target.name]
		d.count(&c)
		out[d.target.name] = c
	}
	return out
}

// Close revokes all remote access to the node's memory. It abandons queued memory registrations.
func (e *Exporter) Close() error {
	e.mu.Lock()
	if !e.mu.closed {
		e.mu.closed = true
		close(e.closing)
	}
	e.mu.Unlock()
	e.work.Wait()
	var err error
	for _, t := range e.targets {
		err = errors.Join(err, t.Close())
	}
	return err
}

// spawn runs f in a goroutine. If the exporter is closed, it calls ifClosed instead.
func (e *Exporter) spawn(f, ifClosed func()) {
	e.mu.Lock()
	closed := e.mu.closed
	if !closed {
		e.work.Go(f) // holding e.mu ensures that Go happens before Close calls Wait
	}
	e.mu.Unlock()
	if closed {
		ifClosed()
	}
}
