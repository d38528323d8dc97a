package verbs

import (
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

	// topo is read-locked to create objects on a device and write-locked to add or remove devices.
	topo struct {
		sync.RWMutex
		nics map[*nic]*initiatorNIC
	}
	sinks     atomic.Pointer[[]*sink] // sorted by address; copy-on-write
	noHuge    sync.Once
	history   pathHistory
	numaNodes []int // the NUMA nodes that the process runs on

	mu struct {
		sync.Mutex
		closed bool
		conns  map[*conn]struct{}
	}
	counters counterTable
	held     atomic.Bool // set by tests to keep READs from being posted to the device
}

// initiatorNIC is the client's per-device state. Connections share its protection domain, which
// grants no remote access.
type initiatorNIC struct {
	pd       *ibv.PD
	blocks   blockPool
	window   window
	spinners atomic.Int32 // goroutines that are busy-polling
}

var (
	_ rdma.Initiator = (*initiator)(nil)
	_ rdma.Allocator = (*initiator)(nil)
	_ RailCounter    = (*initiator)(nil)
)

// NewInitiator implements rdma.Provider. It returns ErrUnsupported if no device is usable.
func (p Provider) NewInitiator(cfg rdma.InitiatorConfig) (rdma.Initiator, error) {
	in := &initiator{p: p.withDefaults(), log: orDiscard(cfg.Logger), timeout: cfg.ConnectTimeout}
	if in.timeout <= 0 {
		in.timeout = defaultConnectTimeout
	}
	in.topo.nics = make(map[*nic]*initiatorNIC)
	in.sinks.Store(&[]*sink{})
	in.mu.conns = make(map[*conn]struct{})
	in.numaNodes = localNUMANodes()
	var err error
	if in.devices, err = newDeviceManager(p, in.log, in); err != nil {
		return nil, err
	}
	return in, nil
}

func (in *initiator) nicAdded(n *nic) error {
	in.topo.Lock()
	defer in.topo.Unlock()
	pd, err := n.ctx.NewPD()
	if err != nil {
		return fmt.Errorf("%w: verbs: allocate protection domain: %w", rdma.ErrExhausted, err)
	}
	in.topo.nics[n] = &initiatorNIC{pd: pd, blocks: blockPool{n: n, pd: pd}}
	for _, s := range *in.sinks.Load() {
		if err := s.register(n, pd); err != nil {
			in.log.Warn("verbs: failed to register buffer with new device; "+
				"READs into the buffer through this device need an extra copy", "device", n.name, "err", err)
		}
	}
	return nil
}

func (in *initiator) nicRemoved(n *nic, why error) {
	in.topo.Lock()
	defer in.topo.Unlock()
	part := in.topo.nics[n]
	if part == nil {
		return
	}
	delete(in.topo.nics, n)
	in.dropRails(func(r *rail) bool { return r.n == n }, why)
	var errs []error
	for _, s := range *in.sinks.Load() {
		errs = append(errs, s.removeDevice(n))
	}
	errs = append(errs, part.blocks.close(), part.pd.Close())
	if err := errors.Join(errs...); err != nil {
		in.log.Error("verbs: failed to release device resources", "device", n.name, "err", err)
	}
}

func (in *initiator) nicChanged(n *nic) {
	specs := n.specs()
	in.dropRails(func(r *rail) bool { return r.n == n && !stillUsable(specs, r.spec.port, r.gid) },
		fmt.Errorf("%w: verbs: port of %s went down or lost its address", rdma.ErrConnLost, n.name))
}

// dropRails shuts down the selected queue pairs and waits until they are destroyed.
func (in *initiator) dropRails(chosen func(*rail) bool, why error) {
	var rails []*rail
	for _, c := range in.allConns() {
		rails = append(rails, c.allRails()...)
	}
	destroyRails(slices.DeleteFunc(rails, func(r *rail) bool { return !chosen(r) }), why)
}

// Close implements rdma.Initiator. Concurrent calls wait for the first. Destination buffers (sinks)
// are deregistered but stay mapped until they are freed.
func (in *initiator) Close() error {
	in.closing.Do(func() {
		in.mu.Lock()
		in.mu.closed = true
		in.mu.Unlock()
		var wg sync.WaitGroup
		for _, c := range in.allConns() {
			wg.Go(func() { _ = c.Close() })
		}
		wg.Wait()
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
	if !slices.ContainsFunc(in.devices.ports(), localPort.usable) {
		in.devices.requestRescan()
		return nil, fmt.Errorf("%w: verbs: no device has an active port", rdma.ErrUnsupported)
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
