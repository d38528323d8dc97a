package verbs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// nic is a device opened by one target or initiator. A device that is removed and added again gets
// a new nic.
type nic struct {
	name string
	// instance identifies this opening of the device in region descriptors and in lists of memory
	// keys. A value is never reused.
	instance  uint32
	info      ibv.DeviceInfo
	attr      ibv.DeviceAttr
	ctx       *ibv.Context // device context in which all verbs objects are created
	events    *ibv.Context // source of async events; may be nil
	connector connector
	padding   *ibv.CQ      // works around a Soft-iWARP driver bug; see reserveInvalidOffset
	release   func() error // closes the connector; may be nil
	identity  string       // changes if the device is removed or replaced; see deviceIdentity
	// handshakes holds a token for each queue pair that is being set up.
	handshakes chan struct{}

	rails atomic.Pointer[[]railSpec] // usable ports and their addresses; copy-on-write
	fatal atomic.Bool                // the device reported a fatal error
	dirty atomic.Bool                // a port changed since the last rescan
}

func (n *nic) specs() []railSpec {
	if s := n.rails.Load(); s != nil {
		return *s
	}
	return nil
}

// spec returns the description of a port if it is usable. n may be nil.
func (n *nic) spec(port int) (railSpec, bool) {
	if n != nil {
		for _, s := range n.specs() {
			if s.port == port {
				return s, true
			}
		}
	}
	return railSpec{}, false
}

// maxHandshakes limits the queue pairs that are being set up on one device. Firmware handles only a
// few commands at a time, so more would slow all of them down until none meets its deadline. The
// limit is per device so that a rail whose address resolution hangs delays no other.
const maxHandshakes = 4

// beginHandshake waits for the device's turn to set up a queue pair.
func (n *nic) beginHandshake(ctx context.Context) (end func(), err error) {
	select {
	case n.handshakes <- struct{}{}:
		return func() { <-n.handshakes }, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: verbs: %s is busy with other handshakes: %w", rdma.ErrTimeout, n.name, ctx.Err())
	}
}

// side returns the handshake parameters of a port that do not depend on a queue pair.
func (n *nic) side(path pathParams, depth int, p Provider) (side, ibv.PortAttr, error) {
	port, err := n.ctx.QueryPort(path.spec.port)
	if err != nil {
		return side{}, port, err
	}
	s := side{
		lid: port.LID, addr: path.gid.GID, depth: uint8(readDepth(depth, 255, p.MaxReadDepth)),
		mtu: lesserMTU(max(port.ActiveMTU, ibv.MTU256), ibv.MTU4096, p.MaxMTU),
	}
	return s, port, nil
}

// nicOwner is the target or initiator that is notified when devices change. Calls are serialized.
type nicOwner interface {
	// nicAdded creates the target's or initiator's resources on device n. On error, the device is
	// not used.
	nicAdded(n *nic) error
	// nicRemoved must release all resources on n, which is closed afterwards.
	nicRemoved(n *nic, why error)
	// nicChanged reports that the usable ports of n changed, for example because a port went down.
	nicChanged(n *nic)
}

// deviceManager opens the devices of one target or initiator and handles hotplug and port changes.
type deviceManager struct {
	p     Provider
	log   *slog.Logger
	owner nicOwner

	kick chan struct{}
	quit context.CancelFunc
	// watching tracks the watch goroutine, and eventLoops the per-device event goroutines.
	watching, eventLoops sync.WaitGroup

	open     atomic.Pointer[[]*nic]      // copy-on-write
	allPorts atomic.Pointer[[]localPort] // copy-on-write

	// The following fields are owned by the watch goroutine once it has started.
	instances uint32
	views     []deviceView      // result of the last full scan
	known     string            // device names and identities at the last full scan
	lastError map[string]string // last logged error per device
	age       int               // rescans since the last full scan
}

// fullScanEvery is how often, counted in rescans, unused devices are checked to see whether they
// have become usable.
const fullScanEvery = 10

// newDeviceManager opens all usable devices. It returns ErrUnsupported if there are none.
func newDeviceManager(p Provider, log *slog.Logger, owner nicOwner) (*deviceManager, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	if err := ibv.Available(); err != nil {
		return nil, unsupported(err)
	}
	f := &deviceManager{
		p:         p.withDefaults(),
		log:       log,
		owner:     owner,
		kick:      make(chan struct{}, 1),
		lastError: map[string]string{},
	}
	f.open.Store(&[]*nic{})
	views, err := inspectDevices()
	if err != nil {
		return nil, unsupported(err)
	}
	c := choose(f.p, views, cmAvailable())
	if err := c.err(); err != nil {
		return nil, unsupported(err)
	}
	f.known = namesOf(views)
	if err := f.apply(c, views); len(f.nics()) == 0 {
		f.closeAll()
		return nil, unsupported(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	f.quit = cancel
	f.watching.Go(func() { f.watch(ctx) })
	return f, nil
}

func (f *deviceManager) nics() []*nic { return *f.open.Load() }

// ports returns all ports of the host; see portInfo. The result must not be modified.
func (f *deviceManager) ports() []localPort { return *f.allPorts.Load() }

func (f *deviceManager) publishPorts() {
	ports := listPorts(f.views, f.find)
	f.allPorts.Store(&ports)
}

// close stops watching for device changes and closes all open devices.
func (f *deviceManager) close() {
	f.quit()
	f.watching.Wait()
	f.closeAll()
	f.eventLoops.Wait()
}

func (f *deviceManager) closeAll() {
	for _, n := range f.nics() {
		f.remove(n, fmt.Errorf("%w: verbs: device is closed", rdma.ErrClosed))
	}
}

func (f *deviceManager) requestRescan() {
	select {
	case f.kick <- struct{}{}:
	default:
	}
}

// watch rescans the devices periodically and on request. It is the only goroutine that adds or
// removes devices.
func (f *deviceManager) watch(ctx context.Context) {
	tick := time.NewTicker(f.p.RescanInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.kick:
		case <-tick.C:
		}
		f.rescan()
	}
}

func (f *deviceManager) rescan() {
	for _, n := range f.nics() {
		switch {
		case n.fatal.Load():
			f.remove(n, fmt.Errorf("%w: verbs: device %s reported a fatal error", rdma.ErrConnLost, n.name))
		case n.identity != "" && deviceIdentity(n.name) != n.identity:
			f.remove(n, fmt.Errorf("%w: verbs: device %s was removed", rdma.ErrConnLost, n.name))
		}
	}
	infos, err := ibv.Devices()
	if err != nil {
		f.warnOnce("(list of devices)", err)
		return
	}
	views := make([]deviceView, len(infos))
	dirty := false
	for i := range infos {
		views[i].info = infos[i]
	}
	for _, n := range f.nics() {
		dirty = n.dirty.Swap(false) || dirty
	}
	f.age++
	known := namesOf(views)
	if known == f.known && !dirty && (f.age < fullScanEvery || !f.hasUnused(views)) {
		return
	}
	f.known = known
	f.age = 0
	for i := range views {
		name := views[i].info.Name
		allowed, _ := f.p.allows(name)
		last := slices.IndexFunc(f.views, func(v deviceView) bool { return v.info.Name == name })
		switch n := f.find(name); {
		case n != nil:
			views[i].query(n.ctx)
		case (!allowed || views[i].info.Unusable != "") && last >= 0:
			views[i] = f.views[last] // only the positions of its ports matter
		default:
			views[i] = inspectDevice(views[i].info)
		}
	}
	if err := f.apply(choose(f.p, views, cmAvailable()), views); err != nil {
		f.log.Debug("verbs: failed to open some devices", "err", err)
	}
}

// hasUnused reports whether an allowed device is not open. Such devices must be polled, because
// only open devices deliver port events.
func (f *deviceManager) hasUnused(views []deviceView) bool {
	for _, v := range views {
		if ok, _ := f.p.allows(v.info.Name); ok && v.info.Unusable == "" && f.find(v.info.Name) == nil {
			return true
		}
	}
	return false
}

func (f *deviceManager) find(name string) *nic {
	for _, n := range f.nics() {
		if n.name == name {
			return n
		}
	}
	return nil
}

func namesOf(views []deviceView) string {
	var b strings.Builder
	for _, v := range views {
		b.WriteString(v.info.Name + "=" + deviceIdentity(v.info.Name) + " ")
	}
	return b.String()
}

// apply opens the newly selected devices in c and updates the usable ports of those already open.
// It returns any errors from opening devices.
func (f *deviceManager) apply(c choice, views []deviceView) error {
	f.views = views
	defer f.publishPorts()
	byDevice := map[string][]railSpec{}
	for _, s := range c.rails {
		byDevice[s.device] = append(byDevice[s.device], s)
	}
	var errs []error
	for _, v := range views {
		specs := byDevice[v.info.Name]
		n := f.find(v.info.Name)
		switch {
		case n != nil && !reflect.DeepEqual(n.specs(), specs):
			n.rails.Store(&specs)
			f.log.Info("verbs: usable ports or GIDs changed", "device", n.name, "rails", specText(specs))
			f.owner.nicChanged(n)
		case n == nil && len(specs) > 0:
			if err := f.add(v, specs); err != nil {
				errs = append(errs, err)
				f.warnOnce(v.info.Name, err)
			}
		}
	}
	return errors.Join(errs...)
}

// warnOnce logs why a device is unusable, unless the reason is unchanged.
func (f *deviceManager) warnOnce(device string, err error) {
	if f.lastError[device] != err.Error() {
		f.lastError[device] = err.Error()
		f.log.Warn("verbs: cannot use device", "device", device, "err", err)
	}
}

func specText(specs []railSpec) string {
	var parts []string
	for _, s := range specs {
		t := fmt.Sprintf("port %d", s.port)
		for _, g := range s.gids {
			t += fmt.Sprintf(" %d=%s(%s)", g.Index, g.GID, g.Type)
		}
		parts = append(parts, t)
	}
	if len(parts) == 0 {
		return "none"
	}
	return strings.Join(parts, "; ")
}

func (f *deviceManager) add(v deviceView, specs []railSpec) error {
	f.instances++
	n := &nic{
		name:       v.info.Name,
		instance:   f.instances,
		info:       v.info,
		attr:       v.attr,
		identity:   deviceIdentity(v.info.Name),
		handshakes: make(chan struct{}, maxHandshakes),
	}
	if n.identity == identityGone {
		n.identity = "" // the device has no sysfs entry, so sysfs cannot reveal its removal
	}
	n.rails.Store(&specs)
	var err error
	if v.info.Transport == ibv.TransportIWARP {
		err = openCM(n, f.p, f.log)
	} else {
		n.connector = exchange{}
		n.ctx, err = ibv.Open(n.name)
		n.events = n.ctx
	}
	if err != nil {
		return fmt.Errorf("verbs: open %s: %w", n.name, err)
	}
	if err := f.owner.nicAdded(n); err != nil {
		return errors.Join(err, f.closeDevice(n))
	}
	nics := append(append([]*nic(nil), f.nics()...), n)
	f.open.Store(&nics)
	delete(f.lastError, n.name)
	f.log.Info("verbs: opened device",
		"device", n.name, "driver", n.info.Driver, "numa_node", n.info.NUMANode, "rails", specText(specs))
	if n.events != nil {
		f.eventLoops.Go(func() { f.handleEvents(n) })
	}
	f.owner.nicChanged(n)
	return nil
}

func (f *deviceManager) remove(n *nic, why error) {
	var nics []*nic
	for _, o := range f.nics() {
		if o != n {
			nics = append(nics, o)
		}
	}
	f.open.Store(&nics)
	n.rails.Store(&[]railSpec{})
	f.publishPorts()
	if !errors.Is(why, rdma.ErrClosed) {
		f.log.Warn("verbs: device removed", "device", n.name, "err", why)
	}
	f.owner.nicRemoved(n, why)
	if err := f.closeDevice(n); err != nil {
		f.log.Error("verbs: failed to close device", "device", n.name, "err", err)
	}
	f.known = "" // force a full device scan, in case the removed device has already reappeared
}

func (f *deviceManager) closeDevice(n *nic) error {
	var err error
	if n.padding != nil {
		err = n.padding.Close()
	}
	err = errors.Join(err, n.ctx.Close())
	if n.release != nil {
		err = errors.Join(err, n.release())
	}
	return err
}

// handleEvents processes a device's async events until it is closed.
func (f *deviceManager) handleEvents(n *nic) {
	for {
		ev, err := n.events.NextAsyncEvent()
		if errors.Is(err, ibv.ErrClosed) {
			return
		}
		if err != nil {
			f.log.Warn("verbs: failed to read device event", "device", n.name, "err", err)
			n.fatal.Store(true)
			f.requestRescan()
			return
		}
		switch ev.Type {
		case ibv.AsyncDeviceFatal:
			n.fatal.Store(true)
			f.requestRescan()
		case ibv.AsyncPortActive, ibv.AsyncPortErr, ibv.AsyncLIDChange, ibv.AsyncPKeyChange,
			ibv.AsyncGIDChange, ibv.AsyncClientReregister, ibv.AsyncSMChange:
			f.log.Info("verbs: device event", "device", n.name, "event", ev.Type.String(), "port", ev.Port)
			n.dirty.Store(true)
			f.requestRescan()
		case ibv.AsyncCQErr:
			// Completion queues are sized so that they cannot overflow, so this is a device
			// failure.
			f.log.Error("verbs: completion queue failed", "device", n.name)
			n.fatal.Store(true)
			f.requestRescan()
		default:
			// Queue pair errors are handled through their completions.
			f.log.Debug("verbs: device event", "device", n.name, "event", ev.Type.String(), "qpn", ev.QPN)
		}
	}
}

// uverbsClass is the sysfs directory that lists the uverbs device nodes.
const uverbsClass = "/sys/class/infiniband_verbs"

const identityGone = "gone"

// deviceIdentity identifies a device's uverbs node, which distinguishes it from a later device with
// the same name. Some drivers signal removal only by deleting this node, and then wait for the
// device to be closed. The result is "" if sysfs is unavailable.
func deviceIdentity(name string) string {
	nodes, err := os.ReadDir(uverbsClass)
	if err != nil {
		return ""
	}
	for _, e := range nodes {
		dir := filepath.Join(uverbsClass, e.Name())
		b, err := os.ReadFile(filepath.Join(dir, "ibdev"))
		if err != nil || strings.TrimSpace(string(b)) != name {
			continue
		}
		st, err := os.Stat(dir)
		if err != nil {
			continue
		}
		if sys, ok := st.Sys().(*syscall.Stat_t); ok {
			return fmt.Sprintf("%s/%d", e.Name(), sys.Ino)
		}
		return e.Name()
	}
	return identityGone
}
