package session

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// transport wraps an rdma.Provider. It creates the initiator lazily and retries on failure, since a
// device may appear while the process is running. The initiator itself follows its ports, and reopens
// its devices if one vanishes.
type transport struct {
	name     string
	provider rdma.Provider
	cfg      rdma.InitiatorConfig
	plain    bool // values cross the network unencrypted
	device   bool // READs use an RDMA device
	// hasDevice reports whether the host has a device for the transport, whether or not it works.
	hasDevice func() bool
	poolBytes int
	// buffers is set together with mu.initiator. It stays nil if that needs no registered memory.
	buffers *bufpool.Pool
	mu      struct {
		sync.Mutex
		closed    bool
		initiator rdma.Initiator // nil until transport.start succeeds
		err       error
		tried     time.Time
	}
}

// initiatorRetryInterval rate-limits attempts to create an initiator.
const initiatorRetryInterval = 100 * time.Millisecond

// start returns the initiator, creating it if necessary.
func (t *transport) start() (rdma.Initiator, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return nil, kvd.ErrClosed
	}
	if t.mu.initiator == nil && (t.mu.tried.IsZero() || time.Since(t.mu.tried) >= initiatorRetryInterval) {
		t.mu.tried = time.Now()
		i, err := t.provider.NewInitiator(t.cfg)
		t.mu.err = err
		if err == nil {
			t.mu.initiator = i
			t.buffers = bufpool.New(i, t.poolBytes, t.cfg.Logger)
		}
	}
	if t.mu.initiator == nil {
		return nil, t.mu.err
	}
	return t.mu.initiator, nil
}

// close closes the initiator and all of its connections.
func (t *transport) close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.mu.closed = true
	if t.mu.initiator == nil {
		return nil
	}
	defer t.buffers.Close()
	return t.mu.initiator.Close()
}

// Transports holds a client's one-sided transports in order of preference, and remembers which have
// failed for each node.
type Transports struct {
	cfg       *Config
	list      []*transport
	names     []string // "grpc", followed by the name of each entry in list
	fallbacks [MaxTransports][pathReasonCount]atomic.Uint64
	bytes     [MaxTransports]atomic.Uint64 // of values, indexed like names
	buffers   atomic.Pointer[bufpool.Pool] // see Buffers

	mu struct {
		sync.Mutex
		boots       map[uint64]*nodeBoot // each node's latest process incarnation, by node ID
		incarnation uint32               // the last value assigned to a nodeBoot.incarnation
	}
}

// Names returns the name of each transport, indexed by Session.Via. The caller must not modify the
// result.
func (ts *Transports) Names() []string { return ts.names }

// Buffers returns the pool for READs whose session is not known yet. It is nil until a session has
// used a device, so a client that reads only through shared memory or TCP locks no memory.
func (ts *Transports) Buffers() *bufpool.Pool { return ts.buffers.Load() }

func (ts *Transports) close() error {
	var errs []error
	for _, t := range ts.list {
		errs = append(errs, t.close())
	}
	return errors.Join(errs...)
}

// init validates the configured providers. They start lazily, except that RequireRDMA
// checks for a device immediately.
func (ts *Transports) init() error {
	ts.mu.boots = map[uint64]*nodeBoot{}
	providers := ts.cfg.Providers
	if providers == nil {
		var err error
		if providers, err = defaultProviders(ts.cfg); err != nil {
			return err
		}
	}
	ts.names = []string{TransportGRPC}
	if len(providers) >= MaxTransports {
		return fmt.Errorf("%w: %d providers exceed the limit of %d", kvd.ErrInvalid, len(providers), MaxTransports-1)
	}
	known := ts.cfg.Transport == TransportAuto || ts.cfg.Transport == TransportGRPC
	for _, p := range providers {
		t := &transport{
			name: p.Name(), provider: p, cfg: rdma.InitiatorConfig{
				Logger: ts.cfg.Logger, ConnectTimeout: ts.cfg.ConnectTimeout,
			},
			plain: !confidential(p), device: usesDevice(p),
			poolBytes: ts.cfg.PoolBytes,
			hasDevice: sync.OnceValue(func() bool {
				finder, ok := p.(rdma.DeviceFinder)
				return ok && finder.HasDevice()
			}),
		}
		ts.list = append(ts.list, t)
		ts.names = append(ts.names, t.name)
		known = known || ts.cfg.Transport == t.name
	}
	if !known {
		return fmt.Errorf("%w: transport %q must be auto, grpc or one of %s",
			kvd.ErrInvalid, ts.cfg.Transport, strings.Join(ts.names[1:], ", "))
	}
	if ts.cfg.RequireRDMA {
		return ts.checkDevices()
	}
	return nil
}

// checkDevices returns an error unless an enabled transport has a working RDMA device.
func (ts *Transports) checkDevices() error {
	var reasons []string
	for _, t := range ts.list {
		if !t.device || !ts.enabled(t) {
			continue
		}
		if t.plain && !ts.mayReadPlain() {
			reasons = append(reasons, t.name+": "+plaintextReason)
			continue
		}
		initiator, err := t.start()
		if reporter, ok := initiator.(rdma.PortReporter); ok {
			err = rdma.CheckPorts(reporter.Ports())
		}
		if err == nil {
			return nil
		}
		reasons = append(reasons, t.name+": "+err.Error())
	}
	if len(reasons) == 0 {
		return fmt.Errorf("%w: RDMA is required, but transport %q uses no RDMA device; use auto or verbs",
			kvd.ErrInvalid, ts.cfg.Transport)
	}
	return fmt.Errorf("%w: %s", kvd.ErrNoRDMA, strings.Join(reasons, "; "))
}

// enabled reports whether the configuration allows the transport.
func (ts *Transports) enabled(t *transport) bool {
	if ts.cfg.RequireRDMA && !t.device {
		return false
	}
	return ts.cfg.Transport == TransportAuto || ts.cfg.Transport == t.name
}

func (ts *Transports) mayReadPlain() bool { return !ts.cfg.RequireTLS || ts.cfg.AllowPlaintextReads }

// confidential reports whether the provider's READs are encrypted or never leave the host.
func confidential(p rdma.Provider) bool {
	switch p := p.(type) {
	case *shm.Provider:
		return true
	case tcp.Provider:
		return p.ClientTLS != nil
	case interface{ Confidential() bool }:
		return p.Confidential()
	}
	return false
}

// usesDevice reports whether the provider reads through a real or simulated RDMA device.
func usesDevice(p rdma.Provider) bool { return p.Name() != shmName && p.Name() != tcpName }

const (
	shmName = "shm"
	tcpName = "tcp"
)

// defaultProviders returns the default for Config.Providers.
func defaultProviders(cfg *Config) ([]rdma.Provider, error) {
	devices, err := verbs.FromEnv()
	if err == nil && (cfg.Transport == TransportAuto || cfg.Transport == devices.Name()) {
		if err = devices.CheckHost(); err != nil {
			err = fmt.Errorf("check the KVD_RDMA_* variables: %w", err)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	overTCP := tcp.Provider{ClientTLS: cfg.TLS, RootCAs: cfg.RootCAs}
	return []rdma.Provider{&shm.Provider{}, devices, overTCP}, nil
}

// sameHost reports whether two host IDs name the same kernel. It ignores the Linux namespaces after
// the first "/", since shared memory can work across them.
func sameHost(a, b string) bool {
	a, _, _ = strings.Cut(a, "/")
	b, _, _ = strings.Cut(b, "/")
	return a != "" && a == b
}

// Allocator returns the first usable transport that registers memory, or nil, and its name.
func (ts *Transports) Allocator() (a rdma.Allocator, name string) {
	for _, t := range ts.list {
		if !ts.enabled(t) || (t.plain && !ts.mayReadPlain()) {
			continue
		}
		initiator, _ := t.start() // nil if the transport is unavailable
		if a, ok := initiator.(rdma.Allocator); ok {
			return a, t.name
		}
	}
	return nil, ""
}
