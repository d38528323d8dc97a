//go:build rdmaguest

package verbs

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The target's device rejects remote writes and atomic operations.
func TestAttacksRefused(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 64<<10)
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(4096)
	require.NoError(t, err)
	defer func() { require.NoError(t, sink.Free()) }()
	copy(sink.Bytes(), bytes.Repeat([]byte{0xee}, 64))
	was := crc32.ChecksumIEEE(p.mem.Bytes())
	for _, attack := range []ibv.Attack{ibv.AttackWrite, ibv.AttackFetchAdd, ibv.AttackCompareSwap} {
		t.Run(attack.String(), func(t *testing.T) {
			c, ep := p.connect()
			r := c.firstRail()
			m := c.regions.Get(pairRegion)
			key, ok := r.direct(sink.Bytes())
			require.True(t, ok)
			s := sink.(*sinkAlias)
			r.post.Lock()
			err := r.qp.PostAttack(attack, ibv.ReadWR{
				ID:         r.post.nextID,
				LocalAddr:  uint64(s.start),
				Length:     8,
				LKey:       key,
				RemoteAddr: m.addr,
				RKey:       *r.keys.Get(pairRegion),
			})
			r.post.Unlock()
			if err == nil { // otherwise the local device rejected the request
				r.setup.Lock()
				if !r.isDying() { // r.arm would block forever on r.poll, which teardown never unlocks
					r.arm()
				}
				r.setup.Unlock()
				select {
				case <-c.Done():
				case <-time.After(waitTimeout):
					t.Fatal("the connection survived a forbidden request")
				}
				require.ErrorIs(t, c.Err(), rdma.ErrConnLost)
			}
			require.Equal(t, was, crc32.ChecksumIEEE(p.mem.Bytes()), "the region was changed")
			require.NoError(t, c.Close())
			require.NoError(t, ep.Close())
		})
	}
	c, _ := p.connect()
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}

type sinkAlias = sink

// A target that vanishes is detected by the retry limit or by ReadTimeout, whichever comes first.
func TestPeerDies(t *testing.T) {
	impatient := rxe()
	impatient.Timeout = 14
	impatient.ReadTimeout = time.Hour
	patient := rxe()
	patient.Timeout = infiniBandTimeout
	for name, provider := range map[string]Provider{"retries": impatient, "ReadTimeout": patient} {
		t.Run(name, func(t *testing.T) {
			p := newPair(t, provider, provider, 64<<10)
			c, ep := p.connect()
			require.NoError(t, p.read(c, make([]byte, 64), 0))
			for _, r := range ep.(*endpoint).rails() {
				r.byeDone() // skip the bye message
				require.True(t, r.close())
			}
			start := time.Now()
			require.ErrorIs(t, p.read(c, make([]byte, 64), 0), rdma.ErrConnLost)
			t.Logf("noticed after %v", time.Since(start))
			<-c.Done()
			require.ErrorIs(t, c.Err(), rdma.ErrConnLost)
			require.NoError(t, ep.Close())
		})
	}
}

// READs work at any offset of a sink (a registered destination buffer), and one batch can mix sinks
// with heap memory.
func TestSinks(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 1<<20)
	in := p.rig.Initiator.(*initiator)
	s, err := in.AllocSink(600 << 10)
	require.NoError(t, err)
	other, err := in.AllocSink(4096)
	require.NoError(t, err)
	c, _ := p.connect()
	require.Same(t, s, in.sinkOf(s.Bytes()[100:200]))
	require.Nil(t, in.sinkOf(make([]byte, 100)))
	for _, n := range []int{1, 64, 4097, 300 << 10} {
		for _, at := range []int{0, 1, 63, len(s.Bytes()) - n} {
			require.NoError(t, p.read(c, s.Bytes()[at:at+n], uint64(at)))
		}
	}
	heap := make([]byte, 3000)
	b := &rdma.Batch{Reads: []rdma.Read{
		{Region: pairRegion, Offset: 1, Dst: s.Bytes()[:5000]}, {Region: pairRegion, Offset: 77, Dst: heap},
		{Region: pairRegion, Offset: 4242, Dst: other.Bytes()[7:1000]},
	}}
	b.Reset()
	c.Post(b)
	require.True(t, b.Wait(context.Background(), waitTimeout))
	require.NoError(t, b.Err())
	for _, r := range b.Reads {
		require.True(t, bytes.Equal(r.Dst, p.mem.Bytes()[r.Offset:r.Offset+uint64(len(r.Dst))]))
	}
	require.NoError(t, other.Free())
	require.NoError(t, other.Free(), "idempotent")
	require.NoError(t, p.read(c, s.Bytes()[:100], 0))
	require.NoError(t, c.Close())
	require.NoError(t, s.Free())
	_, err = in.AllocSink(0)
	require.Error(t, err)
}

// When a memory registration exceeds RLIMIT_MEMLOCK, the error states the requested size, the limit
// and how to raise it.
func TestMemlockPreflight(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 4096)
	pin := p.rig.Target.(rdma.Pinning)
	require.NoError(t, pin.TryPin(300<<20, rdma.MemoryOptions{}))
	var old unix.Rlimit
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_MEMLOCK, &old))
	require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: 1 << 20, Max: old.Max}))
	defer func() { require.NoError(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &old)) }()
	err := withoutIPCLock(t, func() error { return pin.TryPin(64<<20, rdma.MemoryOptions{}) })
	require.ErrorIs(t, err, rdma.ErrExhausted)
	for _, want := range []string{"64 MiB", "RLIMIT_MEMLOCK is 1 MiB", "ulimit -l", "LimitMEMLOCK=", "Kubernetes"} {
		require.ErrorContains(t, err, want)
	}
	require.NoError(t, pin.TryPin(64<<20, rdma.MemoryOptions{}), "pinning must succeed with CAP_IPC_LOCK")
}

// Removing a device ends its connections and domains. When the device comes back, new ones work, and
// destination buffers are registered again.
func TestDeviceVanishes(t *testing.T) {
	before := ibv.Live()
	p := newPair(t, rxe(), rxe(), 1<<20)
	sink, err := p.rig.Initiator.(rdma.Allocator).AllocSink(8192)
	require.NoError(t, err)
	for round := range 2 {
		c, ep := p.connect()
		r := c.firstRail()
		stop := p.load(c, 4)
		testutil.Eventually(t, "load", func() bool { return r.completions.Load() > 50 })
		run(t, "rdma", "link", "delete", "rxe0") // blocks until the device is no longer open
		<-c.Done()
		<-ep.Done()
		require.ErrorIs(t, c.Err(), rdma.ErrConnLost, "round %d", round)
		_, errs := stop()
		require.Len(t, errs, 4)
		for _, err := range errs {
			require.ErrorIs(t, err, rdma.ErrConnLost)
		}
		<-p.domain.(rdma.SelfClosing).Done()
		_, err := p.rig.Target.NewDomain("without a device")
		require.ErrorIs(t, err, rdma.ErrUnsupported)
		testutil.Eventually(t, "initiator removed the device", func() bool {
			dial, err := p.rig.Initiator.Prepare(context.Background())
			if err == nil {
				dial.Abort()
			}
			return errors.Is(err, rdma.ErrUnsupported)
		})

		run(t, "rdma", "link", "add", "rxe0", "type", "rxe", "netdev", "roce0")
		testutil.Eventually(t, "the target reopens the device", func() bool {
			return rdma.CheckPorts(p.rig.Target.(rdma.PortReporter).Ports()) == nil
		})
		p.newDomain()
		var again *conn
		testutil.Eventually(t, "connected again", func() bool {
			again, _, err = p.dial()
			return err == nil
		})
		require.NoError(t, p.read(again, make([]byte, 5000), 3))
		require.NoError(t, p.read(again, sink.Bytes(), 3))
		testutil.Eventually(t, "the sink is registered again", func() bool {
			_, direct := again.firstRail().direct(sink.Bytes())
			return direct
		})
		require.NoError(t, again.Close())
	}
	require.NoError(t, sink.Free())
	require.NoError(t, p.rig.Initiator.Close())
	require.NoError(t, p.rig.Target.Close())
	require.Equal(t, before, ibv.Live(), "leaked verbs objects")
}

// When an RDMA port goes down, its connections fail. New connections use the port once it is up
// again.
func TestPortGoesDown(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 64<<10)
	c, ep := p.connect()
	run(t, "ip", "link", "set", "roce0", "down")
	<-c.Done()
	<-ep.Done()
	require.ErrorIs(t, c.Err(), rdma.ErrConnLost)
	run(t, "ip", "link", "set", "roce0", "up")
	testutil.Eventually(t, "connected again", func() bool {
		var err error
		c, _, err = p.dial()
		return err == nil
	})
	require.NoError(t, p.read(c, make([]byte, 64), 0))
}

func run(t *testing.T, name string, args ...string) {
	t.Helper()
	out, err := exec.Command(name, args...).CombinedOutput()
	require.NoError(t, err, "%s %v: %s", name, args, out)
}

// Aborted and revoked connections must not leak verbs objects.
func TestReconnectsDoNotLeak(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 64<<10)
	c, ep := p.connect()
	require.NoError(t, c.Close())
	<-ep.Done()
	before := ibv.Live()
	for i := range 90 {
		d, err := p.rig.Initiator.Prepare(context.Background())
		require.NoError(t, err)
		switch i % 3 {
		case 0:
			d.Abort()
		case 1:
			_, ep, err := p.domain.Accept(context.Background(), rdma.Peer{}, d.Offer())
			require.NoError(t, err)
			d.Abort()
			require.NoError(t, ep.Close())
		case 2:
			d.Abort()
			c, ep := p.connect()
			require.NoError(t, ep.Close())
			<-c.Done()
			require.ErrorIs(t, c.Err(), rdma.ErrRevoked)
			require.NoError(t, c.Close())
		}
	}
	require.Equal(t, before, ibv.Live())
}

// A READ that races with a write may return a mix of old and new bytes, but such a result never
// passes the checksum.
func TestTornReads(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 64<<10)
	c, _ := p.connect()
	const size = 4096
	object := p.mem.Bytes()[:size]
	write := func(version uint64) {
		for i := 0; i < size-8; i += 8 {
			atomic.StoreUint64((*uint64)(unsafe.Pointer(&object[i])), version)
		}
		sum := make([]byte, size-8)
		for i := 0; i < len(sum); i += 8 {
			binary.LittleEndian.PutUint64(sum[i:], version)
		}
		atomic.StoreUint64((*uint64)(unsafe.Pointer(&object[size-8])), uint64(crc32.ChecksumIEEE(sum)))
	}
	write(0)
	stop := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for v := uint64(1); ; v++ {
			select {
			case <-stop:
				return
			default:
				write(v)
				runtime.Gosched()
			}
		}
	}()
	torn, whole := 0, 0
	b := &rdma.Batch{Reads: []rdma.Read{{Region: pairRegion, Dst: make([]byte, size)}}}
	for range 500 {
		b.Reset()
		c.Post(b)
		require.True(t, b.Wait(context.Background(), waitTimeout))
		require.NoError(t, b.Err())
		got := b.Reads[0].Dst
		if uint64(crc32.ChecksumIEEE(got[:size-8])) != binary.LittleEndian.Uint64(got[size-8:]) {
			torn++
			continue
		}
		whole++
		version := got[:8]
		for i := 8; i < size-8; i += 8 {
			require.Equal(t, version, got[i:i+8], "torn READ with a valid checksum")
		}
	}
	close(stop)
	<-done
	t.Logf("500 READs of %d bytes each: %d were torn", size, torn)
	b.Reset()
	c.Post(b)
	require.True(t, b.Wait(context.Background(), waitTimeout))
	require.Equal(t, object, b.Reads[0].Dst, "a READ without concurrent writes must be intact")
}

// Registration must create huge pages before it pins the memory, because pinned pages cannot be
// merged afterwards.
func TestRegisterKeepsHugePages(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 4096)
	m, err := rdma.AllocMemory("verbs-huge", 4*rdma.TransparentPageSize(), rdma.MemoryOptions{Shareable: true})
	require.NoError(t, err)
	_, err = p.domain.Register(100, m)
	require.NoError(t, err)
	// MADV_COLLAPSE succeeds on pinned memory only if it consists of huge pages already.
	require.NoError(t, unix.Madvise(m.Bytes(), unix.MADV_COLLAPSE))
	require.NoError(t, p.domain.Deregister(100))
	require.NoError(t, m.Free())
}

// Regions can be registered concurrently, and each is readable as soon as Register returns.
func TestRegisterInParallel(t *testing.T) {
	p := newPair(t, rxe(), rxe(), 4096)
	c, _ := p.connect()
	const regions, size = 8, 8 << 20
	mems := make([]*rdma.Memory, regions)
	var wg sync.WaitGroup
	errs := make([]error, regions)
	start := time.Now()
	for i := range mems {
		wg.Go(func() {
			id := rdma.RegionID(100 + i)
			var attr []byte
			if mems[i], errs[i] = rdma.AllocMemory("verbs-region", size, rdma.MemoryOptions{Shareable: true}); errs[i] != nil {
				return
			}
			mems[i].Bytes()[size-1] = byte(i)
			if attr, errs[i] = p.domain.Register(id, mems[i]); errs[i] != nil {
				return
			}
			if errs[i] = c.AddRegion(id, size, attr); errs[i] != nil {
				return
			}
			dst := []byte{0xff}
			b := &rdma.Batch{Reads: []rdma.Read{{Region: id, Offset: size - 1, Dst: dst}}}
			b.Reset()
			c.Post(b)
			b.Wait(context.Background(), 0)
			if errs[i] = b.Err(); errs[i] == nil && dst[0] != byte(i) {
				errs[i] = fmt.Errorf("read %d, want %d", dst[0], i)
			}
		})
	}
	wg.Wait()
	t.Logf("registered %d regions of %d MiB in %v", regions, size>>20, time.Since(start))
	for i, m := range mems {
		require.NoError(t, errs[i])
		require.NoError(t, p.domain.Deregister(rdma.RegionID(100+i)))
		require.NoError(t, m.Free())
	}
}

// withoutIPCLock runs fn on a temporary thread without CAP_IPC_LOCK, so that RLIMIT_MEMLOCK
// applies.
func withoutIPCLock(t *testing.T, fn func() error) error {
	t.Helper()
	done := make(chan error, 1)
	var setup error
	go func() {
		runtime.LockOSThread() // never unlocked, so the modified thread exits with this goroutine
		header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
		var caps [2]unix.CapUserData
		if setup = unix.Capget(&header, &caps[0]); setup == nil {
			caps[0].Effective &^= 1 << capIPCLock
			setup = unix.Capset(&header, &caps[0])
		}
		if setup != nil {
			done <- setup
			return
		}
		done <- fn()
	}()
	err := <-done
	require.NoError(t, setup)
	return err
}
