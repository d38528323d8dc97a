//go:build linux

package shm

import (
	"encoding/binary"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The first READ after Endpoint.Close fails, even if the client has not yet seen the socket close.
func TestRevokeIsImmediate(t *testing.T) {
	s := newPair(t, &Provider{})
	for range 100 {
		c, ep := s.connectEndpoint()
		require.NoError(t, s.read(c, 8, 1024))
		require.NoError(t, ep.Close())
		require.ErrorIs(t, s.read(c, 8, 1024), rdma.ErrRevoked)
		awaitDone(t, "connection", c.Done())
		require.ErrorIs(t, c.Err(), rdma.ErrRevoked)
		require.NoError(t, c.Close())
	}
}

// The first READ after Deregister fails, while concurrent READs of other regions succeed.
func TestDeregisterIsImmediate(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	var stop atomic.Bool
	var wg sync.WaitGroup
	for range 3 {
		wg.Go(func() {
			b := benchBatch(rdma.Read{Region: pairRegion, Offset: 64, Dst: make([]byte, 64)})
			for !stop.Load() {
				b.Reset()
				c.Post(b)
				if b.Err() != nil {
					t.Errorf("READ of an unaffected region: %v", b.Err())
					return
				}
				runtime.Gosched()
			}
		})
	}
	_, maps := resources(t)
	for i := range scaled(40) { // few iterations, because the readers starve the socket goroutines
		m := s.alloc(8192)
		id := rdma.RegionID(1000 + i)
		at, err := s.domain.Register(id, m)
		require.NoError(t, err)
		require.NoError(t, c.AddRegion(id, m.Size(), at))
		b := benchBatch(rdma.Read{Region: id, Offset: 4096, Dst: make([]byte, 64)})
		post := func() error {
			b.Reset()
			c.Post(b)
			return b.Err()
		}
		require.NoError(t, post())
		require.NoError(t, s.domain.Deregister(id))
		require.ErrorIs(t, post(), rdma.ErrAccess)
		require.False(t, c.HasRegion(id))
		require.ErrorIs(t, c.AddRegion(id, m.Size(), at), rdma.ErrAccess)
	}
	stop.Store(true)
	wg.Wait()
	testutil.Eventually(t, "the client releases its mappings", func() bool {
		_, now := resources(t)
		return now <= maps+scaled(40) // the server's mappings remain
	})
}

// The test crashes if a connection unmaps memory while a READ is copying from it.
func TestCloseUnderReaders(t *testing.T) {
	s := newPair(t, &Provider{})
	for round := range scaled(30) {
		c, ep := s.connectEndpoint()
		var wg, started sync.WaitGroup
		for range 4 {
			started.Add(1)
			wg.Go(func() {
				b := benchBatch(rdma.Read{Region: pairRegion, Offset: 4096, Dst: make([]byte, 64<<10)})
				for first := true; ; first = false {
					b.Reset()
					c.Post(b)
					if first {
						started.Done()
					}
					if b.Err() != nil {
						return
					}
				}
			})
		}
		started.Wait()
		if round%2 == 0 {
			require.NoError(t, ep.Close())
		} else {
			require.NoError(t, c.Close())
		}
		wg.Wait()
		require.NoError(t, c.Close())
	}
}

// A mapping removed from the table stays mapped until the last active reader leaves.
func TestUnmapWaitsForReaders(t *testing.T) {
	for _, c := range []struct {
		name string
		end  func(*pair, *conn)
	}{
		{"region revoked", func(s *pair, _ *conn) { require.NoError(t, s.domain.Deregister(pairRegion)) }},
		{"connection closed", func(_ *pair, c *conn) { c.fail(rdma.ErrClosed) }},
		{"socket closed", func(_ *pair, c *conn) { _ = c.sock.Close() }},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newPair(t, &Provider{})
			conn := s.connect()
			_, before := resources(t)
			inside := conn.readers.enterAny()
			m := conn.table.Load().find(pairRegion)
			c.end(s, conn)
			testutil.Eventually(t, "region removed from the table", func() bool { return !conn.HasRegion(pairRegion) })
			for range scaled(300) {
				_, now := resources(t)
				// +1: the server may unmap its status page
				require.GreaterOrEqual(t, now+1, before, "unmapped while a reader was active")
				require.Equal(t, s.memory.Bytes()[77], m[77])
			}
			inside.inside.Add(-1)
			testutil.Eventually(t, "unmapped", func() bool { _, now := resources(t); return now+1 <= before })
			require.NoError(t, conn.Close())
		})
	}
}

// Reconnecting must not leak descriptors, mappings or goroutines.
func TestReconnects(t *testing.T) {
	s := newPair(t, &Provider{})
	cycle := func(i int) {
		c, ep := s.connectEndpoint()
		require.NoError(t, s.read(c, 0, 64))
		if i%2 == 0 {
			require.NoError(t, c.Close())
			awaitDone(t, "endpoint", ep.Done())
		} else {
			require.NoError(t, ep.Close())
			awaitDone(t, "connection", c.Done())
		}
	}
	cycle(0)
	cycle(1)
	settled := func() bool { return s.target.Stats().Connections == 0 && s.target.endpoints.Load() == 0 }
	testutil.Eventually(t, "the target releases the warm-up connections", settled)
	testutil.Eventually(t, "the initiator releases the warm-up connections", func() bool { return openConns(s.in) == 0 })
	fds, maps := resources(t)
	goroutines := runtime.NumGoroutine()
	for i := range scaled(1000) {
		cycle(i)
	}
	testutil.Eventually(t, "resources released", func() bool {
		nowFDs, nowMaps := resources(t)
		return settled() && nowFDs <= fds && nowMaps <= maps && runtime.NumGoroutine() <= goroutines
	})
	require.Equal(t, uint64(scaled(1000)+2), s.target.Stats().Accepted)
}

func openConns(in rdma.Initiator) int {
	i := in.(*initiator)
	i.mu.Lock()
	defer i.mu.Unlock()
	return len(i.mu.conns)
}

// READs of up to maxWordCopy bytes never return a torn word.
func TestAtomicWords(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	const at = 4096
	var stop atomic.Bool
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop.Store(true)
	clear(s.memory.Bytes()[at : at+maxWordCopy])
	wg.Go(func() {
		for k := uint64(0); !stop.Load(); k++ {
			for i := 0; i < maxWordCopy; i += 8 {
				atomic.StoreUint64((*uint64)(unsafe.Pointer(&s.memory.Bytes()[at+i])), k%251*0x0101010101010101)
			}
		}
	})
	b := benchBatch(rdma.Read{Region: pairRegion, Offset: at, Dst: make([]byte, maxWordCopy)})
	for range 100_000 {
		postOnce(t, c, b)
		for i := 0; i < maxWordCopy; i += 8 {
			w := binary.NativeEndian.Uint64(b.Reads[0].Dst[i:])
			if w != w&0xff*0x0101010101010101 {
				t.Fatalf("torn word %#x", w)
			}
		}
	}
}

func TestBounds(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	size := s.memory.Size()
	for _, r := range []struct{ offset, n uint64 }{
		{offset: size, n: 8},
		{offset: size - 7, n: 8},
		{offset: 1 << 63, n: 8},
		{offset: ^uint64(0), n: 8},
		{offset: ^uint64(0) - 7, n: 8},
		{offset: 0, n: size + 8},
		{offset: size - 64, n: 128},
	} {
		b := benchBatch(
			rdma.Read{Region: pairRegion, Offset: 0, Dst: make([]byte, 8)},
			rdma.Read{Region: pairRegion, Offset: r.offset, Dst: make([]byte, r.n)})
		b.Reset()
		c.Post(b)
		require.ErrorIs(t, b.Err(), rdma.ErrAccess, "%d at %d", r.n, r.offset)
	}
	require.NoError(t, s.read(c, size-64, 64))
	require.NoError(t, s.read(c, 3, 100))
	require.NoError(t, s.read(c, 0, int(size)))
	require.NoError(t, s.read(c, size-1, 1))
}

func TestParallelAddRegion(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	for i := range 50 {
		m := s.alloc(4096)
		id := rdma.RegionID(2000 + i)
		at, err := s.domain.Register(id, m)
		require.NoError(t, err)
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				if err := c.AddRegion(id, m.Size(), at); err != nil {
					t.Errorf("region %d: %v", id, err)
				}
			})
		}
		wg.Wait()
		require.True(t, c.HasRegion(id))
	}
	require.NoError(t, c.Err())
}

func TestWaitQuiet(t *testing.T) {
	var r readers
	b := new(rdma.Batch)
	s := r.enter(b)
	quiet := make(chan struct{})
	var left atomic.Bool
	go func() {
		defer close(quiet)
		r.waitQuiet()
		if !left.Load() {
			t.Error("waitQuiet returned while a reader was active")
		}
	}()
	for range 1000 {
		runtime.Gosched()
	}
	left.Store(true)
	s.inside.Add(-1)
	awaitDone(t, "quiet", quiet)
}

// A second request for a region that was just mapped must not leak a mapping.
func TestDuplicateRegionRequest(t *testing.T) {
	s := newPair(t, &Provider{})
	c := s.connect()
	_, before := resources(t)
	w, first, err := c.join(pairRegion, s.memory.Size()) // AddRegion without its HasRegion check
	require.NoError(t, err)
	require.True(t, first)
	_, err = c.sock.Write(encodeGetRegion(pairRegion))
	require.NoError(t, err)
	awaitDone(t, "response", w.done)
	require.NoError(t, w.err)
	require.NoError(t, s.read(c, 3, 100))
	_, after := resources(t)
	require.Equal(t, before, after, "mappings")
}
