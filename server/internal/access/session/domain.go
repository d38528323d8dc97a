package session

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
)

// A domain is an RDMA protection domain. It holds the memory regions of one namespace that clients
// may read over one transport.
type domain struct {
	rdma.Domain // nil until the open method has created it
	exporter    *Exporter
	key         domainKey
	target      *target

	// initial holds the pending registrations of the memory regions that existed when the domain
	// was created. The open method must close the done channel of each, even if its region has
	// since been removed. Otherwise the remove method, which waits on that channel, would hang.
	initial   map[rdma.RegionID]*registration
	opened    chan struct{} // closed when the open method returns
	openErr   error         // the open method's result; valid once it has returned
	closeDone chan struct{} // closed when the close method has finished
	closeOnce sync.Once
	closeErr  error

	mu struct {
		sync.Mutex
		regions map[rdma.RegionID]*registration
		// endpoints holds the open connections, and removed the IDs of the former regions that any of
		// them may know.
		endpoints map[rdma.Endpoint]struct{}
		removed   map[rdma.RegionID]bool
		closed    bool
		// warned suppresses further warnings until a memory registration succeeds.
		warned   bool
		retrying bool
	}
}

// A registration is one attempt to register a memory region. Its region and err fields are guarded
// by domain.mu.
type registration struct {
	memory   *rdma.Memory
	canceled chan struct{} // closed when the region is removed
	done     chan struct{} // closed when the attempt has finished or was abandoned
	region   *kvdv1.Region // set on success
	err      error         // set on failure
}

func newDomain(e *Exporter, key domainKey, t *target, regions map[rdma.RegionID]*rdma.Memory) *domain {
	d := &domain{exporter: e, key: key, target: t, opened: make(chan struct{}), closeDone: make(chan struct{})}
	d.mu.regions = map[rdma.RegionID]*registration{}
	d.mu.endpoints = map[rdma.Endpoint]struct{}{}
	d.mu.removed = map[rdma.RegionID]bool{}
	d.beginLocked(rdma.ControlRegion, e.control)
	for id, m := range regions {
		d.beginLocked(id, m)
	}
	d.initial = maps.Clone(d.mu.regions)
	return d
}

func (d *domain) beginLocked(id rdma.RegionID, m *rdma.Memory) *registration {
	r := &registration{memory: m, canceled: make(chan struct{}), done: make(chan struct{})}
	d.mu.regions[id] = r
	return r
}

// open creates the transport's protection domain and registers the initial regions. If it fails,
// the caller must close d.
func (d *domain) open() error {
	defer close(d.opened)
	initial := d.initial
	d.initial = nil
	domain, err := d.target.NewDomain(fmt.Sprintf("namespace-%d", d.key.namespace))
	if err != nil {
		for _, r := range initial {
			close(r.done)
		}
		d.openErr = err
		return err
	}
	d.Domain = domain
	// The control region tells clients whether this node leads each shard, and they check it
	// whenever they read the node's memory directly. No other region is usable without it, so
	// register it now instead of in the background.
	if err := d.register(rdma.ControlRegion, initial[rdma.ControlRegion]); err != nil {
		d.openErr = err
	}
	delete(initial, rdma.ControlRegion)
	// Register the regions in a fixed order, so that a simulation can be replayed.
	for _, id := range slices.Sorted(maps.Keys(initial)) {
		switch r := initial[id]; {
		case d.openErr != nil:
			close(r.done)
		case d.target.pins != nil:
			d.registerAsync(id, r)
		default:
			d.openErr = d.register(id, r)
		}
	}
	return d.openErr
}

// accept is like Accept, and keeps the connection in d.mu.endpoints for as long as it is open.
func (d *domain) accept(ctx context.Context, peer rdma.Peer, offer []byte) ([]byte, rdma.Endpoint, error) {
	answer, ep, err := d.Accept(ctx, peer, offer)
	if err != nil || ep == nil {
		return answer, nil, err
	}
	d.mu.Lock()
	d.mu.endpoints[ep] = struct{}{}
	d.mu.Unlock()
	forget := func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.mu.endpoints, ep)
	}
	d.exporter.spawn(func() {
		select {
		case <-ep.Done():
		case <-d.exporter.closing:
		}
		forget()
	}, forget)
	return answer, ep, nil
}

// closeStaleEndpoints closes all connections if any of them may know a former region by the given
// ID. Their sessions stay open, and their clients connect again.
func (d *domain) closeStaleEndpoints(id rdma.RegionID) {
	d.mu.Lock()
	var stale map[rdma.Endpoint]struct{}
	if d.mu.removed[id] {
		stale = maps.Clone(d.mu.endpoints)
		clear(d.mu.removed)
	}
	d.mu.Unlock()
	closeEndpoints(stale)
}

// add registers a memory region. If the transport pins memory, which is slow, the registration runs
// in the background.
func (d *domain) add(id rdma.RegionID, m *rdma.Memory) error {
	<-d.opened
	d.closeStaleEndpoints(id)
	d.mu.Lock()
	if d.openErr != nil || d.mu.closed || d.mu.regions[id] != nil {
		d.mu.Unlock()
		return nil
	}
	r := d.beginLocked(id, m)
	d.mu.Unlock()
	if d.target.pins != nil {
		d.registerAsync(id, r)
		return nil
	}
	return d.register(id, r)
}

// remove revokes access to a region. The memory may be freed once it returns.
func (d *domain) remove(id rdma.RegionID) error {
	d.mu.Lock()
	if d.mu.closed {
		d.mu.Unlock()
		<-d.closeDone
		return nil
	}
	r := d.mu.regions[id]
	delete(d.mu.regions, id)
	if r == nil {
		d.mu.Unlock()
		return nil
	}
	close(r.canceled)
	d.mu.Unlock()
	<-r.done
	d.mu.Lock()
	registered := r.region != nil
	d.mu.removed[id] = registered
	d.mu.Unlock()
	if !registered {
		return nil
	}
	return d.Deregister(id)
}

// register registers a memory region with the transport, unless the pending registration r has been
// canceled. r must come from beginLocked.
func (d *domain) register(id rdma.RegionID, r *registration) error {
	defer close(r.done)
	select {
	case <-r.canceled:
		return nil
	default:
	}
	attr, err := d.Register(id, r.memory)
	d.mu.Lock()
	defer d.mu.Unlock()
	r.err = err
	if err != nil {
		return err
	}
	r.region = &kvdv1.Region{Id: uint32(id), Length: r.memory.Size(), Attr: attr}
	d.mu.warned = false
	return nil
}

func (d *domain) registerAsync(id rdma.RegionID, r *registration) {
	d.exporter.spawn(func() { d.registerThrottled(id, r) }, func() { close(r.done) })
}

// registerThrottled waits until fewer than maxRegistrations are in progress and then calls
// register. It returns false if the wait was interrupted or the registration failed.
func (d *domain) registerThrottled(id rdma.RegionID, r *registration) bool {
	select {
	case d.target.slots <- struct{}{}:
	case <-r.canceled:
		close(r.done)
		return false
	case <-d.exporter.closing:
		close(r.done)
		return false
	}
	err := d.register(id, r)
	<-d.target.slots
	if err != nil {
		d.warnOnce(id, err)
	}
	return err == nil
}

// warnOnce logs a failed memory registration. It then suppresses further warnings until a
// registration succeeds.
func (d *domain) warnOnce(id rdma.RegionID, err error) {
	d.mu.Lock()
	suppress := d.mu.warned || d.mu.closed
	d.mu.warned = true
	d.mu.Unlock()
	if !suppress {
		d.exporter.cfg.Logger.Warn(
			"failed to register a memory region with a transport; reads use other transports until a retry succeeds",
			"namespace", d.key.namespace, "region", uint32(id), "transport", d.target.name, "reason", err)
	}
}

// retry repeats the failed memory registrations in the background, stopping at the first that fails
// again.
func (d *domain) retry() {
	d.mu.Lock()
	busy := d.mu.retrying || d.mu.closed
	if !busy {
		d.mu.retrying = len(d.failedLocked()) > 0
		busy = !d.mu.retrying
	}
	d.mu.Unlock()
	if busy {
		return
	}
	finish := func() {
		d.mu.Lock()
		d.mu.retrying = false
		d.mu.Unlock()
	}
	d.exporter.spawn(func() {
		defer finish()
		for {
			d.mu.Lock()
			failed := d.failedLocked()
			if len(failed) == 0 || d.mu.closed {
				d.mu.Unlock()
				return
			}
			id := failed[0]
			r := d.beginLocked(id, d.mu.regions[id].memory)
			d.mu.Unlock()
			if !d.registerThrottled(id, r) {
				return
			}
		}
	}, finish)
}

func (d *domain) failedLocked() []rdma.RegionID {
	var all []rdma.RegionID
	for id, r := range d.mu.regions {
		if r.err != nil {
			all = append(all, id)
		}
	}
	return all
}

// regions describes the given regions, or all regions if ids is empty. It omits those that are
// unknown or not currently readable.
func (d *domain) regions(ids []uint32) []*kvdv1.Region {
	d.mu.Lock()
	var found []*kvdv1.Region
	if len(ids) == 0 {
		for _, id := range slices.Sorted(maps.Keys(d.mu.regions)) {
			if r := d.mu.regions[id]; r.region != nil {
				found = append(found, r.region)
			}
		}
	}
	for _, id := range ids {
		if r := d.mu.regions[rdma.RegionID(id)]; r != nil && r.region != nil {
			found = append(found, r.region)
		}
	}
	d.mu.Unlock()
	source, dynamic := d.Domain.(rdma.AttrSource)
	if !dynamic {
		return found
	}
	current := found[:0]
	for _, r := range found {
		// Attr returns the transport-specific data that a client needs to read the memory region.
		// It fails if the region was just removed or no device can serve it. Clients cannot read
		// such a region, so leave it out of the result.
		if attr, err := source.Attr(rdma.RegionID(r.GetId())); err == nil {
			current = append(current, &kvdv1.Region{Id: r.GetId(), Length: r.GetLength(), Attr: attr})
		}
	}
	return current
}

// regionCounts counts regions by registration state.
type regionCounts struct{ registered, pending, failed int }

func (d *domain) count(to *regionCounts) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, r := range d.mu.regions {
		switch {
		case r.region != nil:
			to.registered++
		case r.err != nil:
			to.failed++
		default:
			to.pending++
		}
	}
}

func (d *domain) isClosed() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.closed
}

// close closes the domain's connections and deregisters its regions. The caller must first take the
// domain out of use (see Exporter.retire). Concurrent callers all block until it is closed.
func (d *domain) close() error {
	d.closeOnce.Do(func() {
		d.mu.Lock()
		d.mu.closed = true
		regions := d.mu.regions
		d.mu.regions = nil
		for _, r := range regions {
			close(r.canceled)
		}
		d.mu.Unlock()
		if d.Domain != nil {
			for _, r := range regions {
				<-r.done
			}
			d.closeErr = d.Domain.Close()
		}
		close(d.closeDone)
		d.exporter.forget(d)
	})
	<-d.closeDone
	if errors.Is(d.closeErr, rdma.ErrClosed) {
		return nil
	}
	return d.closeErr
}
