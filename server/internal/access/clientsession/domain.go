package clientsession

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
)

// A domain is an RDMA protection domain. It holds the memory regions of one namespace that clients
// may read over one transport.
//
// Until its initial regions are registered, and while the registration of any region has failed, the
// domain has no connections. Its clients would otherwise read those regions over gRPC, which costs several
// times as much as the next transport. The other regions stay registered, so that a retry is cheap.
type domain struct {
	rdma.Domain // nil until the open method has created it
	exporter    *Exporter
	key         domainKey
	target      *target

	// initial holds the pending registrations of the memory regions that existed when the domain
	// was created. The open method must close the done channel of each, even if its region has
	// since been removed. Otherwise the remove method, which waits on that channel, would hang.
	// The map is immutable.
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
		// failed holds the errors of the regions whose latest completed registration has failed.
		failed   map[rdma.RegionID]error
		closed   bool
		retrying bool
	}
}

// A registration is one attempt to register a memory region. Its region field is guarded by
// domain.mu.
type registration struct {
	memory   *rdma.Memory
	began    time.Time
	canceled chan struct{} // closed when the region is removed
	done     chan struct{} // closed when the attempt has finished or was abandoned
	region   *kvdv1.Region // set on success
}

// await waits until the attempt has ended or has reached the given age, and reports whether it has ended.
// A device that hangs thus delays only the callers that come early.
func (r *registration) await(ctx context.Context, age time.Duration) bool {
	if r.ended() {
		return true
	}
	select {
	case <-r.done:
	case <-time.After(age - time.Since(r.began)):
	case <-ctx.Done():
	}
	return r.ended()
}

func (r *registration) ended() bool {
	select {
	case <-r.done:
		return true
	default:
		return false
	}
}

func newDomain(e *Exporter, key domainKey, t *target, regions map[rdma.RegionID]*rdma.Memory) *domain {
	d := &domain{exporter: e, key: key, target: t, opened: make(chan struct{}), closeDone: make(chan struct{})}
	d.mu.regions = map[rdma.RegionID]*registration{}
	d.mu.endpoints = map[rdma.Endpoint]struct{}{}
	d.mu.removed = map[rdma.RegionID]bool{}
	d.mu.failed = map[rdma.RegionID]error{}
	d.beginLocked(rdma.ControlRegion, e.control)
	for id, m := range regions {
		d.beginLocked(id, m)
	}
	d.initial = maps.Clone(d.mu.regions)
	return d
}

func (d *domain) beginLocked(id rdma.RegionID, m *rdma.Memory) *registration {
	r := &registration{memory: m, began: time.Now(), canceled: make(chan struct{}), done: make(chan struct{})}
	d.mu.regions[id] = r
	return r
}

// open creates the transport's protection domain and registers the initial regions. If it fails,
// the caller must close d.
func (d *domain) open() error {
	defer close(d.opened)
	initial := maps.Clone(d.initial)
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

// registrationGrace is how long after a domain's creation handshakes wait for its initial regions. The
// first client creates the domain, and should not be turned away for a registration that is brief.
const registrationGrace = time.Second

var errRegistering = errors.New("the node is still registering its memory")

// awaitInitial returns errRegistering unless the registrations of the initial regions have ended, or do
// so within registrationGrace.
func (d *domain) awaitInitial(ctx context.Context) error {
	for _, r := range d.initial {
		if !r.await(ctx, registrationGrace) {
			return errRegistering
		}
	}
	return nil
}

// growthGrace is how long after a region was added its readers wait for its registration, before they fall
// back to gRPC. It is half of the time for which a client waits for a descriptor, or a staging slot is held.
const growthGrace = 500 * time.Millisecond

// awaitRegion waits for the registration of a region that was added within growthGrace. The arena fills a
// region while it is being registered, so the newest data is often there.
func (d *domain) awaitRegion(ctx context.Context, id rdma.RegionID) {
	d.mu.Lock()
	r := d.mu.regions[id]
	d.mu.Unlock()
	if r != nil {
		r.await(ctx, growthGrace)
	}
}

// fault returns why the domain refuses connections, or nil.
func (d *domain) fault() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.mu.failed) == 0 {
		return nil
	}
	return fmt.Errorf("the node cannot register its memory: %w", d.mu.failed[d.firstFailedLocked()])
}

// firstFailedLocked returns the lowest key of d.mu.failed, which must not be empty.
func (d *domain) firstFailedLocked() rdma.RegionID {
	return slices.Min(slices.Collect(maps.Keys(d.mu.failed)))
}

// accept is like Accept, and keeps the connection in d.mu.endpoints for as long as it is open.
func (d *domain) accept(ctx context.Context, peer rdma.Peer, offer []byte) ([]byte, rdma.Endpoint, error) {
	pending := d.awaitInitial(ctx)
	if err := cmp.Or(d.fault(), pending); err != nil {
		return nil, nil, err
	}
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
	// A registration that has failed during the handshake has not found this connection.
	if err := d.fault(); err != nil {
		return nil, nil, errors.Join(err, ep.Close())
	}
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
	delete(d.mu.failed, id)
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
	if err != nil {
		// Only background registrations are retried, and none in a domain that has closed itself.
		if d.target.pins != nil && id != rdma.ControlRegion && !errors.Is(err, rdma.ErrClosed) {
			d.suspend(id, err)
		}
		return err
	}
	d.mu.Lock()
	r.region = &kvdv1.Region{Id: uint32(id), Length: r.memory.Size(), Attr: attr}
	resumed := len(d.mu.failed) == 1 && d.mu.failed[id] != nil
	delete(d.mu.failed, id)
	d.mu.Unlock()
	if resumed {
		d.exporter.cfg.Logger.Info("registered the remaining memory; clients return to the transport",
			"namespace", d.key.namespace, "transport", d.target.name)
	}
	return nil
}

// suspend records a failed registration, and closes all connections. Their sessions stay open, and
// their clients take the next transport.
func (d *domain) suspend(id rdma.RegionID, err error) {
	d.mu.Lock()
	isFirst := len(d.mu.failed) == 0 && !d.mu.closed
	d.mu.failed[id] = err
	endpoints := maps.Clone(d.mu.endpoints)
	d.mu.Unlock()
	if isFirst {
		d.exporter.cfg.Logger.Warn("failed to register memory; clients use the next transport until a retry succeeds",
			"namespace", d.key.namespace, "region", uint32(id), "transport", d.target.name, "reason", err)
	}
	closeEndpoints(endpoints)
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
	return err == nil
}

// retry repeats the failed memory registrations in the background, stopping at the first that fails
// again.
func (d *domain) retry() {
	d.mu.Lock()
	busy := d.mu.retrying || d.mu.closed
	if !busy {
		d.mu.retrying = len(d.mu.failed) > 0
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
			id, r := d.beginRetryLocked()
			d.mu.Unlock()
			if r == nil || !d.registerThrottled(id, r) {
				return
			}
		}
	}, finish)
}

// beginRetryLocked is like beginLocked for the first failed region. The registration is nil if there
// is none to retry.
func (d *domain) beginRetryLocked() (rdma.RegionID, *registration) {
	if len(d.mu.failed) == 0 {
		return 0, nil
	}
	id := d.firstFailedLocked()
	previous := d.mu.regions[id]
	if previous == nil { // the region is being removed, or the domain is closed
		return 0, nil
	}
	return id, d.beginLocked(id, previous.memory)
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

// memories returns the memory of all regions, whether or not they are registered.
func (d *domain) memories() []*rdma.Memory {
	d.mu.Lock()
	defer d.mu.Unlock()
	var all []*rdma.Memory
	for _, r := range d.mu.regions {
		all = append(all, r.memory)
	}
	return all
}

// regionCounts counts regions by registration state.
type regionCounts struct{ registered, pending, failed int }

func (d *domain) count(to *regionCounts) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, r := range d.mu.regions {
		switch {
		case r.region != nil:
			to.registered++
		case d.mu.failed[id] != nil:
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
