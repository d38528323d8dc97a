//go:build cgo && !rdmaguest

package verbs

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fakeTests are the subtests of TestFakeDevices.
var fakeTests = []struct {
	name string
	run  func(*testing.T, *fakeverbs.Host)
}{
	{"Conformance", testConformance},
	{"SettingsComeFromNode", testSettingsComeFromNode},
	{"ChosenDevice", testChosenDevice},
	{"OtherPartner", testOtherPartner},
	{"SilentRail", testSilentRail},
	{"DeviceKeepsRetrying", testDeviceKeepsRetrying},
	{"UnresolvedRail", testUnresolvedRail},
	{"NoRailWorks", testNoRailWorks},
	{"RailLostAndRegained", testRailLostAndRegained},
	{"RailReplaced", testRailReplaced},
	{"SpareAfterOutage", testSpareAfterOutage},
	{"NoSparePort", testNoSparePort},
	{"StaleOffers", testStaleOffers},
	{"LatePorts", testLatePorts},
	{"SlowRegistration", testSlowRegistration},
	{"RefusedRegion", testRefusedRegion},
	{"SharedMemlock", testSharedMemlock},
	{"SinksLeaveHeadroom", testSinksLeaveHeadroom},
	{"SinkRegistrationInProgress", testSinkRegistrationInProgress},
	{"TryPin", testTryPin},
	{"IdleDeviceVanishes", testIdleDeviceVanishes},
	{"DeviceVanishes", testDeviceVanishes},
	{"LastDeviceVanishes", testLastDeviceVanishes},
	{"DeviceVanishesWhileBusy", testDeviceVanishesWhileBusy},
	{"RelaxedOnly", testRelaxedOnly},
	{"VendorError", testVendorError},
	{"SeparateFabrics", testSeparateFabrics},
	{"ImpossibleSettings", testImpossibleSettings},
	{"UnreachableClients", testUnreachableClients},
	{"OfferFlood", testOfferFlood},
	{"QueuePairLimit", testQueuePairLimit},
	{"SlowBatches", testSlowBatches},
	{"Striping", testStriping},
	{"NUMA", testNUMA},
	{"Poll", testPoll},
	{"Spinners", testSpinners},
	{"RelaxedOrdering", testRelaxedOrdering},
	{"Bouncing", testBouncing},
	{"256Nodes", test256Nodes},
}

const never = time.Minute

// awaitRails waits until c has n rails, checks that none crosses over, and returns them.
func awaitRails(t *testing.T, c *conn, n int) []rdma.Rail {
	t.Helper()
	var rails []rdma.Rail
	testutil.Eventually(t, fmt.Sprintf("%d rails", n), func() bool {
		rails = c.Rails()
		return len(rails) == n
	})
	for _, r := range rails {
		require.Equal(t, r.Device, r.RemoteDevice)
	}
	return rails
}

func deviceIndex(r rdma.Rail) int { return int(r.Device[len("fake")] - '0') }

// servedRails returns the number of the target's queue pairs.
func (p *pair) servedRails() (n int) {
	target := p.rig.Target.(*target)
	target.topo.RLock()
	defer target.topo.RUnlock()
	for _, tn := range target.topo.nics {
		tn.mu.Lock()
		n += len(tn.mu.rails)
		tn.mu.Unlock()
	}
	return n
}

func testConformance(t *testing.T, _ *fakeverbs.Host) {
	testutil.Slow(t)
	p := Provider{AcceptTimeout: 2 * time.Second, RescanInterval: time.Minute}
	f := factory(p, p)
	f.Reconnects = 50
	rdmatest.Run(t, f)
}

// Clients get the settings from the node, and each applies only to the link types that have it.
func testSettingsComeFromNode(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{GRHRequired: true, PKeys: []uint16{0xffff, 0x8001}}, fakeverbs.Port{Ethernet: true})
	p := newPair(t, Provider{PKey: 0x8001, GIDIndexes: []int{2}, TrafficClass: 104, ServiceLevel: 3}, Provider{}, 1<<20)
	c, _ := p.connect()
	awaitRails(t, c, 2)
	require.NoError(t, p.read(c, make([]byte, 1<<20), 0))
	infiniBand := &fake.Port(0).Latest
	require.EqualValues(t, 0x8001, infiniBand.PKey.Load())
	require.EqualValues(t, 3, infiniBand.ServiceLevel.Load())
	require.EqualValues(t, infiniBandTimeout, infiniBand.Timeout.Load())
	require.Zero(t, infiniBand.TrafficClass.Load())
	ethernet := &fake.Port(1).Latest
	require.EqualValues(t, 2, ethernet.GIDIndex.Load())
	require.EqualValues(t, 104, ethernet.TrafficClass.Load())
	require.EqualValues(t, ethernetTimeout, ethernet.Timeout.Load())
}

func testChosenDevice(t *testing.T, _ *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{Devices: []string{"fake5"}}, 4096)
	c, _ := p.connect()
	require.NoError(t, c.AwaitRails(t.Context()))
	require.Equal(t,
		[]rdma.Rail{{Device: "fake5", Port: 1, RemoteDevice: "fake5", RemotePort: 1, BitsPerSecond: 400e9}}, c.Rails())
}

// If two cables are swapped, the ports find each other after their first partners have failed.
func testOtherPartner(t *testing.T, _ *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 4096)
	ports := p.rig.Target.(*target).devices.ports()
	ports[2], ports[6] = ports[6], ports[2]
	c, _ := p.connect()
	awaitRails(t, c, fakeDevices)
}

// Connecting does not wait for a rail whose failure takes long to detect.
func testSilentRail(t *testing.T, fake *fakeverbs.Host) {
	four := Provider{Devices: []string{"fake[0-3]"}}
	fake.SetRetryTime(never)
	fake.Port(1).Silent.Store(1)
	p := newPair(t, four, four, 1<<20)
	for _, p.targets = range []int{1, 256} {
		for range 20 {
			c, _ := p.connect()
			require.NoError(t, p.read(c, make([]byte, 1<<20), 0))
			require.NoError(t, c.Close())
		}
	}
}

// Neither pairing nor failover waits for the device to exhaust its retries.
func testDeviceKeepsRetrying(t *testing.T, fake *fakeverbs.Host) {
	fake.SetRetryTime(10 * never)
	p := newPair(t, Provider{}, Provider{}, 4<<20)
	ports := p.rig.Target.(*target).devices.ports()
	ports[2], ports[6] = ports[6], ports[2]
	c, _ := p.connect()
	require.ErrorIs(t, c.AwaitRails(t.Context()), rdma.ErrHandshake)
	awaitRails(t, c, fakeDevices)

	fake.Port(1).Silent.Store(1)
	require.NoError(t, p.read(c, make([]byte, 4<<20), 0))
	awaitRails(t, c, fakeDevices-1)
}

// A rail whose address resolution hangs holds up only the handshakes with that address.
func testUnresolvedRail(t *testing.T, fake *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 4096)
	bad := fake.Device(3)
	bad.Unresolved.Store(1)
	defer bad.Unresolved.Store(0)
	var conns []*conn
	for range 3 * maxCreations {
		c, _ := p.connect()
		awaitRails(t, c, fakeDevices-1)
		conns = append(conns, c)
	}
	testutil.Eventually(t, "one blocked thread", func() bool { return bad.Delayed.Load() == 1 })
	bad.Unresolved.Store(0)
	for _, c := range conns {
		awaitRails(t, c, fakeDevices)
	}
}

func testNoRailWorks(t *testing.T, fake *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 4096)
	for i := range fakeDevices {
		fake.Port(i).Silent.Store(1)
	}
	_, _, err := p.dial()
	require.ErrorIs(t, err, rdma.ErrHandshake)
	require.ErrorContains(t, err, "port 1 to the node's fake")

	fake.SetRetryTime(never)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err = rdma.Connect(ctx, p.rig.Initiator, p.remote(new(rdma.Endpoint)))
	require.ErrorIs(t, err, rdma.ErrTimeout)

	// After the outage, the first connection finds the right partners again.
	fake.SetRetryTime(20 * time.Millisecond)
	for i := range fakeDevices {
		fake.Port(i).Silent.Store(0)
	}
	c, _ := p.connect()
	awaitRails(t, c, fakeDevices)
}

func testRailLostAndRegained(t *testing.T, fake *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 4<<20)
	c, _ := p.connect()
	awaitRails(t, c, fakeDevices)
	stop := p.load(c, 2)
	striped := make([]byte, 4<<20)
	for range 2 {
		fake.Port(2).Silent.Store(1)
		require.NoError(t, p.read(c, striped, 0))
		awaitRails(t, c, fakeDevices-1)
		fake.Port(2).Silent.Store(0)
		awaitRails(t, c, fakeDevices)
		testutil.Eventually(t, "the rail carries data again", func() bool {
			require.NoError(t, p.read(c, striped, 0))
			return c.Rails()[2].Bytes > 0
		})
	}
	_, errs := stop()
	require.Empty(t, errs)
	require.EqualValues(t, fakeDevices, p.servedRails(), "the node must release the lost queue pairs")
}

// A connection with two rails moves to other devices, whose keys it has not kept.
func testRailReplaced(t *testing.T, fake *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 1<<20)
	p.targets = 256
	c, _ := p.connect()
	buf := make([]byte, 1<<20)
	for _, lost := range awaitRails(t, c, 2) {
		fake.Port(deviceIndex(lost)).Silent.Store(1)
		require.NoError(t, p.read(c, buf, 0))
		awaitRails(t, c, 2)
	}
	require.NoError(t, p.read(c, buf, 0))
	for _, r := range c.Rails() {
		require.NotZero(t, r.Bytes, r.Device)
	}
}

// A slower pair takes over while the pair that used to work is silent, and only then.
func testSpareAfterOutage(t *testing.T, fake *fakeverbs.Host) {
	fake.Reset(fakeverbs.Port{Gbps: 400}, fakeverbs.Port{Ethernet: true, Gbps: 100})
	p := newPair(t, Provider{}, Provider{}, 4096)
	for _, step := range []struct {
		silent int64
		want   string
	}{{0, "fake0"}, {1, "fake1"}, {0, "fake0"}} {
		fake.Port(0).Silent.Store(step.silent)
		c, _ := p.connect()
		_ = c.AwaitRails(t.Context()) // It reports the silent rail.
		require.Len(t, c.Rails(), 1)
		require.Equal(t, step.want, c.Rails()[0].Device)
		require.NoError(t, c.Close())
	}
}

// A client that has no port for another rail does not keep asking the node for its ports.
func testNoSparePort(t *testing.T, _ *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{Devices: []string{"fake5"}}, 4096)
	c, _ := p.connect()
	offers := 0
	accept := func(context.Context, []byte) ([]byte, error) {
		offers++
		return nil, rdma.ErrTimeout
	}
	d := &railDialer{c: c, remote: rdma.Remote{Accept: accept}, slots: []*attempt{{}, nil}, goal: 2}
	d.redial(t.Context())
	require.Zero(t, offers)

	d.slots[0] = nil
	d.redial(t.Context())
	require.Equal(t, 1, offers)
}

// A delayed offer cannot displace a newer rail, and a token works only for its own session.
func testStaleOffers(t *testing.T, _ *fakeverbs.Host) {
	one := Provider{Devices: []string{"fake0"}}
	p := newPair(t, one, one, 4096)
	var last []byte
	var ep rdma.Endpoint
	c, err := rdma.Connect(t.Context(), p.rig.Initiator, rdma.Remote{Accept: func(
		ctx context.Context, offer []byte,
	) ([]byte, error) {
		last = offer
		return p.remote(&ep).Accept(ctx, offer)
	}})
	require.NoError(t, err)
	_, _, err = p.domain.Accept(t.Context(), rdma.Peer{Name: "test"}, last)
	require.ErrorIs(t, err, errSuperseded)
	_, _, err = p.domain.Accept(t.Context(), rdma.Peer{Name: "test", Session: "other"}, last)
	require.ErrorIs(t, err, errNoEndpoint)
	require.NoError(t, c.AddRegion(pairRegion, p.mem.Size(), p.attr))
	require.NoError(t, p.read(c, make([]byte, 64), 0))

	require.NoError(t, ep.Close())
	_, _, err = p.domain.Accept(t.Context(), rdma.Peer{Name: "test"}, last)
	require.ErrorIs(t, err, errNoEndpoint)
}

func testStriping(t *testing.T, _ *fakeverbs.Host) {
	const size = 8 << 20
	p := newPair(t, Provider{}, Provider{}, size)
	c, _ := p.connect()
	awaitRails(t, c, fakeDevices)
	railsUsed := func(read func()) (n int) {
		before := c.Rails()
		read()
		for i, r := range c.Rails() {
			if r.Bytes > before[i].Bytes {
				n++
			}
		}
		return n
	}
	buf := make([]byte, size)
	require.Equal(t, fakeDevices, railsUsed(func() { require.NoError(t, p.read(c, buf[:size-77], 13)) }))
	require.Equal(t, 4, railsUsed(func() { require.NoError(t, p.read(c, buf[:1<<20-4096], 0)) }))
	require.Equal(t, 1, railsUsed(func() { require.NoError(t, p.read(c, buf[:stripeBytes], 0)) }))
	require.Equal(t, fakeDevices, railsUsed(func() {
		for range fakeDevices {
			require.NoError(t, p.read(c, buf[:64], 0))
		}
	}), "sequential READs must take turns")
	require.Equal(t, 1, railsUsed(func() {
		b := &rdma.Batch{
			Reads: []rdma.Read{{Region: pairRegion, Dst: buf}, {Region: pairRegion, Dst: make([]byte, 64), Fence: true}},
		}
		b.Reset()
		c.Post(b)
		require.True(t, b.Wait(t.Context(), waitTimeout))
	}), "a fence orders READs only on one rail")
}

func testNUMA(t *testing.T, _ *fakeverbs.Host) {
	p := newPair(t, Provider{}, Provider{}, 4096)
	in := p.rig.Initiator.(*initiator)
	in.numaNodes = []int{1}
	ports := in.devices.ports()
	for i := range ports {
		ports[i].numaNode = i / 4
	}
	p.targets = 256
	used := map[int]bool{}
	for range 64 {
		c, _ := p.connect()
		for _, r := range awaitRails(t, c, 2) {
			used[deviceIndex(r)] = true
		}
	}
	require.Equal(t, map[int]bool{4: true, 5: true, 6: true, 7: true}, used)
}

// A waiter whose batch is incomplete keeps polling while it has spin time or the rail makes progress.
func testPoll(t *testing.T, _ *fakeverbs.Host) {
	for name, c := range map[string]struct {
		spinLeft      time.Duration
		otherSpinners bool // the device has maxSpinners already
		budgetSpent   bool
		completion    bool // something other than the batch completes
		wantPolling   bool
	}{
		"idle with time left":             {spinLeft: time.Hour, wantPolling: true},
		"idle until the time is up":       {},
		"progress renews the spin time":   {completion: true, wantPolling: true},
		"too many spinners":               {spinLeft: time.Hour, otherSpinners: true},
		"budget spent":                    {spinLeft: time.Hour, budgetSpent: true},
		"progress with too many spinners": {otherSpinners: true, completion: true, wantPolling: true},
	} {
		t.Run(name, func(t *testing.T) {
			one := Provider{Devices: []string{"fake0"}}
			conn, _ := newPair(t, one, one, 4096).connect()
			r := conn.firstRail()
			r.poll.Lock()
			defer r.poll.Unlock()
			r.drainPolled()
			if c.otherSpinners {
				r.device.spinners.Add(maxSpinners)
			}
			if c.completion {
				require.NoError(t, r.send(msgHello, 0))
			}
			now := time.Now()
			if c.budgetSpent {
				r.in.spins.charge(now, time.Hour)
			}
			w := waiter{rail: r, spinTime: time.Hour, start: now, now: now, spinEnd: now.Add(c.spinLeft)}
			w.batch, w.work = newBatchOn(r)
			w.poll(time.Microsecond)
			require.Equal(t, c.wantPolling, w.spinLeft() > 0)
		})
	}
}

// Of many goroutines that wait on one device, all but maxSpinners sleep.
func testSpinners(t *testing.T, fake *fakeverbs.Host) {
	one := Provider{Devices: []string{"fake0"}, SpinTime: time.Hour, ReadTimeout: time.Hour}
	p := newPair(t, one, one, 4096)
	var rails []*rail
	for range 6 {
		c, _ := p.connect()
		rails = append(rails, c.firstRail())
	}
	fake.SetRetryTime(never)
	fake.Port(0).Silent.Store(1)
	var wg sync.WaitGroup
	for _, r := range rails {
		wg.Go(func() { _ = p.read(r.c, make([]byte, 64), 0) })
	}
	testutil.Eventually(t, "sleeping waiters", func() bool {
		sleepers := 0
		for _, r := range rails {
			sleepers += int(r.sleepers.Load())
		}
		return sleepers == len(rails)-maxSpinners && rails[0].device.spinners.Load() == maxSpinners
	})
	for _, r := range rails {
		require.NoError(t, r.qp.ToError())
	}
	wg.Wait()
}

func testRelaxedOrdering(t *testing.T, fake *fakeverbs.Host) {
	one := Provider{Devices: []string{"fake0"}}
	p := newPair(t, one, one, 8192)
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(4096)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()
	p.connect()
	require.EqualValues(t, 8192+4096+slabBlocks*blockBytes, fake.Counters().RelaxedBytes)
	require.Zero(t, fake.Counters().StrictBytes)
	_, err = p.domain.Register(rdma.ControlRegion, p.mem)
	require.NoError(t, err)
	require.EqualValues(t, 8192, fake.Counters().StrictBytes)

	fake.Device(0).RejectRelaxed.Store(1)
	old := newPair(t, one, one, 4096)
	c, _ := old.connect()
	require.NoError(t, old.read(c, make([]byte, 64), 0))
}

// READs go directly into a sink, and through bounce blocks into other memory.
func testBouncing(t *testing.T, fake *fakeverbs.Host) {
	const size = 1 << 20
	p := newPair(t, Provider{}, Provider{}, size)
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(size)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()
	c, _ := p.connect()
	require.NoError(t, p.read(c, sink.Bytes(), 0))
	require.EqualValues(t, size, fake.Counters().ReadBytes)
	require.Zero(t, fake.Counters().BouncedBytes)

	require.NoError(t, p.read(c, make([]byte, size), 0))
	require.EqualValues(t, size, fake.Counters().BouncedBytes)
}

// A client of 256 nodes with eight devices uses a bounded amount of registered memory, even while
// it reads from all nodes at once into unregistered memory. One target plays all the nodes.
func test256Nodes(t *testing.T, fake *fakeverbs.Host) {
	const nodes, size = 256, 1 << 20
	p := newPair(t, Provider{}, Provider{ReadTimeout: time.Hour}, size)
	p.targets = nodes
	nodeBytes := fake.Counters().RelaxedBytes
	conns := make([]*conn, nodes)
	// A handshake expires in real time, so none may have to wait for the CPU behind hundreds of others.
	for i := range conns {
		conns[i], _ = p.connect()
		awaitRails(t, conns[i], 2)
	}
	idle := fake.Counters().RelaxedBytes - nodeBytes
	require.EqualValues(t, 2*nodes, p.servedRails())
	require.EqualValues(t, 2*2*nodes, ibv.Live().QPs, "counting both ends")

	// Silence keeps every READ in flight, which is the worst case.
	fake.SetRetryTime(never)
	for i := range fakeDevices {
		fake.Port(i).Silent.Store(1)
	}
	buf := make([]byte, size)
	for _, c := range conns {
		b := &rdma.Batch{Reads: []rdma.Read{{Region: pairRegion, Dst: buf}}}
		b.Reset()
		c.Post(b)
	}
	busy := fake.Counters().RelaxedBytes - nodeBytes
	var inFlight int64
	var queuePairs [fakeDevices]int64
	for _, c := range conns {
		for _, r := range c.Rails() {
			queuePairs[deviceIndex(r)]++
		}
	}
	for i, n := range queuePairs {
		peak := fake.Device(i).PeakInFlight.Load()
		require.InDelta(t, 2*nodes/fakeDevices, n, 40, "queue pairs on device %d", i)
		require.GreaterOrEqual(t, peak, n*ownBytes, "every rail must be able to post")
		require.LessOrEqual(t, peak, windowBytes+n*ownBytes)
		inFlight = max(inFlight, peak)
	}
	t.Logf("registered: %s idle, %s busy; most in flight on a device: %s",
		sizeText(uint64(idle)), sizeText(uint64(busy)), sizeText(uint64(inFlight)))
	require.LessOrEqual(t, busy, int64(2*nodes+fakeDevices*(sharedBlocks+slabBlocks))*blockBytes)
}
