package verbs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// # Devices and ports
//
// A target or initiator has the devices that exist when it starts. It opens all that the settings
// allow, whatever the state of their ports, and then follows the ports through the devices' events.
//
// A device that fails or vanishes is closed, and is opened again once that is possible. Only the
// rails through that device end. For example, Azure removes a host's front-end adapter while it
// services the host, and reads over the host's InfiniBand cards do not notice.
//
// A device is closed in three steps:
//
//  1. The manager publishes ports that lack the device. Its rails end, and no new one starts.
//  2. The owner waits for the calls that found the device among earlier ports, and then releases its
//     resources on the device.
//  3. The manager closes the device.

// nicOwner is the target or initiator that uses the devices. Calls are serialized.
type nicOwner interface {
	// attach creates the owner's resources on a device. It must not register the owner's memory.
	attach(n *nic) error
	// detach releases the owner's resources on a device that the current ports no longer include.
	detach(n *nic) error
	// portsChanged reports that a port or one of its addresses has become usable or unusable.
	portsChanged(s *portSet)
}

// deviceManager keeps the devices of one target or initiator open, and tracks their ports.
type deviceManager struct {
	p     Provider
	log   *slog.Logger
	owner nicOwner

	current atomic.Pointer[portSet]
	event   syncutil.Signal // a device has reported a change
	quit    context.CancelFunc
	// watching tracks the watch goroutine, and eventLoops the per-device event goroutines.
	watching, eventLoops sync.WaitGroup

	// The watch goroutine owns these fields. Both are indexed by nic.index.
	views []deviceView
	nics  []*nic // nil unless the device is open
}

// pollEvery is how often, counted in RescanIntervals, unavailable ports are queried. Not everything
// that they may wait for raises an event, for example an IP address for iWARP.
const pollEvery = 10

// newDeviceManager opens the devices. It returns ErrUnsupported if none opens, and ErrSettings if no
// port could ever match the settings.
func newDeviceManager(p Provider, log *slog.Logger, owner nicOwner) (*deviceManager, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	infos, err := ibv.Devices()
	if err != nil {
		return nil, unsupported(err)
	}
	m := &deviceManager{
		p:     p.withDefaults(),
		log:   log,
		owner: owner,
		event: syncutil.NewSignal(),
		nics:  make([]*nic, len(infos)),
	}
	m.current.Store(&portSet{})
	for _, info := range infos {
		view := deviceView{info: info}
		if !p.wants(info) {
			view = inspectDevice(info) // only the positions of its ports matter
		}
		m.views = append(m.views, view)
	}
	m.openMissing()
	m.queryPorts()
	c := choose(m.p, m.views, cmAvailable())
	err = c.settingsErr
	if err == nil && len(m.openNICs()) == 0 {
		err = unsupported(c.err())
	}
	if err != nil {
		m.closeAll()
		return nil, err
	}
	m.publish(c)
	ctx, cancel := context.WithCancel(context.Background())
	m.quit = cancel
	m.watching.Go(func() { m.watch(ctx) })
	return m, nil
}

var errDevicesClosed = fmt.Errorf("%w: verbs: device is closed", rdma.ErrClosed)

// ports returns all ports of the host; see portInfo. The result must not be modified.
func (m *deviceManager) ports() []localPort { return m.current.Load().ports }

// close stops watching and closes all devices.
func (m *deviceManager) close() {
	m.quit()
	m.watching.Wait()
	m.closeAll()
}

// watch follows the devices until ctx is done.
func (m *deviceManager) watch(ctx context.Context) {
	tick := time.NewTicker(m.p.RescanInterval)
	defer tick.Stop()
	for ticks := 0; ; {
		changed := false
		select {
		case <-ctx.Done():
			return
		case <-m.event:
			changed = true
		case <-tick.C:
			ticks++
			changed = ticks%pollEvery == 0 && m.current.Load().hasUnavailable()
		}
		m.closeFailed()
		if m.openMissing() || changed {
			m.queryPorts()
			m.publish(choose(m.p, m.views, cmAvailable()))
		}
	}
}

// closeFailed closes the devices that have failed or vanished.
func (m *deviceManager) closeFailed() {
	var failed []*nic
	for _, n := range m.openNICs() {
		if err := n.failure(); err != nil {
			m.log.Warn("verbs: closing a device", "device", n.name, "err", err)
			m.markClosed(n, err)
			failed = append(failed, n)
		}
	}
	if len(failed) == 0 {
		return
	}
	m.publish(choose(m.p, m.views, cmAvailable()))
	for _, n := range failed {
		m.closeNIC(n)
	}
}

// closeAll closes all devices. The owner must have ended its connections.
func (m *deviceManager) closeAll() {
	open := m.openNICs()
	for _, n := range open {
		m.markClosed(n, errDevicesClosed)
	}
	m.current.Store(newPortSet(choose(m.p, m.views, cmAvailable()), m.views, m.nics))
	for _, n := range open {
		m.closeNIC(n)
	}
	m.eventLoops.Wait()
}

func (m *deviceManager) openNICs() []*nic {
	return slices.DeleteFunc(slices.Clone(m.nics), func(n *nic) bool { return n == nil })
}

// markClosed leaves a device out of all later choices. Its ports keep their positions, as if they
// were down.
func (m *deviceManager) markClosed(n *nic, why error) {
	m.nics[n.index] = nil
	m.views[n.index].markClosed(why)
}

func (m *deviceManager) closeNIC(n *nic) {
	detachErr := m.owner.detach(n)
	if err := errors.Join(detachErr, n.close()); err != nil {
		m.log.Error("verbs: failed to close device", "device", n.name, "err", err)
	}
}

// openMissing tries to open the devices that should be open, and reports whether it opened any. It
// does not retry a device that was refused for its ordering, which is a property of the model.
func (m *deviceManager) openMissing() (opened bool) {
	for i := range m.views {
		v := &m.views[i]
		if m.nics[i] == nil && m.p.wants(v.info) && !errors.Is(v.err, errRelaxedOnly) {
			m.nics[i], v.err = m.open(uint32(i), v.info)
			opened = opened || v.err == nil
		}
	}
	return opened
}

func (m *deviceManager) open(index uint32, info ibv.DeviceInfo) (*nic, error) {
	n, err := openNIC(index, info, m.p, m.log)
	if err != nil {
		return nil, err
	}
	if err := m.owner.attach(n); err != nil {
		return nil, errors.Join(err, n.close())
	}
	m.log.Info("verbs: opened device", "device", n.name, "driver", info.Driver, "numa_node", info.NUMANode)
	m.eventLoops.Go(func() { m.handleEvents(n) })
	return n, nil
}

func (m *deviceManager) queryPorts() {
	for i, n := range m.nics {
		if n != nil {
			m.views[i].ports = n.queryPorts()
		}
	}
}

// publish makes c the current choice of ports.
func (m *deviceManager) publish(c choice) {
	next := newPortSet(c, m.views, m.nics)
	last := m.current.Swap(next)
	for _, p := range next.states {
		switch {
		case slices.Contains(last.states, p):
		case p.State == rdma.PortUsed:
			m.log.Info("verbs: using port", "device", p.Device, "port", p.Number)
		case p.State == rdma.PortUnavailable:
			m.log.Warn("verbs: port is unavailable", "device", p.Device, "port", p.Number, "reason", p.Reason)
		}
	}
	if !reflect.DeepEqual(last.rails, next.rails) {
		m.owner.portsChanged(next)
	}
}

// handleEvents processes a device's async events until it is closed.
func (m *deviceManager) handleEvents(n *nic) {
	for {
		ev, err := n.ctx.NextAsyncEvent()
		if errors.Is(err, ibv.ErrClosed) {
			return
		}
		if err != nil {
			m.log.Warn("verbs: failed to read device event", "device", n.name, "err", err)
			n.fatal.Store(true)
			m.event.Notify()
			return
		}
		m.log.Debug("verbs: device event", "device", n.name, "event", ev.Type.String(), "port", ev.Port, "qpn", ev.QPN)
		switch ev.Type {
		case ibv.AsyncDeviceFatal, ibv.AsyncCQErr: // completion queues are sized so that they cannot overflow
			n.fatal.Store(true)
			m.event.Notify()
		case ibv.AsyncPortActive, ibv.AsyncPortErr, ibv.AsyncLIDChange, ibv.AsyncPKeyChange,
			ibv.AsyncGIDChange, ibv.AsyncClientReregister, ibv.AsyncSMChange:
			m.event.Notify()
		default: // queue pair errors are handled through their completions
		}
	}
}
