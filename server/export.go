package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/rdma"
)

// Exporter exposes the arena to one-sided reads. It keeps a protection domain for each namespace
// and transport, containing the control table as region 0 and the namespace's own regions.
type exporter struct {
	node            *Node
	targets         []*target    // in order of preference; immutable after Open
	control         *rdma.Memory // the arena's control table
	closing         chan struct{}
	work            sync.WaitGroup // background registrations
	hugePageWarning sync.Once
	mu              struct {
		sync.Mutex
		domains map[domainKey]*domain
		// retired holds domains that are closing and may still have memory registered.
		retired map[*domain]struct{}
		// regions holds the regions of every namespace, whether or not it has a domain.
		chunks map[uint32]map[rdma.RegionID]*rdma.Memory
		closed bool
	}
}

type target struct {
	name string
	rdma.Target
	// pins is set if registration pins memory. Pinning is slow and can fail, so it runs in the
	// background while clients read the region by other means.
	pins rdma.Pinning
	// slots is a semaphore for concurrent registrations.
	slots chan struct{}
}

// maxRegistrations limits concurrent registrations per target. Pinning pages is CPU-bound, so a
// higher limit would only slow down the rest of the node.
const maxRegistrations = 4

func newTarget(name string, t rdma.Target) *target {
	pins, _ := t.(rdma.Pinning)
	return &target{name: name, Target: t, pins: pins, slots: make(chan struct{}, maxRegistrations)}
}

type domainKey struct {
	namespace uint32
	transport string
}

func newExporter(n *Node) *exporter {
	e := &exporter{node: n, closing: make(chan struct{})}
	e.mu.domains = map[domainKey]*domain{}
	e.mu.retired = map[*domain]struct{}{}
	e.mu.chunks = map[uint32]map[rdma.RegionID]*rdma.Memory{}
	return e
}

// Open starts the transports without exposing any memory. It logs and skips those that the host
// does not support. The caller must call Close even if Open fails.
func (e *exporter) open() error {
	cfg := &e.node.cfg
	var without []error
	log := logutil.RateLimited(e.node.log) // remote peers can trigger transport log messages
	for _, p := range cfg.Providers {
		t, err := p.NewTarget(rdma.TargetConfig{NodeID: e.node.id(), BootID: e.node.bootID, Logger: log.With("transport", p.Name())})
		if errors.Is(err, rdma.ErrUnsupported) {
			level := slog.LevelWarn
			if cfg.TransportsByDefault {
				level = slog.LevelInfo
			}
			e.node.log.Log(context.Background(), level, "transport is unavailable on this host", "transport", p.Name(), "reason", err)
			without = append(without, fmt.Errorf("%s: %w", p.Name(), err))
			continue
		}
		if err != nil {
			return fmt.Errorf("open transport %s: %w", ErrConfig, p.Name(), err)
		}
		e.targets = append(e.targets, newTarget(p.Name(), t))
	}
	return e.checkRDMA(without)
}

// checkRDMA checks that the arena can be pinned and, if RDMA is required, that an RDMA transport is
// open. unsupported holds the errors of the skipped transports.
func (e *exporter) checkRDMA(without []error) error {
	cfg, able := &e.node.cfg, false
	for _, t := range e.targets {
		if t.pins == nil {
			continue
		}
		able = true
		err := t.pins.TryPin(cfg.ArenaBytes)
		switch {
		case err == nil:
		case cfg.RequireRDMA:
			return fmt.Errorf("RDMA is required, but %s cannot register the %s arena: %w", ErrConfig, t.name, humanize.IBytes(cfg.ArenaBytes), err)
		default:
			e.node.log.Warn("cannot register the entire arena; unregistered regions will be read over other transports",
				"transport", t.name, "arena", humanize.IBytes(cfg.ArenaBytes), "reason", err)
		}
	}
	switch {
	case !cfg.RequireRDMA || able:
		return nil
	case len(without) == 0:
		return fmt.Errorf("RDMA is required, but none of the transports %v uses it; add verbs to --transports", ErrConfig, e.names())
	}
	return fmt.Errorf("RDMA is required, but is unavailable on this host: %w", ErrConfig, errors.Join(without...))
}

func (e *exporter) names() []string {
	var names []string
	for _, t := range e.targets {
		names = append(names, t.name)
	}
	return names
}

// AddRegion registers a new arena region in all domains of its namespace. It does not wait for
// transports that pin memory. If it fails, the caller must call RemoveRegion.
func (e *exporter) onChunk(namespace uint32, id rdma.RegionID, m *rdma.Memory) error {
	if err := m.HugeErr(); err != nil {
		e.hugePageWarning.Do(func() {
			e.node.log.Warn("huge pages are unavailable, which slows down RDMA; reserve them with vm.nr_hugepages", "reason", err)
		})
	}
	e.mu.Lock()
	if e.mu.chunks[namespace] == nil {
		e.mu.chunks[namespace] = map[rdma.RegionID]*rdma.Memory{}
	}
	e.mu.chunks[namespace][id] = m
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	for _, d := range domains {
		if err := d.add(id, m); err != nil {
			return fmt.Errorf("register region %d of namespace %d with %s: %w", id, namespace, d.target.name, err)
		}
	}
	return nil
}

func (e *exporter) onChunkGone(namespace uint32, id rdma.RegionID) {
	e.mu.Lock()
	delete(e.mu.chunks[namespace], id)
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	for _, d := range domains {
		if err := d.remove(id); err != nil {
			e.node.log.Error("failed to deregister region", "namespace", namespace, "chunk", id, "transport", d.target.name, "err", err)
		}
	}
}

// domainsLocked returns the namespace's domains, including retired ones. A domain created later
// starts from e.mu.regions, so it misses no change.
func (e *exporter) domainsLocked(namespace uint32) []*domain {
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
func (e *exporter) domain(namespace uint32, transport string) (*domain, error) {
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
		return nil, fmt.Errorf("%w: transport %q is not among this node's transports %v", rdma.ErrUnsupported, transport, e.names())
	}
	d := newDomain(e, key, e.targets[i], maps.Clone(e.mu.chunks[namespace]))
	e.mu.domains[key] = d
	e.mu.Unlock()

	if err := d.open(); err != nil {
		e.retire(d)
		return d, errors.Join(err, d.close())
	}
	return d, nil
}

// retire stops handing out d. The caller must then close it.
func (e *exporter) retire(d *domain) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.mu.domains[d.key] == d {
		delete(e.mu.domains, d.key)
		e.mu.retired[d] = struct{}{}
	}
}

func (e *exporter) forget(d *domain) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.mu.retired, d)
}

// RotateKeys closes the namespace's domains and their connections. Clients that reconnect get new
// domains with new keys. Once it returns, no read with an old key or connection succeeds, except
// through an existing shared memory mapping.
func (e *exporter) rotateKeys(namespace uint32) error {
	e.mu.Lock()
	domains := e.domainsLocked(namespace)
	e.mu.Unlock()
	var errs []error
	for _, d := range domains {
		<-d.opened
		e.retire(d)
		if err := d.close(); err != nil {
			errs = append(errs, fmt.Errorf("close the %s domain of namespace %d: %w", namespace, d.target.name, err))
		}
	}
	return errors.Join(errs...)
}

// retry retries failed registrations in the background.
func (e *exporter) retry() {
	e.mu.Lock()
	domains := slices.Collect(maps.Values(e.mu.domains))
	e.mu.Unlock()
	for _, d := range domains {
		d.retry()
	}
}

// accept answers a connection offer. If a concurrent key rotation closed d, it uses d's
// replacement.
func (e *exporter) accept(ctx context.Context, d *domain, s *session, offer []byte) ([]byte, rdma.Endpoint, error) {
	peer := rdma.Peer{Name: s.client, Session: s.logID()}
	answer, ep, err := d.Accept(ctx, peer, offer)
	if err == nil || !d.isClosed() {
		return answer, ep, err
	}
	if d, err = e.domain(d.key.namespace, d.key.transport); err != nil {
		return nil, nil, err
	}
	return d.Accept(ctx, peer, offer)
}

// Stats returns the counters of each transport by name.
func (e *exporter) stats() map[string]rdma.TargetStats {
	out := map[string]rdma.TargetStats{}
	for _, t := range e.targets {
		out[t.name] = t.Stats()
	}
	return out
}

// regionCounts returns the region counts of each transport by name.
func (e *exporter) regionCounts() map[string]regionCounts {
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

// Close revokes all remote access to the arena. It abandons queued registrations.
func (e *exporter) close() error {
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
