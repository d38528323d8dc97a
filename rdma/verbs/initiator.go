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

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// initiator implements rdma.Initiator.
type initiator struct {
	p       Provider // settings with defaults applied
	log     *slog.Logger
	timeout time.Duration // time limit for Connect
	devices *deviceManager
	ids     atomic.Uint64
	closing sync.Once

	sinks     atomic.Pointer[[]*sink] // sorted by address; copy-on-write
	spins     spinBudget
	history   pathHistory
	numaNodes []int // the NUMA nodes that the process runs on

	mu struct {
		sync.Mutex
		closed bool
		conns  map[*conn]struct{}
		nics   map[*nic]*initiatorNIC
	}
	held atomic.Bool // set by tests to keep READs from being posted to the device
}

// initiatorNIC is the client's per-device state. Connections share its protection domain, which
// grants no remote access.
type initiatorNIC struct {
	pd       *ibv.PD
	blocks   blockPool
	window   window
	spinners atomic.Int32 // goroutines that are busy-polling

	detached bool           // no more rails may be created; guarded by initiator.mu
	creating sync.WaitGroup // rails that are being created, and are not yet in conn.mu.rails
}

var (
	_ rdma.Initiator    = (*initiator)(nil)
	_ rdma.Allocator    = (*initiator)(nil)
	_ rdma.PortReporter = (*initiator)(nil)
)

// NewInitiator implements rdma.Provider. It returns ErrUnsupported if no device opens, and
// ErrSettings if no port could ever be used.
func (p Provider) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	log := cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	in := &initiator{p: p.withDefaults(), log: log, timeout: cfg.ConnectTimeout}
	if in.timeout <= 0 {
		in.timeout = defaultConnectTimeout
	}
	in.mu.nics = make(map[*nic]*initiatorNIC)
	in.sinks.Store(&[]*sink{})
	in.mu.conns = make(map[*conn]struct{})
	in.numaNodes = localNUMANodes()
	var err error
	if in.devices, err = newDeviceManager(p, in.log, in); err != nil {
		return nil, err
	}
	return in, nil
}

// Ports implements rdma.PortReporter.
func (in *initiator) Ports() []rdma.Port { return slices.Clone(in.devices.current.Load().states) }

// attach implements nicOwner.
func (in *initiator) attach(n *nic) error {
	pd, err := newPD(n)
	if err != nil {
		return err
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.mu.nics[n] = &initiatorNIC{pd: pd, blocks: blockPool{n: n, pd: pd}}
	return nil
}

// device returns the state of an attached device.
func (in *initiator) device(n *nic) *initiatorNIC {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.mu.nics[n]
}

// beginRail keeps a device attached until the caller calls creating.Done on the result. It fails if
// the device was lost after the caller had found it among the ports.
func (in *initiator) beginRail(n *nic) (*initiatorNIC, error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	device := in.mu.nics[n]
	if device == nil || device.detached {
		return nil, errPortLost
	}
	device.creating.Add(1)
	return device, nil
}

// detach implements nicOwner. Sinks stay mapped, and portsChanged registers them with the device
// again if it returns.
func (in *initiator) detach(n *nic) error {
	in.mu.Lock()
	device := in.mu.nics[n]
	device.detached = true
	in.mu.Unlock()
	device.creating.Wait()
	in.dropRails(func(r *rail) bool { return r.n == n })

	var errs []error
	for _, s := range *in.sinks.Load() {
		errs = append(errs, s.deregisterFrom(n))
	}
	in.mu.Lock()
	delete(in.mu.nics, n)
	in.mu.Unlock()
	return errors.Join(errors.Join(errs...), device.blocks.close(), device.pd.Close())
}

// dropRails destroys the selected rails of all connections. Their batches move to other rails.
func (in *initiator) dropRails(chosen func(*rail) bool) {
	var drop []*rail
	for _, c := range in.allConns() {
		for _, r := range c.allRails() {
			if chosen(r) {
				drop = append(drop, r)
			}
		}
	}
	destroyRails(drop, errPortLost)
}

// portsChanged implements nicOwner. Until a sink is registered with a new port's device, READs into
// it go through bounce blocks.
func (in *initiator) portsChanged(ports *portSet) {
	in.dropRails(func(r *rail) bool { return !ports.allows(r.pathParams) })
	for _, s := range *in.sinks.Load() {
		if _, err := s.register(); err != nil {
			in.warnUnregistered(err)
		}
	}
}

// Close implements rdma.Initiator. Concurrent calls wait for the first. Destination buffers (sinks)
// are deregistered but stay mapped until they are freed.
func (in *initiator) Close() error {
	in.closing.Do(func() {
		in.mu.Lock()
		in.mu.closed = true
		in.mu.Unlock()
		var leaving sync.WaitGroup
		for _, c := range in.allConns() {
			leaving.Go(func() { c.leave(errDevicesClosed) })
		}
		leaving.Wait()
		in.devices.close()
	})
	return nil
}

var errInitiatorClosed = fmt.Errorf("%w: verbs: initiator is closed", rdma.ErrClosed)

// Prepare implements rdma.Initiator.
func (in *initiator) Prepare(ctx context.Context) (rdma.Dial, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("%w: verbs: prepare connection: %w", rdma.ErrTimeout, err)
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return nil, errInitiatorClosed
	}
	if err := rdma.CheckPorts(in.devices.current.Load().states); err != nil {
		return nil, err
	}
	return &dial{in: in, nonce: newNonce()}, nil
}

func (in *initiator) allConns() []*conn {
	in.mu.Lock()
	defer in.mu.Unlock()
	return slices.Collect(maps.Keys(in.mu.conns))
}

func (in *initiator) remember(c *conn) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.closed {
		return errInitiatorClosed
	}
	in.mu.conns[c] = struct{}{}
	return nil
}

func (in *initiator) forget(c *conn) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.mu.conns, c)
}
