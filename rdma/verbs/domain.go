package verbs

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// domain implements rdma.Domain: a protection domain on each device of the target.
type domain struct {
	t    *target
	name string

	// pds holds the protection domain on each device. To change it, write-lock target.topo. Close
	// is the exception: it write-locks domain.life instead.
	pds map[*nic]*ibv.PD

	// The life lock keeps the domain open during Register, Deregister and Accept, which take the
	// read lock. Close takes the write lock.
	life sync.RWMutex
	mu   struct {
		sync.Mutex
		closed    bool
		regions   map[rdma.RegionID]*region
		endpoints map[nonce]*endpoint // by token
	}
}

var (
	_ rdma.Domain     = (*domain)(nil)
	_ rdma.AttrSource = (*domain)(nil)
)

// region is a block of registered memory. To modify region.mrs, a goroutine must either hold the
// target.topo write lock or be the one that set region.busy.
type region struct {
	id    rdma.RegionID
	bytes []byte
	busy  bool // being registered or deregistered; guarded by domain.mu
	mrs   map[*nic]*ibv.MR
}

func (d *domain) closedErr() error {
	return fmt.Errorf("%w: verbs: domain %q is closed", rdma.ErrClosed, d.name)
}

// Register implements rdma.Domain. Concurrent calls run in parallel.
func (d *domain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	d.t.topo.RLock()
	defer d.t.topo.RUnlock()
	d.life.RLock()
	defer d.life.RUnlock()
	r := &region{id: id, bytes: m.Bytes(), busy: true, mrs: make(map[*nic]*ibv.MR)}
	if len(r.bytes) == 0 {
		return nil, fmt.Errorf("verbs: region %d of domain %q: memory %q has been freed", id, d.name, m.Name())
	}
	d.mu.Lock()
	switch _, taken := d.mu.regions[id]; {
	case d.mu.closed:
		d.mu.Unlock()
		return nil, d.closedErr()
	case taken:
		d.mu.Unlock()
		return nil, fmt.Errorf("verbs: region %d of domain %q is already registered", id, d.name)
	}
	d.mu.regions[id] = r
	count := len(d.mu.regions)
	d.mu.Unlock()

	m.Populate(0, m.Size())
	err := d.registerOnAll(r, count)
	d.mu.Lock()
	defer d.mu.Unlock()
	r.busy = false
	if len(d.pds) > 0 && len(r.mrs) == 0 {
		delete(d.mu.regions, id)
		return nil, err
	}
	if err != nil {
		d.t.log.Warn("verbs: failed to register region on some devices", "domain", d.name, "region", id, "err", err)
	}
	return d.attrLocked(r), nil
}

// registerOnAll registers r with all devices in parallel.
func (d *domain) registerOnAll(r *region, count int) error {
	type outcome struct {
		n   *nic
		mr  *ibv.MR
		err error
	}
	results := make(chan outcome, len(d.pds))
	for n, pd := range d.pds {
		go func() {
			mr, err := d.registerAt(n, pd, r, count)
			results <- outcome{n, mr, err}
		}()
	}
	var errs []error
	for range d.pds {
		o := <-results
		if o.err != nil {
			errs = append(errs, o.err)
			continue
		}
		r.mrs[o.n] = o.mr
	}
	return errors.Join(errs...)
}

func (d *domain) registerAt(n *nic, pd *ibv.PD, r *region, count int) (*ibv.MR, error) {
	size := uint64(len(r.bytes))
	if n.attr.MaxMRSize > 0 && size > n.attr.MaxMRSize {
		return nil, fmt.Errorf("%w: verbs: region %d (%s) is too large for %s (limit %s); lower --max-region-size",
			rdma.ErrExhausted, r.id, sizeText(size), n.name, sizeText(n.attr.MaxMRSize))
	}
	// Grant read access only. Data is validated by checksums and by control records that are read
	// after a fence, so only the control region keeps strict ordering.
	register := registerRelaxed
	if r.id == rdma.ControlRegion {
		register = (*ibv.PD).RegMR
	}
	mr, err := register(pd, r.bytes, ibv.AccessRemoteRead)
	if err != nil {
		return nil, registrationError(err, n.name, size, count, n.attr)
	}
	return mr, nil
}

// Deregister implements rdma.Domain.
func (d *domain) Deregister(id rdma.RegionID) error {
	d.t.topo.RLock()
	defer d.t.topo.RUnlock()
	d.life.RLock()
	defer d.life.RUnlock()
	d.mu.Lock()
	r := d.mu.regions[id]
	if r == nil || r.busy {
		d.mu.Unlock()
		return fmt.Errorf("verbs: region %d of domain %q is not registered", id, d.name)
	}
	r.busy = true
	d.mu.Unlock()
	err := r.release()
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.mu.regions, id)
	return err
}

func (r *region) release() error {
	var errs []error
	for n, mr := range r.mrs {
		if err := mr.Close(); err != nil {
			errs = append(errs, fmt.Errorf("verbs: deregister region %d on %s: %w", r.id, n.name, err))
		}
		delete(r.mrs, n)
	}
	return errors.Join(errs...)
}

// attrLocked encodes the region's descriptor for clients. The caller must hold d.mu and
// target.topo.
func (d *domain) attrLocked(r *region) []byte {
	a := attr{id: r.id, boot: d.t.cfg.BootID, addr: addressOf(r.bytes), length: uint64(len(r.bytes))}
	for n, mr := range r.mrs {
		if len(a.keys) < maxAttrKeys {
			a.keys = append(a.keys, attrKey{device: n.instance, rkey: mr.RKey()})
		}
	}
	return a.encode()
}

// Attr implements rdma.AttrSource.
func (d *domain) Attr(id rdma.RegionID) ([]byte, error) {
	d.t.topo.RLock()
	defer d.t.topo.RUnlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.mu.regions[id]
	if r == nil || r.busy {
		return nil, fmt.Errorf("%w: verbs: region %d of domain %q is not registered", rdma.ErrAccess, id, d.name)
	}
	if len(r.mrs) == 0 {
		return nil, fmt.Errorf("%w: verbs: region %d of domain %q is not registered with any device",
			rdma.ErrExhausted, id, d.name)
	}
	return d.attrLocked(r), nil
}

// addDevice registers the domain's regions with a new device. The caller must hold target.topo.
func (d *domain) addDevice(n *nic) error {
	d.mu.Lock()
	if d.mu.closed {
		d.mu.Unlock()
		return nil
	}
	regions := make([]*region, 0, len(d.mu.regions))
	for _, r := range d.mu.regions {
		regions = append(regions, r)
	}
	d.mu.Unlock()
	pd, err := n.ctx.NewPD()
	if err != nil {
		return fmt.Errorf("%w: verbs: allocate protection domain on %s (device limit %d): %w",
			rdma.ErrExhausted, n.name, n.attr.MaxPD, err)
	}
	d.pds[n] = pd
	errs := make([]error, len(regions))
	mrs := make([]*ibv.MR, len(regions))
	parallel(len(regions), func(i int) { mrs[i], errs[i] = d.registerAt(n, pd, regions[i], len(regions)) })
	for i, r := range regions {
		if mrs[i] != nil {
			r.mrs[n] = mrs[i]
		}
	}
	return errors.Join(errs...)
}

// parallel calls fn concurrently with each index from 0 to n-1. Concurrency is limited because
// registration is CPU-bound.
func parallel(n int, fn func(int)) {
	const workers = 8
	next := make(chan int)
	var wg sync.WaitGroup
	for range min(workers, n) {
		wg.Go(func() {
			for i := range next {
				fn(i)
			}
		})
	}
	for i := range n {
		next <- i
	}
	close(next)
	wg.Wait()
}

// removeDevice releases the domain's memory registrations and protection domain on device n. All
// queue pairs on the device must already be closed. The caller must hold the target.topo lock.
func (d *domain) removeDevice(n *nic) {
	d.mu.Lock()
	var errs []error
	for _, r := range d.mu.regions {
		if mr := r.mrs[n]; mr != nil {
			errs = append(errs, mr.Close())
			delete(r.mrs, n)
		}
	}
	d.mu.Unlock()
	if pd := d.pds[n]; pd != nil {
		errs = append(errs, pd.Close())
		delete(d.pds, n)
	}
	if err := errors.Join(errs...); err != nil {
		d.t.log.Error("verbs: failed to release protection domain", "domain", d.name, "device", n.name, "err", err)
	}
}

func (d *domain) forget(ep *endpoint) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.mu.endpoints, ep.token)
}

// Close implements rdma.Domain.
func (d *domain) Close() error {
	d.t.topo.RLock()
	defer d.t.topo.RUnlock()
	d.life.Lock()
	defer d.life.Unlock()
	d.mu.Lock()
	d.mu.closed = true
	endpoints := make([]*endpoint, 0, len(d.mu.endpoints))
	for _, ep := range d.mu.endpoints {
		endpoints = append(endpoints, ep)
	}
	d.mu.Unlock()
	var wg sync.WaitGroup
	for _, ep := range endpoints {
		wg.Go(func() { ep.end(byeRevoked, true) })
	}
	wg.Wait()
	var errs []error
	d.mu.Lock()
	for id, r := range d.mu.regions {
		errs = append(errs, r.release())
		delete(d.mu.regions, id)
	}
	d.mu.Unlock()
	for n, pd := range d.pds {
		errs = append(errs, pd.Close())
		delete(d.pds, n)
	}
	d.t.forget(d)
	return errors.Join(errs...)
}

// nowNanos returns a monotonic timestamp for LRU eviction.
func nowNanos() int64 { return int64(time.Since(processStart)) }

var processStart = time.Now()

// past is an expired deadline, used to interrupt a wait.
var past = time.Unix(1, 0)
