//go:build cgo && !rdmaguest

package verbs

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// prompt notices changes and retries without noticeable delay.
var prompt = Provider{RescanInterval: 5 * time.Millisecond}

// awaitPort waits until the port of a target or initiator is unavailable for the given reason, or is
// used if that is empty.
func awaitPort(t *testing.T, side any, port int, reason string) {
	t.Helper()
	testutil.Eventually(t, "state of the port: "+reason, func() bool {
		p := side.(rdma.PortReporter).Ports()[port]
		if reason == "" {
			return p.State == rdma.PortUsed
		}
		return p.State == rdma.PortUnavailable && strings.Contains(p.Reason, reason)
	})
}

// requireAllRailsCarry checks that a large read of the region uses every rail.
func requireAllRailsCarry(t *testing.T, c *conn, id rdma.RegionID, dst []byte) {
	t.Helper()
	before := c.Rails()
	b := &rdma.Batch{Reads: []rdma.Read{{Region: id, Dst: dst}}}
	testutil.Eventually(t, "every rail to carry data", func() bool {
		b.Reset()
		c.Post(b)
		require.True(t, b.Wait(t.Context(), waitTimeout))
		require.NoError(t, b.Err())
		for i, r := range c.Rails() {
			if r.Bytes == before[i].Bytes {
				return false
			}
		}
		return true
	})
}

// Both sides start before any link is up, and use each port once it is.
func testLatePorts(t *testing.T, fake *fakeverbs.Host) {
	const size = 1 << 20
	fake.Reset(fakeverbs.Port{Down: true, PKeys: []uint16{0xffff, 0x8001}}, fakeverbs.Port{Ethernet: true, Down: true})
	p := &pair{t: t, rig: newRig(t, Provider{Devices: []string{"fake0", "fake1"}, PKey: 0x8001}, Provider{})}
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(size)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()
	_, err = p.rig.Target.NewDomain("early")
	require.ErrorIs(t, err, rdma.ErrUnsupported)
	require.ErrorContains(t, err, "fake1 port 1: state is down")
	_, err = p.rig.Initiator.Prepare(t.Context())
	require.ErrorIs(t, err, rdma.ErrUnsupported)

	fake.SetActive(1, true)
	awaitPort(t, p.rig.Target, 1, "")
	awaitPort(t, p.rig.Initiator, 1, "")
	p.expose(size)
	c, _ := p.connect()
	require.NoError(t, p.read(c, sink.Bytes(), 0))
	require.Zero(t, fake.Device(0).Pages.Load(), "a device without a link must not take locked memory")

	fake.SetActive(0, true)
	awaitRails(t, c, 2)
	testutil.Eventually(t, "direct READs on both rails", func() bool {
		before := fake.Counters().BouncedBytes
		requireAllRailsCarry(t, c, pairRegion, sink.Bytes())
		return fake.Counters().BouncedBytes == before
	})
}

// Nothing waits while a late device registers the node's memory.
func testSlowRegistration(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{}, fakeverbs.Port{Network: 1, Down: true})
	p := newPair(t, Provider{}, Provider{}, 1<<20)
	late := fake.Device(1)
	late.RegisterNanosPerMiB.Store(int64(time.Hour))
	defer late.RegisterNanosPerMiB.Store(0)
	fake.SetActive(1, true)
	testutil.Eventually(t, "the registration to start", func() bool { return late.Delayed.Load() > 0 })
	awaitPort(t, p.rig.Target, 1, "still registering")

	c, _ := p.connect()
	const added = pairRegion + 1
	attr, err := p.domain.Register(added, p.mem)
	require.NoError(t, err)
	require.NoError(t, c.AddRegion(added, p.mem.Size(), attr))
	require.NoError(t, p.read(c, make([]byte, 64), 0))

	late.RegisterNanosPerMiB.Store(0)
	awaitRails(t, c, 2)
	requireAllRailsCarry(t, c, added, make([]byte, 1<<20))
}

// A device that refuses a region is left out until a retry succeeds.
func testRefusedRegion(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Rails(2)...)
	p := newPair(t, prompt, prompt, 1<<20)
	c, _ := p.connect()
	awaitRails(t, c, 2)
	fill := func(device int) { fake.Device(device).MaxPages.Store(fake.Device(device).Pages.Load()) }

	fill(1)
	const added = pairRegion + 1
	attr, err := p.domain.Register(added, p.mem)
	require.NoError(t, err)
	awaitPort(t, p.rig.Target, 1, "failed to register")
	require.True(t, p.rig.Target.(rdma.PortReporter).Ports()[1].LacksMemory)
	require.NoError(t, c.AddRegion(added, p.mem.Size(), attr))
	require.Equal(t, "fake0", awaitRails(t, c, 1)[0].Device)

	fill(0)
	_, err = p.domain.Register(added+1, p.mem)
	require.ErrorIs(t, err, rdma.ErrExhausted)
	awaitPort(t, p.rig.Target, 0, "")

	fake.Device(0).MaxPages.Store(0)
	fake.Device(1).MaxPages.Store(0)
	awaitPort(t, p.rig.Target, 1, "")
	awaitRails(t, c, 2)
	requireAllRailsCarry(t, c, added, make([]byte, 1<<20))
}

// A limit on locked memory that is too low for all devices costs only as many as it must.
func testSharedMemlock(t *testing.T, fake *fakeverbs.Host) {
	const devices, size, limit = 4, 16 << 20, 10 * 16 << 20
	fake.Reset(fakeverbs.Rails(devices)...)
	var soft atomic.Int64
	setLimit := func(bytes int64) {
		fake.SetMaxPages(bytes / fakeverbs.PageBytes)
		soft.Store(bytes)
	}
	currentMemlock = func() Memlock {
		m := Memlock{Soft: soft.Load()}
		for i := range devices {
			m.Pinned += fake.Device(i).Pages.Load() * fakeverbs.PageBytes
		}
		return m
	}
	t.Cleanup(func() { currentMemlock = memlock })
	setLimit(limit + size/2) // the client shares the host
	p := newPair(t, prompt, prompt, size)
	c, _ := p.connect()
	awaitRails(t, c, devices)
	for id := range rdma.RegionID(limit/size - 1) {
		_, err := p.domain.Register(pairRegion+1+id, p.mem)
		require.NoError(t, err)
	}
	_, err := p.domain.Register(pairRegion+limit/size, p.mem)
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.NoError(t, rdma.CheckPorts(p.rig.Target.(rdma.PortReporter).Ports()))
	awaitRails(t, c, 1)
	require.NoError(t, p.read(c, make([]byte, 64), 0))

	setLimit(2 * devices * limit)
	for port := range devices {
		awaitPort(t, p.rig.Target, port, "")
	}
	awaitRails(t, c, devices) // which need the devices' new keys
	requireAllRailsCarry(t, c, pairRegion, make([]byte, 1<<20))
}

// A client that has taken all the sinks that it can get is still able to connect.
func testSinksLeaveHeadroom(t *testing.T, fake *fakeverbs.Host) {
	const devices, size, limit = 2, 1 << 20, 16 << 20
	fake.Reset(fakeverbs.Rails(devices)...)
	fake.SetMaxPages(limit / fakeverbs.PageBytes)
	currentMemlock = func() Memlock {
		pages := fake.Device(0).Pages.Load() + fake.Device(1).Pages.Load()
		return Memlock{Soft: limit, Pinned: pages * fakeverbs.PageBytes}
	}
	t.Cleanup(func() { currentMemlock = memlock })
	p := newPair(t, prompt, prompt, size)
	for sinks := 0; ; sinks++ {
		sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(size)
		if err != nil {
			require.ErrorIs(t, err, rdma.ErrExhausted)
			require.NotZero(t, sinks)
			break
		}
		t.Cleanup(func() { require.NoError(t, sink.Free()) })
	}
	c, _ := p.connect()
	awaitRails(t, c, devices)
}

// All devices register a caller's memory at once, and it counts against the limit before they have finished.
func testSinkRegistrationInProgress(t *testing.T, fake *fakeverbs.Host) {
	const size = 1 << 20
	const limit = 3 * size * fakeDevices // half of it holds one sink, but not two
	currentMemlock = func() Memlock { return Memlock{Soft: limit} }
	t.Cleanup(func() { currentMemlock = memlock })
	allocator := newPair(t, prompt, prompt, size).rig.Initiator.(rdma.Allocator)
	mem, err := rdma.AllocMemory("test", 2*size, rdma.MemoryOptions{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, mem.Free()) })
	results := make(chan error, 2)
	register := func(b []byte) {
		sink, err := allocator.RegisterSink(b)
		if err == nil {
			err = sink.Free()
		}
		results <- err
	}
	setDelay := func(d time.Duration) {
		for i := range fakeDevices {
			fake.Device(i).RegisterNanosPerMiB.Store(int64(d))
		}
	}
	setDelay(time.Hour)
	defer setDelay(0)

	go register(mem.Bytes()[:size])
	for i := range fakeDevices {
		testutil.Eventually(t, "each device to start", func() bool { return fake.Device(i).Delayed.Load() > 0 })
	}
	go register(mem.Bytes()[size:])
	testutil.Eventually(t, "the second sink to be refused", func() bool { return len(results) > 0 })
	require.ErrorIs(t, <-results, rdma.ErrExhausted)

	setDelay(0)
	require.NoError(t, <-results)
	register(mem.Bytes()[size:])
	require.NoError(t, <-results, "the first sink has left its room")
}

// A device that carries no rail comes and goes, and no read notices.
func testIdleDeviceVanishes(t *testing.T, fake *fakeverbs.Host) {
	for name, test := range map[string]struct {
		idle          fakeverbs.Port
		clientDevices []string
	}{
		"slow front-end adapter": {idle: fakeverbs.Port{Ethernet: true, Gbps: 40}},
		"without a link":         {idle: fakeverbs.Port{Network: 1, Down: true}},
		"without a partner":      {idle: fakeverbs.Port{Network: 1}, clientDevices: []string{"fake0"}},
	} {
		t.Run(name, func(t *testing.T) {
			fake.Reset(fakeverbs.Port{}, test.idle)
			client := prompt
			client.Devices = test.clientDevices
			p := newPair(t, prompt, client, 1<<20)
			c, _ := p.connect()
			first := c.firstRail()
			stop := p.load(c, 2)
			testutil.Eventually(t, "load", func() bool { return first.completions.Load() > 50 })
			isClosed := func() bool {
				return strings.Contains(p.rig.Target.(rdma.PortReporter).Ports()[1].Reason, "cannot be opened")
			}
			for range 3 {
				fake.RemoveDevice(1)
				testutil.Eventually(t, "the device to be closed", isClosed)
				testutil.Eventually(t, "its memory to be released", func() bool { return fake.Device(1).Pages.Load() == 0 })
				fake.RestoreDevice(1)
				testutil.Eventually(t, "the device to be opened", func() bool { return !isClosed() })
			}
			_, errs := stop()
			require.Empty(t, errs)
			require.NoError(t, p.read(c, make([]byte, 64), 0))
			require.Equal(t, []*rail{first}, c.allRails())
		})
	}
}

// A device that carries a rail costs only that rail, which returns with the device.
func testDeviceVanishes(t *testing.T, fake *fakeverbs.Host) {
	const size = 1 << 20
	fake.Reset(fakeverbs.Rails(2)...)
	p := newPair(t, prompt, prompt, size)
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(size)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()
	c, _ := p.connect()
	awaitRails(t, c, 2)
	stop := p.load(c, 2)

	fake.RemoveDevice(0)
	awaitPort(t, p.rig.Target, 0, "cannot be opened")
	awaitPort(t, p.rig.Initiator, 0, "cannot be opened")
	require.Equal(t, "fake1", awaitRails(t, c, 1)[0].Device)
	testutil.Eventually(t, "its memory to be released", func() bool { return fake.Device(0).Pages.Load() == 0 })

	// The device has new remote keys now. A READ with an old one would end the connection.
	fake.RestoreDevice(0)
	awaitRails(t, c, 2)
	testutil.Eventually(t, "the sink to be registered again", func() bool {
		_, isRegistered := c.in.sinkOf(sink.Bytes()).lkey(0)
		return isRegistered
	})
	requireAllRailsCarry(t, c, pairRegion, sink.Bytes())
	_, errs := stop()
	require.Empty(t, errs)
}

// A domain and its connections end with their last device.
func testLastDeviceVanishes(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{})
	p := newPair(t, prompt, prompt, 1<<20)
	c, ep := p.connect()
	stop := p.load(c, 2)

	fake.RemoveDevice(0)
	<-c.Done()
	<-ep.Done()
	<-p.domain.(rdma.SelfClosing).Done()
	_, errs := stop()
	for _, err := range append(errs, c.Err()) {
		require.ErrorIs(t, err, rdma.ErrConnLost)
	}
	require.NoError(t, p.domain.Deregister(pairRegion))
	awaitPort(t, p.rig.Target, 0, "cannot be opened")
	awaitPort(t, p.rig.Initiator, 0, "cannot be opened")

	fake.RestoreDevice(0)
	awaitPort(t, p.rig.Target, 0, "")
	awaitPort(t, p.rig.Initiator, 0, "")
	p.newDomain()
	c, _ = p.connect()
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}

// A device can be closed at any point of a handshake or a registration. TestFakeDevices then checks
// that none of its objects was left behind.
func testDeviceVanishesWhileBusy(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Rails(2)...)
	fake.Device(1).CommandNanos.Store(int64(time.Millisecond))
	p := newPair(t, prompt, prompt, 1<<20)
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	repeat := func(step func() error) {
		wg.Go(func() {
			for ctx.Err() == nil && assert.NoError(t, step()) {
			}
		})
	}
	repeat(func() error {
		c, _, err := p.dial()
		if err != nil {
			return nil // the first rail, or the descriptor, was on the lost device
		}
		return c.Close()
	})
	repeat(func() error {
		if _, err := p.domain.Register(pairRegion+1, p.mem); err != nil {
			return err
		}
		return p.domain.Deregister(pairRegion + 1)
	})
	repeat(func() error {
		sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(4096)
		if err != nil {
			return err
		}
		return sink.Free()
	})
	for range 10 {
		fake.RemoveDevice(1)
		awaitPort(t, p.rig.Target, 1, "cannot be opened")
		awaitPort(t, p.rig.Initiator, 1, "cannot be opened")
		fake.RestoreDevice(1)
		awaitPort(t, p.rig.Target, 1, "")
		awaitPort(t, p.rig.Initiator, 1, "")
	}
}

// A node says why it does not use a device that has only relaxed ordering. A client can use it.
func testRelaxedOnly(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{}, fakeverbs.Port{})
	fake.Device(0).RejectStrict.Store(1)
	relaxedOnly := Provider{Devices: []string{"fake0"}}
	_, err := relaxedOnly.NewTarget(rdma.TargetConfig{})
	require.ErrorIs(t, err, rdma.ErrUnsupported)
	require.ErrorContains(t, err, "only with relaxed ordering")
	devices := Provider{}.Discover().Devices
	require.True(t, devices[0].RelaxedOnly)
	require.False(t, devices[1].RelaxedOnly)

	p := newPair(t, Provider{}, relaxedOnly, 4096)
	awaitPort(t, p.rig.Target, 0, "only with relaxed ordering")
	c, _ := p.connect()
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}

// The error of a failed READ has the vendor's code, whether the node has refused it or never
// answered.
func testVendorError(t *testing.T, fake *fakeverbs.Host) {
	want := fmt.Sprintf("vendor error %#x", fakeverbs.VendorError)
	fake.Reset(fakeverbs.Port{})
	p := newPair(t, Provider{}, Provider{}, 4096)
	unanswered, _ := p.connect()
	refused, _ := p.connect()

	fake.Port(0).Silent.Store(1)
	err := p.read(unanswered, make([]byte, 64), 0)
	require.ErrorIs(t, err, rdma.ErrConnLost)
	require.ErrorContains(t, err, want)

	fake.Port(0).Silent.Store(0)
	require.NoError(t, p.domain.Deregister(pairRegion))
	err = p.read(refused, make([]byte, 64), 0)
	require.ErrorIs(t, err, rdma.ErrAccess)
	require.ErrorContains(t, err, want)
	<-refused.Done()
	require.ErrorContains(t, refused.Err(), want)
}

// With the setting from the guide, a client on a host with two InfiniBand fabrics tries no port
// that cannot reach the node. Without the setting, it does.
func testSeparateFabrics(t *testing.T, fake *fakeverbs.Host) {
	guide, err := os.ReadFile("../../docs/operating/rdma.md")
	require.NoError(t, err)
	setting := regexp.MustCompile(`(?m)^export (KVD_RDMA_\w+)=(\S+)`).FindStringSubmatch(string(guide))
	require.NotNil(t, setting, "the guide has no setting")

	// The ports 0 to 4 are the client's, and the node has only a port on the storage fabric.
	compute := fakeverbs.Port{Network: 0}
	storage := fakeverbs.Port{Network: 1}
	fake.Reset(compute, compute, compute, compute, storage, storage)
	node := Provider{Devices: []string{"fake5"}}
	// Each client chooses at random among pairs that look alike, so one in five guesses right.
	const clients = 20
	anyGuessesWrong := func() bool {
		for range clients {
			client, err := FromEnv()
			require.NoError(t, err)
			client.DenyDevices = node.Devices
			c, _ := newPair(t, node, client, 4096).connect()
			if c.AwaitRails(t.Context()) != nil {
				return true
			}
		}
		return false
	}
	require.True(t, anyGuessesWrong())
	t.Setenv(setting[1], strings.ReplaceAll(setting[2], "mlx5_", "fake"))
	require.False(t, anyGuessesWrong())
}

func testImpossibleSettings(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{Ethernet: true, Down: true})
	require.NoError(t, Provider{GIDIndexes: []int{5}}.CheckHost())
	for _, p := range []Provider{{Devices: []string{"mlx5_0"}}, {PKey: 0x8001}, {GIDIndexes: []int{4095}}, {Port: 2}} {
		require.ErrorIs(t, p.CheckHost(), ErrSettings)
		_, err := p.NewTarget(rdma.TargetConfig{})
		require.ErrorIs(t, err, ErrSettings)
		require.NotErrorIs(t, err, rdma.ErrUnsupported, "the node would start without RDMA")
	}
	_, err := Provider{DenyDevices: []string{"*"}}.NewTarget(rdma.TargetConfig{})
	require.ErrorIs(t, err, rdma.ErrUnsupported)
}

// Offers from addresses that cannot be resolved do not hold up other clients.
func testUnreachableClients(t *testing.T, fake *fakeverbs.Host) {
	const offers = 4 * maxCreations
	fake.Reset(fakeverbs.Port{Ethernet: true})
	p := newPair(t, Provider{AcceptTimeout: time.Hour}, Provider{}, 4096)
	device := fake.Device(0)
	device.Unresolved.Store(1)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer device.Unresolved.Store(0)
	for i := range byte(offers) {
		b, _, err := p.domain.Accept(t.Context(), rdma.Peer{}, offer{}.encode())
		require.NoError(t, err)
		a, err := decodeAnswer(b)
		require.NoError(t, err)
		o := railOffer{token: a.token, serial: 1, port: 1, side: side{mtu: ibv.MTU1024, depth: 1, addr: ibv.GID{1, i}}}
		wg.Go(func() { _, _, _ = p.domain.Accept(context.Background(), rdma.Peer{}, o.encode()) })
	}
	testutil.Eventually(t, "all offers to be resolving", func() bool { return device.Delayed.Load() == offers })

	device.Unresolved.Store(-1)
	other, _ := p.connect()
	require.NoError(t, p.read(other, make([]byte, 64), 0))
	require.EqualValues(t, offers, device.Delayed.Load())
}

// One connection cannot take all of a device's handshakes.
func testOfferFlood(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{Ethernet: true})
	p := newPair(t, Provider{AcceptTimeout: time.Hour}, Provider{}, 4096)
	b, _, err := p.domain.Accept(t.Context(), rdma.Peer{}, offer{}.encode())
	require.NoError(t, err)
	a, err := decodeAnswer(b)
	require.NoError(t, err)
	send := func(ctx context.Context, serial byte) error {
		own := side{mtu: ibv.MTU1024, depth: 1, addr: ibv.GID{1, serial}}
		o := railOffer{token: a.token, serial: uint32(serial), port: 1, side: own}
		_, _, err := p.domain.Accept(ctx, rdma.Peer{}, o.encode())
		return err
	}
	device := fake.Device(0)
	device.Unresolved.Store(1)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer device.Unresolved.Store(0)
	wg.Go(func() { _ = send(context.Background(), 1) })
	testutil.Eventually(t, "the first offer to be resolving", func() bool { return device.Delayed.Load() == 1 })

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	require.ErrorIs(t, send(ctx, 2), rdma.ErrTimeout)
	require.EqualValues(t, 1, device.Delayed.Load())
}

// At MaxQueuePairs, newcomers are refused, and existing connections are not affected.
func testQueuePairLimit(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{})
	p := newPair(t, Provider{MaxQueuePairs: 1}, Provider{}, 4096)
	first, ep := p.connect()
	_, _, err := p.dial()
	require.ErrorIs(t, err, rdma.ErrExhausted)
	require.EqualValues(t, 1, p.rig.Target.Stats().Refused)
	require.NoError(t, p.read(first, make([]byte, 64), 0))

	require.NoError(t, first.Close())
	<-ep.Done()
	second, _ := p.connect()
	require.NoError(t, p.read(second, make([]byte, 64), 0))
}

// Spinning for a batch that does not arrive uses up the budget.
func testSlowBatches(t *testing.T, fake *fakeverbs.Host) {
	const spin = 50 * spinBurst
	fake.Reset(fakeverbs.Port{})
	p := newPair(t, Provider{}, Provider{SpinTime: spin}, 4096)
	c, _ := p.connect()
	fake.SetRetryTime(never)
	fake.Port(0).Silent.Store(1)
	b := &rdma.Batch{Reads: []rdma.Read{{Region: pairRegion, Dst: make([]byte, 64)}}}
	b.Reset()
	c.Post(b)
	start := time.Now()
	testutil.Eventually(t, "the budget to be spent", func() bool {
		require.False(t, b.Wait(t.Context(), spin+spin/10))
		return c.in.spins.spent(start)
	})
}
