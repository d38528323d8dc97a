package rdmatest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// addAndRead adds a region and reads it. A provider may refuse either step.
func (l *connPair) addAndRead(id rdma.RegionID, size uint64, attr []byte, offset uint64, n int) ([]byte, error) {
	l.tb.Helper()
	if err := l.conn.AddRegion(id, size, attr); err != nil {
		return nil, err
	}
	return l.read(id, offset, n)
}

func testReadUnknownRegion(t *testing.T, f Factory) {
	t.Run("not added", func(t *testing.T) {
		l := newFixture(t, f, 4096)
		l.register(l.d, 8, l.memory(8, 4096))
		_, err := l.read(8, 0, 8)
		mustFail(t, "READ of a region that was not added", err, f.accessErrors()...)
	})
	t.Run("not registered", func(t *testing.T) {
		l := newFixture(t, f, 4096)
		_, err := l.addAndRead(99, 4096, l.attr, 0, 8)
		// The READ may succeed if the transport ignores the region ID and uses the address and
		// remote key in the region descriptor. That is safe, because the connection is allowed to
		// read that memory.
		if err != nil {
			mustFail(t, "READ of a region that was not registered", err, f.accessErrors()...)
		}
	})
}

// testReadForgedLength checks that the target enforces a region's real length.
func testReadForgedLength(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	m := s.memory(7, 4096)
	attr := s.register(d, 7, m)
	l := s.connect(d)
	_, err := l.addAndRead(7, 64*m.Size(), attr, m.Size()-4, 8)
	mustFail(t, "READ beyond the memory of a region added with a false length", err, f.accessErrors()...)
}

func testReadGarbageAttr(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	m := s.memory(7, 4096)
	attr := s.register(d, 7, m)
	rnd := seeded(t)
	garbage := [][]byte{nil, {}, {0}, bytes.Repeat([]byte{0xff}, 64)}
	for n := range len(attr) {
		garbage = append(garbage, attr[:n])
	}
	for range 20 {
		g := make([]byte, max(1, len(attr)))
		for i := range g {
			g[i] = byte(rnd.Uint32())
		}
		garbage = append(garbage, g)
	}
	for _, g := range garbage {
		l := s.connect(d)
		if got, err := l.addAndRead(7, m.Size(), g, 0, 64); err == nil {
			mustMatch(t, got, 7, 0) // this transport ignores the region descriptor
		} else {
			mustFail(t, fmt.Sprintf("invalid region descriptor %x", g), err, rdma.ErrAccess, rdma.ErrHandshake)
		}
		l.disconnect()
	}
}

// disconnect closes both ends of the connection.
func (l *connPair) disconnect() {
	l.tb.Helper()
	require.NoError(l.tb, errors.Join(l.conn.Close(), l.ep.Close()), "close")
}

// testDomainIsolation checks that a connection cannot read another domain's region, even with a
// valid region descriptor.
func testDomainIsolation(t *testing.T, f Factory) {
	s := newEnv(t, f)
	a, b := s.domain("a"), s.domain("b")
	ma := s.memory(1, 4096)
	mb := s.memory(2, 4096)
	mb2 := s.memory(3, 4096)
	attrA := s.register(a, 1, ma)
	attrB := s.register(b, 1, mb)
	attrB2 := s.register(b, 2, mb2)

	l := s.connect(a)
	_, err := l.addAndRead(2, mb2.Size(), attrB2, 0, 64)
	mustFail(t, "READ of a region of another domain", err, f.accessErrors()...)

	l = s.connect(a)
	if got, err := l.addAndRead(1, mb.Size(), attrB, 0, 64); err == nil {
		mustMatch(t, got, 1, 0) // the data must come from the connection's own domain
	} else {
		mustFail(t, "READ with the region descriptor of another domain", err, f.accessErrors()...)
	}

	// The failed attempts do not affect legitimate connections.
	l = s.connect(a)
	l.addRegion(1, ma, attrA)
	l.mustRead(1, 1, 8, 64)
	l = s.connect(b)
	l.addRegion(1, mb, attrB)
	l.mustRead(1, 2, 8, 64)

	require.NoError(t, a.Close(), "close domain a")
	l.mustRead(1, 2, 16, 64)
}

func testAddRegionTwice(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	for range 3 {
		l.addRegion(7, l.m, l.attr)
	}
	// Adding a known region is a no-op, even with different arguments.
	if err := l.conn.AddRegion(7, 8, nil); err != nil {
		t.Fatalf("AddRegion of a known region: %v, want it to do nothing", err)
	}
	l.mustRead(7, 7, 4000, 64)
	other := l.another()
	other.mustRead(7, 7, 0, 4096)
	l.mustRead(7, 7, 0, 4096)
}

func testRegisterErrors(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	if _, err := l.d.Register(7, l.memory(8, 4096)); err == nil {
		t.Fatal("Register of an id that is in use: succeeded, want an error")
	}
	if err := l.d.Deregister(1234); err == nil {
		t.Fatal("Deregister of an unknown region: succeeded, want an error")
	}
	l.mustRead(7, 7, 0, 64)
	require.NoError(t, l.d.Close(), "close domain")
	if _, err := l.d.Register(9, l.memory(9, 4096)); err == nil {
		t.Fatal("Register in a closed domain: succeeded, want an error")
	}
	if _, err := l.tryConnect(l.d); err == nil {
		t.Fatal("connect to a closed domain: succeeded, want an error")
	}
}

// testRegionsGrowWhileLive adds regions to a domain whose connections are busy.
func testRegionsGrowWhileLive(t *testing.T, f Factory) {
	l := newFixture(t, f, 64<<10)
	stop := make(chan struct{})
	failed := make(chan error, 1)
	go func() {
		defer close(failed)
		dst := make([]byte, 1024)
		b := newBatch(rdma.Read{Region: 7, Dst: dst})
		for {
			select {
			case <-stop:
				return
			default:
			}
			l.conn.Post(b)
			if !b.Wait(context.Background(), waitTimeout) || b.Err() != nil {
				failed <- fmt.Errorf("READ while regions are added: complete: %v, error: %w", b.Completed(), b.Err())
				return
			}
			b.Reset()
		}
	}()
	for id := rdma.RegionID(100); id < 116; id++ {
		m := l.memory(uint64(id), 8192)
		attr := l.register(l.d, id, m)
		l.addRegion(id, m, attr)
		l.mustRead(id, uint64(id), 8000, 192)
		if !l.conn.HasRegion(id) {
			t.Errorf("HasRegion(%d) is false after AddRegion", id)
		}
	}
	close(stop)
	require.NoError(t, <-failed, "READ of an old region while regions were added")
}

// testManyRegions checks that the cost of AddRegion does not grow with the number of regions. It
// counts allocated bytes, because a table that is copied for each region shows up there.
func testManyRegions(t *testing.T, f Factory) {
	const (
		regions  = 800
		maxBytes = 4 << 10 // per region
	)
	l := newFixture(t, f, 4096)
	attrs := make(map[rdma.RegionID][]byte)
	for id := rdma.RegionID(100); len(attrs) < regions; id++ {
		attrs[id] = l.register(l.d, id, l.m)
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for id, attr := range attrs {
		l.addRegion(id, l.m, attr)
	}
	runtime.ReadMemStats(&after)
	if got := (after.TotalAlloc - before.TotalAlloc) / regions; got > maxBytes {
		t.Errorf("AddRegion allocated %d bytes per region, want at most %d", got, maxBytes)
	}
	l.mustRead(100+regions-1, 7, 0, 64)
}

func testDeregister(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	kept := l.memory(8, 4096)
	attrKept := l.register(l.d, 8, kept)
	l.addRegion(8, kept, attrKept)
	l.mustRead(7, 7, 0, 64)
	require.NoError(t, l.d.Deregister(7), "deregister")
	_, err := l.read(7, 0, 64)
	mustFail(t, "READ of a deregistered region", err, f.accessErrors()...)
	// New connections cannot read the deregistered region either.
	late := l.env.connect(l.d)
	_, err = late.addAndRead(7, l.m.Size(), l.attr, 0, 64)
	mustFail(t, "READ of a deregistered region by a later connection", err, f.accessErrors()...)
	// Other regions are unaffected.
	fresh := l.env.connect(l.d)
	fresh.addRegion(8, kept, attrKept)
	fresh.mustRead(8, 8, 0, 64)
}

func testStats(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	was := l.rig.Target.Stats()
	if was.Connections != 1 || was.Accepted != 1 {
		t.Fatalf("Stats after one connection = %+v, want Connections 1 and Accepted 1", was)
	}
	for range 10 {
		err := l.run(newBatch(rdma.Read{Region: 7, Dst: make([]byte, 100)}, rdma.Read{Region: 7, Dst: make([]byte, 28)}))
		if err != nil {
			t.Fatal(err)
		}
	}
	reads, size := uint64(20), uint64(1280)
	if !f.TargetServes {
		reads, size = 0, 0
	}
	s := func() rdma.TargetStats { return l.rig.Target.Stats() }
	// The target may update its counters after sending the response.
	testutil.Eventually(t, fmt.Sprintf("Stats counts %d more READs and at least %d more bytes", reads, size),
		func() bool { return s().Reads-was.Reads == reads && s().Bytes-was.Bytes >= size })
	if !f.TargetServes && s().Bytes != 0 {
		t.Fatalf("Stats().Bytes = %d, want 0 because READs bypass the target's CPU", s().Bytes)
	}
	l.disconnect()
	l.noConnections()
	if got := s().Accepted; got != 1 {
		t.Fatalf("Stats().Accepted is %d after the connection ended, want 1", got)
	}
}
