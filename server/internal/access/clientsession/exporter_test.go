package clientsession

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fakeTarget is a fake transport that records memory registrations and can block or fail them.
type fakeTarget struct {
	rdma.Target
	mu      sync.Mutex
	domains map[string]*fakeDomain
	// hold blocks registrations in the named domain until the channel is closed.
	hold map[string]chan struct{}
	// refuse holds the error with which to fail each region's registration.
	refuse map[rdma.RegionID]error
	broken error
	closed bool
}

func newFakeTarget() *fakeTarget {
	return &fakeTarget{
		domains: map[string]*fakeDomain{}, hold: map[string]chan struct{}{}, refuse: map[rdma.RegionID]error{},
	}
}

type fakeDomain struct {
	rdma.Domain
	t       *fakeTarget
	name    string
	regions map[rdma.RegionID]*rdma.Memory
	closed  bool
	closing chan struct{} // if set, Close blocks until this channel is closed
}

func (t *fakeTarget) NewDomain(name string) (rdma.Domain, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.broken != nil {
		return nil, t.broken
	}
	d := &fakeDomain{t: t, name: name, regions: map[rdma.RegionID]*rdma.Memory{}}
	t.domains[name] = d
	return d, nil
}

func (d *fakeDomain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	d.t.mu.Lock()
	hold := d.t.hold[d.name]
	d.t.mu.Unlock()
	if hold != nil {
		<-hold
	}
	d.t.mu.Lock()
	defer d.t.mu.Unlock()
	if err := d.t.refuse[id]; err != nil {
		return nil, err
	}
	if d.regions[id] != nil {
		return nil, errors.New("registered twice")
	}
	d.regions[id] = m
	return []byte{byte(id)}, nil
}

func (d *fakeDomain) Deregister(id rdma.RegionID) error {
	d.t.mu.Lock()
	defer d.t.mu.Unlock()
	if d.regions[id] == nil {
		return errors.New("not registered")
	}
	delete(d.regions, id)
	return nil
}

func (d *fakeDomain) Close() error {
	d.t.mu.Lock()
	if d.closing != nil {
		d.t.mu.Unlock()
		<-d.closing
		d.t.mu.Lock()
	}
	defer d.t.mu.Unlock()
	d.closed = true
	return nil
}

func (t *fakeTarget) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	return nil
}

func (t *fakeTarget) registered(name string) []rdma.RegionID {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Sorted(maps.Keys(t.domains[name].regions))
}

func newFakeExporter(t *testing.T) (*Exporter, *fakeTarget, func(bytes uint64) *rdma.Memory) {
	memory := func(bytes uint64) *rdma.Memory {
		m, err := rdma.AllocMemory("test", bytes, rdma.MemoryOptions{})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, m.Free()) })
		return m
	}
	f := newFakeTarget()
	e := NewExporter(ExporterConfig{Logger: slog.New(slog.DiscardHandler)})
	e.targets, e.control = []*target{newTarget("fake", f)}, memory(4096)
	return e, f, memory
}

// A protection domain contains the table of control records and follows changes to the memory
// regions of its namespace.
func TestExporter(t *testing.T) {
	e, f, memory := newFakeExporter(t)
	require.NoError(t, e.AddRegion(1, 1, memory(4096)))
	require.NoError(t, e.AddRegion(2, 1, memory(8192)))
	d, err := e.domain(1, "fake")
	require.NoError(t, err)
	again, err := e.domain(1, "fake")
	require.NoError(t, err)
	require.Same(t, d, again)
	require.NoError(t, e.AddRegion(1, 2, memory(4096)))
	require.Equal(t, []rdma.RegionID{0, 1, 2}, f.registered("namespace-1"))
	require.Len(t, d.regions(nil), 3)
	require.Equal(t, uint64(4096), d.regions([]uint32{1, 7})[0].GetLength())
	e.RemoveRegion(1, 1)
	require.Equal(t, []rdma.RegionID{0, 2}, f.registered("namespace-1"))
	other, err := e.domain(2, "fake")
	require.NoError(t, err)
	require.Equal(t, uint64(8192), other.regions([]uint32{1})[0].GetLength())
	_, err = e.domain(1, "pigeon")
	require.ErrorIs(t, err, rdma.ErrUnsupported)

	// A failed registration leaves no state behind.
	f.refuse[3] = rdma.ErrExhausted
	require.ErrorIs(t, e.AddRegion(1, 3, memory(4096)), rdma.ErrExhausted)
	e.RemoveRegion(1, 3)
	require.Equal(t, []rdma.RegionID{0, 2}, f.registered("namespace-1"))
	require.NotContains(t, e.mu.regions[1], rdma.RegionID(3))

	// If creating a protection domain fails, the next request tries again.
	f.refuse[1] = rdma.ErrExhausted
	require.NoError(t, e.AddRegion(4, 1, memory(4096)))
	_, err = e.domain(4, "fake")
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.True(t, f.domains["namespace-4"].closed)
	f.broken = rdma.ErrUnsupported
	_, err = e.domain(4, "fake")
	require.ErrorIs(t, err, rdma.ErrUnsupported)
	f.broken = nil
	delete(f.refuse, 1)
	_, err = e.domain(4, "fake")
	require.NoError(t, err)
	require.Equal(t, []rdma.RegionID{0, 1}, f.registered("namespace-4"))
}

// A slow memory registration blocks only its own protection domain, and regions added or removed
// meanwhile are not missed.
func TestSlowRegistration(t *testing.T) {
	e, f, memory := newFakeExporter(t)
	one := memory(4096)
	require.NoError(t, e.AddRegion(1, 1, one))
	hold := make(chan struct{})
	f.hold["namespace-1"] = hold
	var slow sync.WaitGroup
	slow.Go(func() {
		_, err := e.domain(1, "fake")
		require.NoError(t, err)
	})
	testutil.Eventually(t, "domain creation to start", func() bool {
		e.mu.Lock()
		defer e.mu.Unlock()
		return len(e.mu.domains) == 1
	})
	two := memory(4096)
	slow.Go(func() { require.NoError(t, e.AddRegion(1, 2, two)) })
	slow.Go(func() { e.RemoveRegion(1, 1) })
	_, err := e.domain(2, "fake")
	require.NoError(t, err, "other namespaces must not be blocked")
	require.NoError(t, e.AddRegion(2, 1, memory(4096)))
	require.Equal(t, []rdma.RegionID{0, 1}, f.registered("namespace-2"))
	close(hold)
	slow.Wait()
	require.Equal(t, []rdma.RegionID{0, 2}, f.registered("namespace-1"))
	_, err = e.domain(1, "fake")
	require.NoError(t, err)
}

// Removing a region from a protection domain that has not been opened yet must not deadlock.
func TestRemoveRegionBeforeOpen(t *testing.T) {
	e, f, memory := newFakeExporter(t)
	d := newDomain(e, domainKey{1, "fake"}, e.targets[0], map[rdma.RegionID]*rdma.Memory{
		1: memory(4096), 2: memory(4096),
	})
	removed := make(chan error, 1)
	go func() { removed <- d.remove(1) }()
	testutil.Eventually(t, "removal to start", func() bool {
		d.mu.Lock()
		defer d.mu.Unlock()
		return d.mu.regions[1] == nil
	})
	require.NoError(t, d.open())
	require.NoError(t, <-removed)
	require.Equal(t, []rdma.RegionID{0, 2}, f.registered("namespace-1"))
}

// A node that cannot register even its control table has no protection domain to report the fault.
func TestFaultWithoutDomain(t *testing.T) {
	e, f, _ := newFakeExporter(t)
	f.refuse[rdma.ControlRegion] = rdma.ErrExhausted
	_, err := e.domain(1, "fake")
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.ErrorIs(t, e.fault("fake"), rdma.ErrExhausted)

	clear(f.refuse)
	_, err = e.domain(1, "fake")
	require.NoError(t, err)
	require.NoError(t, e.fault("fake"))
}

// pinningTarget is a fakeTarget that implements rdma.Pinning, like an RDMA device.
type pinningTarget struct {
	*fakeTarget
	pinErr error // returned by TryPin
}

func (t *pinningTarget) TryPin(uint64, rdma.MemoryOptions) error { return t.pinErr }

// AddRegion does not wait for memory registration on transports that pin memory. Failed
// registrations are retried in the background.
func TestBackgroundRegistration(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		e, f, memory := newFakeExporter(t)
		nic := &pinningTarget{fakeTarget: newFakeTarget()}
		e.targets = append(e.targets, newTarget("nic", nic))
		require.NoError(t, e.AddRegion(1, 1, memory(4096)))
		_, err := e.domain(1, "fake")
		require.NoError(t, err)
		slow, err := e.domain(1, "nic")
		require.NoError(t, err)
		testutil.Eventually(t, "region 1 to be registered", func() bool { return len(slow.regions(nil)) == 2 })

		hold := make(chan struct{})
		nic.mu.Lock()
		nic.hold["namespace-1"] = hold
		nic.refuse[5] = rdma.ErrExhausted
		nic.mu.Unlock()
		for id := range rdma.RegionID(2*maxRegistrations) + 2 {
			require.NoError(t, e.AddRegion(1, id+2, memory(4096)))
		}
		require.Len(t, f.registered("namespace-1"), 2*maxRegistrations+4, "non-pinning transport")
		require.Len(t, slow.regions(nil), 2)
		require.Equal(t, regionCounts{registered: 2, pending: 2*maxRegistrations + 2}, e.regionCounts()["nic"])
		synctest.Wait()
		require.Len(t, e.targets[1].slots, maxRegistrations)
		// RemoveRegion waits if the region's registration is running, and cancels it if it is still
		// queued.
		var gone sync.WaitGroup
		gone.Go(func() { e.RemoveRegion(1, 2) })
		gone.Go(func() { e.RemoveRegion(1, 3) })
		close(hold)
		gone.Wait()
		want := regionCounts{registered: 2*maxRegistrations + 1, failed: 1}
		testutil.Eventually(t, "all registrations to finish", func() bool { return e.regionCounts()["nic"] == want })
		require.NotContains(t, nic.registered("namespace-1"), rdma.RegionID(2))
		require.NotContains(t, nic.registered("namespace-1"), rdma.RegionID(3))
		require.Empty(t, slow.regions([]uint32{5}))

		_, _, err = slow.accept(t.Context(), rdma.Peer{}, nil)
		require.ErrorIs(t, err, rdma.ErrExhausted, "clients must take the next transport")

		// The first retry fails and the second succeeds.
		e.retry()
		testutil.Eventually(t, "the retry to finish", func() bool {
			slow.mu.Lock()
			defer slow.mu.Unlock()
			return !slow.mu.retrying
		})
		require.Equal(t, want, e.regionCounts()["nic"])
		nic.mu.Lock()
		delete(nic.refuse, 5)
		nic.mu.Unlock()
		e.retry()
		testutil.Eventually(t, "region 5 to be registered", func() bool { return len(slow.regions([]uint32{5})) == 1 })
		require.NoError(t, e.fault("nic"))
		e.RemoveRegion(1, 5)
		require.NotContains(t, nic.registered("namespace-1"), rdma.RegionID(5))

		// Removing the region that has failed ends the fault too.
		nic.mu.Lock()
		nic.refuse[99] = rdma.ErrExhausted
		nic.mu.Unlock()
		require.NoError(t, e.AddRegion(1, 99, memory(4096)))
		synctest.Wait()
		require.ErrorIs(t, e.fault("nic"), rdma.ErrExhausted)
		e.RemoveRegion(1, 99)
		require.NoError(t, e.fault("nic"))
	})
}

// Close cancels the memory registrations that have not started yet.
func TestCloseWithQueuedRegistrations(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		e, _, memory := newFakeExporter(t)
		nic := &pinningTarget{fakeTarget: newFakeTarget()}
		e.targets = []*target{newTarget("nic", nic)}
		_, err := e.domain(1, "nic")
		require.NoError(t, err)
		hold := make(chan struct{})
		nic.mu.Lock()
		nic.hold["namespace-1"] = hold
		nic.mu.Unlock()
		for id := range rdma.RegionID(3 * maxRegistrations) {
			require.NoError(t, e.AddRegion(1, id+1, memory(4096)))
		}
		synctest.Wait()
		require.Len(t, e.targets[0].slots, maxRegistrations)
		stopped := make(chan error)
		go func() { stopped <- e.Close() }()
		synctest.Wait()
		close(hold)
		require.NoError(t, <-stopped)
		require.True(t, nic.closed)
		require.Len(t, nic.registered("namespace-1"), 1+maxRegistrations)
		require.NoError(t, e.AddRegion(1, 100, memory(4096)), "adding a region after close must be harmless")
		_, err = e.domain(2, "nic")
		require.ErrorIs(t, err, rdma.ErrClosed)
	})
}

// Key rotation replaces a protection domain with a new one that has the same regions. A concurrent
// RemoveRegion waits until the old domain is closed.
func TestRotateKeys(t *testing.T) {
	e, f, memory := newFakeExporter(t)
	require.NoError(t, e.AddRegion(1, 1, memory(4096)))
	before, err := e.domain(1, "fake")
	require.NoError(t, err)
	other, err := e.domain(2, "fake")
	require.NoError(t, err)
	old := f.domains["namespace-1"]
	require.NoError(t, e.RotateKeys(1))
	require.True(t, old.closed)
	require.True(t, before.isClosed())
	require.Empty(t, before.regions(nil))
	require.False(t, other.isClosed())
	require.NoError(t, before.add(2, memory(4096)), "adding a region after close must be harmless")
	require.NoError(t, e.AddRegion(1, 2, memory(4096)))
	after, err := e.domain(1, "fake")
	require.NoError(t, err)
	require.NotSame(t, before, after)
	require.Equal(t, []rdma.RegionID{0, 1, 2}, f.registered("namespace-1"))
	require.NoError(t, e.RotateKeys(7), "rotating a namespace without domains must succeed")

	release := make(chan struct{})
	f.mu.Lock()
	f.domains["namespace-1"].closing = release
	f.mu.Unlock()
	var rotated, gone sync.WaitGroup
	rotated.Go(func() { require.NoError(t, e.RotateKeys(1)) })
	testutil.Eventually(t, "rotation to start", after.isClosed)
	freed := false
	gone.Go(func() {
		e.RemoveRegion(1, 1)
		f.mu.Lock()
		defer f.mu.Unlock()
		freed = true
	})
	_, err = e.domain(1, "fake")
	require.NoError(t, err, "a new domain must be available during rotation")
	f.mu.Lock()
	require.False(t, freed, "RemoveRegion returned while the memory was registered")
	f.mu.Unlock()
	close(release)
	gone.Wait()
	rotated.Wait()
	e.mu.Lock()
	defer e.mu.Unlock()
	require.Empty(t, e.mu.retired)
}

type changingDomain struct {
	*fakeDomain
	attr func(rdma.RegionID) ([]byte, error)
}

func (d changingDomain) Attr(id rdma.RegionID) ([]byte, error) { return d.attr(id) }

// If a transport's region descriptors can change, they are fetched again on every request.
// Unreadable regions are omitted.
func TestDynamicAttrs(t *testing.T) {
	e, f, _ := newFakeExporter(t)
	d, err := e.domain(1, "fake")
	require.NoError(t, err)
	require.Equal(t, []byte{0}, d.regions(nil)[0].GetAttr())
	attr, problem := []byte("second"), error(nil)
	d.Domain = changingDomain{f.domains["namespace-1"], func(rdma.RegionID) ([]byte, error) { return attr, problem }}
	require.Equal(t, attr, d.regions([]uint32{0})[0].GetAttr())
	problem = rdma.ErrExhausted
	require.Empty(t, d.regions(nil))
	problem = nil
	require.Len(t, d.regions(nil), 1)
}

// fakeProvider returns a fixed target or error.
type fakeProvider struct {
	rdma.Provider
	name   string
	target rdma.Target
	err    error
}

func (p fakeProvider) Name() string                                     { return p.name }
func (p fakeProvider) NewTarget(rdma.TargetConfig) (rdma.Target, error) { return p.target, p.err }

// Open skips unsupported transports, but fails if one is misconfigured or required RDMA is missing.
func TestExporterOpen(t *testing.T) {
	plain := fakeProvider{name: "plain", target: &fakeTarget{}}
	missing := fakeProvider{name: "nic", err: fmt.Errorf("%w: no device", rdma.ErrUnsupported)}
	wrong := fakeProvider{name: "nic", err: errors.New("address in use")}
	nic := func(pinErr error) fakeProvider {
		return fakeProvider{name: "nic", target: &pinningTarget{fakeTarget: &fakeTarget{}, pinErr: pinErr}}
	}
	tight := fmt.Errorf("%w: have 8 MiB, need 64 MiB", rdma.ErrExhausted)
	for _, tc := range []struct {
		name      string
		providers []rdma.Provider
		byDefault bool
		require   bool
		err       string // substring of the expected error, if any
		log       string // substring of the expected log output
		names     []string
	}{
		{
			name: "all available", providers: []rdma.Provider{plain, nic(nil)},
			names: []string{"plain", "nic"},
		},
		{
			name: "required and available", providers: []rdma.Provider{plain, nic(nil)}, require: true,
			names: []string{"plain", "nic"},
		},
		{
			name: "no device", providers: []rdma.Provider{plain, missing},
			log: "level=WARN", names: []string{"plain"},
		},
		{
			name: "no device, default transports", providers: []rdma.Provider{plain, missing}, byDefault: true,
			log: "level=INFO", names: []string{"plain"},
		},
		{
			name:      "no device, required",
			providers: []rdma.Provider{plain, missing},
			byDefault: true,
			require:   true,
			err:       "no device",
		},
		{
			name: "not configured, required", providers: []rdma.Provider{plain}, require: true,
			err: "--transports",
		},
		{name: "misconfigured", providers: []rdma.Provider{plain, wrong}, err: "address in use"},
		{
			name: "pin limit too low", providers: []rdma.Provider{plain, nic(tight)},
			names: []string{"plain", "nic"},
		},
		{
			name: "pin limit too low, required", providers: []rdma.Provider{plain, nic(tight)}, require: true,
			err: "have 8 MiB, need 64 MiB",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			out := &syncBuffer{}
			e := NewExporter(ExporterConfig{
				Logger:     slog.New(slog.NewTextHandler(out, nil)),
				ArenaBytes: 64 << 20, Providers: tc.providers,
				TransportsByDefault: tc.byDefault, RequireRDMA: tc.require,
			})
			err := e.Open(t.Context(), 1)
			if tc.err != "" {
				require.ErrorContains(t, err, tc.err)
			} else {
				require.NoError(t, err)
				require.Equal(t, tc.names, e.Transports())
			}
			require.Contains(t, out.String(), tc.log)
			require.NoError(t, e.Close())
		})
	}
}

// lateTarget is an RDMA transport whose only port comes up at the given time.
type lateTarget struct {
	*pinningTarget
	up time.Time
}

func (t lateTarget) Ports() []rdma.Port {
	if time.Now().Before(t.up) {
		return []rdma.Port{{Device: "nic0", Number: 1, State: rdma.PortUnavailable, Reason: "down"}}
	}
	return []rdma.Port{{Device: "nic0", Number: 1}}
}

func TestOpenWaitsForLink(t *testing.T) {
	const soon, late = 10 * time.Second, time.Hour
	for name, tc := range map[string]struct {
		require              bool
		upAfter, cancelAfter time.Duration
		wantWait             time.Duration
		wantErr              string
	}{
		"not required":  {upAfter: late, cancelAfter: late},
		"link comes up": {require: true, upAfter: soon, cancelAfter: late, wantWait: soon},
		"link stays down": {
			require:     true,
			upAfter:     late,
			cancelAfter: late,
			wantWait:    linkTimeout,
			wantErr:     "nic0 port 1: down",
		},
		"node is stopped": {require: true, upAfter: late, cancelAfter: soon, wantWait: soon, wantErr: "deadline"},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				start := time.Now()
				nic := lateTarget{pinningTarget: &pinningTarget{fakeTarget: &fakeTarget{}}, up: start.Add(tc.upAfter)}
				e := NewExporter(ExporterConfig{
					Providers:   []rdma.Provider{fakeProvider{name: "nic", target: nic}},
					RequireRDMA: tc.require,
					Clock:       clock.System,
					Logger:      slog.New(slog.DiscardHandler),
				})
				ctx, cancel := context.WithTimeout(t.Context(), tc.cancelAfter)
				defer cancel()
				if err := e.Open(ctx, 1); tc.wantErr == "" {
					require.NoError(t, err)
				} else {
					require.ErrorContains(t, err, tc.wantErr)
				}
				require.Equal(t, tc.wantWait, time.Since(start))
				require.NoError(t, e.Close())
			})
		})
	}
}

// resettingTarget is a fakeTarget whose domains report that they are closed once done is.
type resettingTarget struct {
	*fakeTarget
	done chan struct{}
}

func (t *resettingTarget) NewDomain(name string) (rdma.Domain, error) {
	d, err := t.fakeTarget.NewDomain(name)
	return selfClosingDomain{d, t.done}, err
}

type selfClosingDomain struct {
	rdma.Domain
	done chan struct{}
}

func (d selfClosingDomain) Done() <-chan struct{} { return d.done }

// A domain that its transport has closed is replaced by one with the same regions.
func TestDomainClosedByTransport(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		e, f, memory := newFakeExporter(t)
		nic := &resettingTarget{fakeTarget: f, done: make(chan struct{})}
		e.targets = []*target{newTarget("nic", nic)}
		require.NoError(t, e.AddRegion(1, 1, memory(4096)))
		before, err := e.domain(1, "nic")
		require.NoError(t, err)

		close(nic.done)
		nic.done = make(chan struct{})
		synctest.Wait()
		after, err := e.domain(1, "nic")
		require.NoError(t, err)
		require.True(t, before.isClosed())
		require.Len(t, after.regions(nil), 2)
		require.NoError(t, e.Close())
	})
}

// Failed handshakes on the read port cannot flood the log.
func TestBadHandshakesDoNotFillTheLog(t *testing.T) {
	out := &syncBuffer{}
	e := NewExporter(ExporterConfig{
		Logger:    slog.New(slog.NewTextHandler(out, nil)),
		Providers: []rdma.Provider{tcp.Provider{ListenAddr: "127.0.0.1:0"}},
	})
	require.NoError(t, e.Open(t.Context(), 1))
	_, addr, ok := strings.Cut(out.String(), "addr=")
	require.True(t, ok)
	addr, _, _ = strings.Cut(addr, " ")
	for range 5 * logutil.Burst {
		c, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		_, err = c.Write(bytes.Repeat([]byte("GET / "), 100))
		require.NoError(t, err)
		_, err = c.Read(make([]byte, 1))
		require.Error(t, err, "the target must close the connection")
		require.NoError(t, c.Close())
	}
	require.NoError(t, e.Close())
	require.Equal(t, logutil.Burst, strings.Count(out.String(), `msg="handshake failed"`))
}

// syncBuffer is a buffer that is safe for concurrent use.
type syncBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

func (s *syncBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}

// Reusing a region's ID ends the connections that may know the old region, and no others.
func TestRegionIDReused(t *testing.T) {
	for _, p := range []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}} {
		t.Run(p.Name(), func(t *testing.T) {
			memory := func(size uint64, last byte) *rdma.Memory {
				m, err := rdma.AllocMemory("test", size, rdma.MemoryOptions{Shareable: true})
				require.NoError(t, err)
				t.Cleanup(func() { require.NoError(t, m.Free()) })
				m.Bytes()[size-1] = last
				return m
			}
			const small, large = 64 << 10, 128 << 10
			e := NewExporter(ExporterConfig{Providers: []rdma.Provider{p}, BootID: 1, Logger: slog.New(slog.DiscardHandler)})
			defer e.Close()
			require.NoError(t, e.Open(t.Context(), 1))
			e.SetControl(memory(small, 0))
			initiator, err := p.NewInitiator(rdma.InitiatorConfig{})
			require.NoError(t, err)
			defer initiator.Close()
			connect := func(namespace uint32) rdma.Conn {
				d, err := e.domain(namespace, p.Name())
				require.NoError(t, err)
				accept := func(ctx context.Context, offer []byte) ([]byte, error) {
					answer, _, err := e.accept(ctx, d, &session{id: "test"}, offer)
					return answer, err
				}
				c, err := rdma.Connect(t.Context(), initiator, rdma.Remote{Accept: accept})
				require.NoError(t, err)
				for _, r := range d.regions(nil) {
					require.NoError(t, c.AddRegion(rdma.RegionID(r.GetId()), r.GetLength(), r.GetAttr()))
				}
				return c
			}
			// last returns the last byte of a region of the given size, or nil if the READ fails.
			last := func(c rdma.Conn, id rdma.RegionID, size uint64) []byte {
				b := &rdma.Batch{Reads: []rdma.Read{{Region: id, Offset: size - 1, Dst: make([]byte, 1)}}}
				b.Reset()
				c.Post(b)
				require.True(t, b.Wait(t.Context(), testutil.WaitTimeout))
				if b.Err() != nil {
					return nil
				}
				return b.Reads[0].Dst
			}

			require.NoError(t, e.AddRegion(1, 1, memory(small, 'a')))
			require.NoError(t, e.AddRegion(1, 2, memory(small, 'b')))
			require.NoError(t, e.AddRegion(2, 1, memory(small, 'c')))
			old, tenant := connect(1), connect(2)
			e.RemoveRegion(1, 1)
			require.NoError(t, e.AddRegion(1, 3, memory(small, 'd')))
			require.Equal(t, []byte("b"), last(old, 2, small), "a new ID ends no connection")
			e.RemoveRegion(1, 2)

			require.NoError(t, e.AddRegion(1, 1, memory(large, 'e')))
			require.Nil(t, last(old, 1, small))
			require.Nil(t, last(old, rdma.ControlRegion, small))
			require.Equal(t, []byte("c"), last(tenant, 1, small))

			renewed := connect(1)
			require.NoError(t, e.AddRegion(1, 2, memory(small, 'f')))
			require.Equal(t, []byte("e"), last(renewed, 1, large), "this connection never knew the old region 2")
		})
	}
}
