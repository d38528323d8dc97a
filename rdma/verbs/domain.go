package verbs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// # Regions and devices
//
// A device serves a domain only while it has all of the domain's regions, so that any rail can read
// any of them. Clients see the ports of the other devices as unavailable.
//
// Register adds a region to the devices that serve the domain. If only some accept it, the others
// stop serving. Such a device, like one whose port has come up late, catches up in the background and
// then starts to serve. Registering a large arena takes minutes, so no handshake waits for that.
//
// All devices and domains share RLIMIT_MEMLOCK; see evict.go.
//
// At least one device serves each open domain, although its ports may be down. A domain therefore
// closes itself if its only such device fails or vanishes.

// domain implements rdma.Domain: a protection domain on each device of the target.
type domain struct {
	t    *target
	name string
	done chan struct{} // closed when mu.closed is set

	// life is read-locked to create or release objects on a device, and write-locked to release
	// a protection domain.
	life sync.RWMutex
	mu   struct {
		sync.Mutex
		closed    bool
		devices   map[*nic]*domainNIC
		nextID    uint32 // see domainNIC.id
		regions   map[rdma.RegionID]*region
		endpoints map[nonce]*endpoint // by token
	}
}

var (
	_ rdma.Domain      = (*domain)(nil)
	_ rdma.AttrSource  = (*domain)(nil)
	_ rdma.SelfClosing = (*domain)(nil)
)

// domainNIC is a domain's state on one device.
type domainNIC struct {
	tn *targetNIC
	pd *ibv.PD

	// Guarded by domain.mu.
	fault error // why the device does not serve the domain, or nil if it does
	// id identifies the device to clients, which keep remote keys under it. A device that loses its
	// registrations never has the same ID again, so a client cannot use the old keys on a new rail.
	id uint32
}

var errCatchingUp = errors.New("the device is still registering the node's memory")

// region is a block of registered memory.
type region struct {
	id    rdma.RegionID
	bytes []byte
	// busy counts the devices that are registering or deregistering the region in the background.
	busy sync.WaitGroup

	// Guarded by domain.mu.
	pending bool // Register has not returned yet
	mrs     map[*nic]*ibv.MR
}

func newDomain(t *target, name string) *domain {
	d := &domain{t: t, name: name, done: make(chan struct{})}
	d.mu.devices = make(map[*nic]*domainNIC)
	d.mu.regions = make(map[rdma.RegionID]*region)
	d.mu.endpoints = make(map[nonce]*endpoint)
	return d
}

func (d *domain) closedErr() error {
	return fmt.Errorf("%w: verbs: domain %q is closed", rdma.ErrClosed, d.name)
}

// checkOpen returns ErrClosed once the domain has begun to close.
func (d *domain) checkOpen() error {
	select {
	case <-d.done:
		return d.closedErr()
	default:
		return nil
	}
}

// Done implements rdma.SelfClosing.
func (d *domain) Done() <-chan struct{} { return d.done }

// device returns the domain's state on a device, or nil if it has none.
func (d *domain) device(n *nic) *domainNIC {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.devices[n]
}

// servingID returns the ID of a device, or the reason why the device does not serve the domain.
func (d *domain) servingID(n *nic) (uint32, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if device := d.mu.devices[n]; device != nil {
		return device.id, device.fault
	}
	return 0, errCatchingUp
}

// renewIDLocked gives a device an ID that the domain has not used yet.
func (d *domain) renewIDLocked(device *domainNIC) {
	device.id = d.mu.nextID
	d.mu.nextID++
}

// Register implements rdma.Domain. It fails if no device that serves the domain accepts the region.
// Concurrent calls run in parallel.
func (d *domain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	evicted := make(map[*domainNIC]bool)
	for {
		attr, err := d.register(id, m)
		needsRoom := errors.Is(err, rdma.ErrExhausted) && exceedsMemlock(m.Size())
		if needsRoom && d.t.evictOne(evicted) {
			continue
		}
		for device := range evicted {
			device.tn.behind.Notify()
		}
		return attr, err
	}
}

func (d *domain) register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	d.life.RLock()
	defer d.life.RUnlock()
	r := &region{id: id, bytes: m.Bytes(), pending: true, mrs: make(map[*nic]*ibv.MR)}
	if len(r.bytes) == 0 {
		return nil, fmt.Errorf("verbs: region %d of domain %q: memory %q has been freed", id, d.name, m.Name())
	}
	if err := d.reserve(r); err != nil {
		return nil, err
	}
	m.Populate(0, m.Size())

	// Another device may start to serve at any time, so repeat until none is left to try.
	results := make(map[*domainNIC]error)
	d.mu.Lock()
	for untried := d.untriedLocked(results); len(untried) > 0; untried = d.untriedLocked(results) {
		d.mu.Unlock()
		errs := inParallel(len(untried), func(i int) error { return d.registerOn(untried[i], r) })
		for i, device := range untried {
			results[device] = errs[i]
		}
		d.mu.Lock()
	}
	stopped, err := d.commitLocked(r, results)
	attr := d.attrLocked(r)
	d.mu.Unlock()
	if err != nil {
		return nil, errors.Join(err, r.release())
	}
	for _, tn := range stopped {
		d.dropRails(tn, errRegionRefused)
		tn.behind.Notify()
	}
	return attr, nil
}

var errRegionRefused = fmt.Errorf("%w: verbs: the device failed to register a region", rdma.ErrConnLost)

// dropRails closes the domain's queue pairs on a device.
func (d *domain) dropRails(tn *targetNIC, why error) {
	tn.dropRails(func(r *servedRail) bool { return r.ep.d == d }, why)
}

// reserve adds a pending region.
func (d *domain) reserve(r *region) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.closed {
		return d.closedErr()
	}
	if d.mu.regions[r.id] != nil {
		return fmt.Errorf("verbs: region %d of domain %q is already registered", r.id, d.name)
	}
	d.mu.regions[r.id] = r
	return nil
}

// untriedLocked returns the devices that serve the domain and have no result yet.
func (d *domain) untriedLocked(results map[*domainNIC]error) []*domainNIC {
	var untried []*domainNIC
	for _, device := range d.mu.devices {
		if _, tried := results[device]; !tried && device.fault == nil {
			untried = append(untried, device)
		}
	}
	return untried
}

// commitLocked ends a pending registration, given the result of each device that serves the domain.
// It returns the devices that have stopped serving. If all would, it removes the region instead.
func (d *domain) commitLocked(r *region, results map[*domainNIC]error) (stopped []*targetNIC, err error) {
	maps.DeleteFunc(results, func(device *domainNIC, _ error) bool { return device.fault != nil })
	errs := slices.Collect(maps.Values(results))
	if !slices.Contains(errs, nil) {
		delete(d.mu.regions, r.id)
		return nil, errs[0] // the others most likely have the same cause
	}
	r.pending = false
	for device, err := range results {
		if err != nil {
			device.fault = err
			stopped = append(stopped, device.tn)
		}
	}
	return stopped, nil
}

// catchUp registers the regions that a device lacks, and then lets it serve the domain. It keeps
// what it has registered even if it fails. Calls for one device must not overlap.
func (d *domain) catchUp(ctx context.Context, tn *targetNIC) error {
	device, err := d.addDevice(tn)
	if device == nil {
		return err
	}
	for missing := d.serveIfComplete(device); len(missing) > 0; missing = d.serveIfComplete(device) {
		err := cmp.Or(ctx.Err(), checkRoom(missing))
		if err == nil {
			err = d.registerMissing(device, missing[0])
		}
		if err != nil {
			d.mu.Lock()
			device.fault = err
			d.mu.Unlock()
			return err
		}
	}
	return nil
}

// addDevice returns the domain's state on a device, creating it if necessary. It returns nil and no
// error if the domain is closed.
func (d *domain) addDevice(tn *targetNIC) (*domainNIC, error) {
	d.life.RLock()
	defer d.life.RUnlock()
	if device := d.device(tn.n); device != nil || d.checkOpen() != nil {
		return device, nil
	}
	pd, err := newPD(tn.n)
	if err != nil {
		return nil, err
	}
	device := &domainNIC{tn: tn, pd: pd, fault: errCatchingUp}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.renewIDLocked(device)
	d.mu.devices[tn.n] = device
	return device, nil
}

// removeDevice releases all that the domain has on a device that is being closed. Connections go on
// over their other rails. If no other device serves the domain, removeDevice closes the domain.
func (d *domain) removeDevice(tn *targetNIC) error {
	d.mu.Lock()
	device := d.mu.devices[tn.n]
	isClosing := d.mu.closed
	isLast := device != nil && !d.isServedByOtherLocked(device)
	if device != nil && !isLast {
		device.fault = errPortLost
	}
	d.mu.Unlock()
	switch {
	case isClosing || isLast:
		return d.close(byeRail) // which also waits for an earlier call
	case device == nil:
		return nil
	}
	// The queue pairs must go first. A READ that finds no region would end its whole connection.
	d.dropRails(tn, errPortLost)

	// Deregistering an arena takes seconds, so do that without holding up the other devices.
	d.life.RLock()
	bulkErr := d.deregisterFrom(device)
	d.life.RUnlock()

	// The write lock waits for the handshakes and registrations that had already begun.
	d.life.Lock()
	defer d.life.Unlock()
	restErr := d.deregisterFrom(device)
	d.mu.Lock()
	isReleased := d.mu.devices[tn.n] == nil // by close
	delete(d.mu.devices, tn.n)
	d.mu.Unlock()
	if isReleased {
		return bulkErr
	}
	return errors.Join(bulkErr, restErr, device.pd.Close())
}

// isServedByOtherLocked reports whether a device other than the given one serves the domain.
func (d *domain) isServedByOtherLocked(device *domainNIC) bool {
	for _, other := range d.mu.devices {
		if other != device && other.fault == nil {
			return true
		}
	}
	return false
}

// deregisterFrom deregisters the domain's regions from a device. The caller must hold d.life.
func (d *domain) deregisterFrom(device *domainNIC) error {
	d.mu.Lock()
	taken := d.takeRegistrationsLocked(device)
	d.mu.Unlock()
	return taken.release()
}

// registrations holds what one device has registered, after it was taken from the regions.
type registrations map[*region]*ibv.MR

// takeRegistrationsLocked removes a device's registrations from the regions. The caller must
// release the result before it unlocks d.life.
func (d *domain) takeRegistrationsLocked(device *domainNIC) registrations {
	taken := make(registrations)
	for _, r := range d.registeredLocked(device) {
		taken[r] = r.mrs[device.tn.n]
		delete(r.mrs, device.tn.n)
		r.busy.Add(1)
	}
	return taken
}

func (taken registrations) release() error {
	var errs []error
	for r, mr := range taken {
		if err := mr.Close(); err != nil {
			errs = append(errs, fmt.Errorf("verbs: deregister region %d: %w", r.id, err))
		}
		r.busy.Done()
	}
	return errors.Join(errs...)
}

func newPD(n *nic) (*ibv.PD, error) {
	pd, err := n.ctx.NewPD()
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: allocate protection domain on %s (device limit %d): %w",
			rdma.ErrExhausted, n.name, n.attr.MaxPD, err)
	}
	return pd, nil
}

// serveIfComplete lets the device serve the domain, unless it lacks regions, which it returns.
// Pending regions are left to Register.
func (d *domain) serveIfComplete(device *domainNIC) (missing []*region) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if device.fault == nil || d.mu.closed {
		return nil
	}
	for _, r := range d.mu.regions {
		if !r.pending && r.mrs[device.tn.n] == nil {
			missing = append(missing, r)
		}
	}
	if len(missing) == 0 {
		device.fault = nil
	}
	return missing
}

// registerMissing registers r with a device, unless it has been deregistered.
func (d *domain) registerMissing(device *domainNIC, r *region) error {
	d.life.RLock()
	defer d.life.RUnlock()
	d.mu.Lock()
	if d.mu.closed || d.mu.regions[r.id] != r {
		d.mu.Unlock()
		return nil
	}
	r.busy.Add(1)
	defer r.busy.Done()
	d.mu.Unlock()
	return d.registerOn(device, r)
}

func (d *domain) registerOn(device *domainNIC, r *region) error {
	n := device.tn.n
	size := uint64(len(r.bytes))
	if n.attr.MaxMRSize > 0 && size > n.attr.MaxMRSize {
		return fmt.Errorf("%w: verbs: region %d (%s) is too large for %s (limit %s); lower --max-region-size",
			rdma.ErrExhausted, r.id, sizeText(size), n.name, sizeText(n.attr.MaxMRSize))
	}
	// Grant read access only. Data is validated by checksums and by control records that are read
	// after a fence, so only the control region keeps strict ordering.
	register := registerRelaxed
	if r.id == rdma.ControlRegion {
		register = (*ibv.PD).RegMR
	}
	mr, err := register(device.pd, r.bytes, ibv.AccessRemoteRead)
	d.mu.Lock()
	count := len(d.mu.regions)
	if err == nil {
		r.mrs[n] = mr
	}
	d.mu.Unlock()
	if err != nil {
		return registrationError(err, n, size, count)
	}
	return nil
}

// Deregister implements rdma.Domain.
func (d *domain) Deregister(id rdma.RegionID) error {
	d.life.RLock()
	defer d.life.RUnlock()
	d.mu.Lock()
	r := d.mu.regions[id]
	switch {
	case r == nil && d.mu.closed: // the domain may have closed itself
		d.mu.Unlock()
		return nil
	case r == nil || r.pending:
		d.mu.Unlock()
		return fmt.Errorf("verbs: region %d of domain %q is not registered", id, d.name)
	}
	delete(d.mu.regions, id)
	d.mu.Unlock()
	r.busy.Wait()
	return r.release()
}

// release deregisters a region that has left domain.mu.regions.
func (r *region) release() error {
	devices := slices.Collect(maps.Keys(r.mrs))
	errs := inParallel(len(devices), func(i int) error {
		if err := r.mrs[devices[i]].Close(); err != nil {
			return fmt.Errorf("verbs: deregister region %d on %s: %w", r.id, devices[i].name, err)
		}
		return nil
	})
	clear(r.mrs)
	return errors.Join(errs...)
}

// attrLocked encodes the region's descriptor for clients.
func (d *domain) attrLocked(r *region) []byte {
	a := attr{id: r.id, boot: d.t.cfg.BootID, addr: addressOf(r.bytes), length: uint64(len(r.bytes))}
	for n, mr := range r.mrs {
		if len(a.keys) < maxAttrKeys {
			a.keys = append(a.keys, attrKey{device: d.mu.devices[n].id, rkey: mr.RKey()})
		}
	}
	return a.encode()
}

// Attr implements rdma.AttrSource.
func (d *domain) Attr(id rdma.RegionID) ([]byte, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.mu.regions[id]
	if r == nil || r.pending {
		return nil, fmt.Errorf("%w: verbs: region %d of domain %q is not registered", rdma.ErrAccess, id, d.name)
	}
	return d.attrLocked(r), nil
}

func (d *domain) forget(ep *endpoint) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.mu.endpoints, ep.token)
}

// Close implements rdma.Domain.
func (d *domain) Close() error { return d.close(byeRevoked) }

func (d *domain) close(why bye) error {
	d.mu.Lock()
	if !d.mu.closed {
		d.mu.closed = true
		close(d.done)
	}
	d.mu.Unlock()

	d.life.Lock()
	defer d.life.Unlock()
	d.mu.Lock()
	endpoints := slices.Collect(maps.Values(d.mu.endpoints))
	regions := d.mu.regions
	devices := d.mu.devices
	d.mu.regions = nil
	d.mu.devices = nil
	d.mu.Unlock()
	endAll(endpoints, why)
	var errs []error
	for _, r := range regions {
		errs = append(errs, r.release())
	}
	for _, device := range devices {
		errs = append(errs, device.pd.Close())
	}
	d.t.forget(d)
	return errors.Join(errs...)
}

// past is an expired deadline, used to interrupt a wait.
var past = time.Unix(1, 0)
