package rdmatest

import (
	"encoding/binary"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// wordAt returns a pointer to the 8-byte word at offset, for atomic stores.
func wordAt(m *rdma.Memory, offset uint64) *uint64 {
	b := m.Bytes()[offset : offset+8]
	return (*uint64)(unsafe.Pointer(&b[0]))
}

// uniformWord returns a word of eight equal bytes, which makes tearing detectable.
func uniformWord(k uint64) uint64 { return (k & 0xff) * 0x0101010101010101 }

// writeUntil calls fn repeatedly in the background until the returned function is called. It yields
// between calls to avoid starving the provider on a machine with few cores.
func writeUntil(fn func(round uint64)) (stop func()) {
	quit := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		for k := uint64(1); ; k++ {
			select {
			case <-quit:
				return
			default:
				fn(k)
				runtime.Gosched()
			}
		}
	}()
	return func() { close(quit); <-done }
}

// testAtomicWords reads 64-byte records over many connections during concurrent writes and checks
// that no word is torn. Longer READs may be torn but must not overrun Dst.
func testAtomicWords(t *testing.T, f Factory) {
	const conns = 50
	const records = 256
	s := newEnv(t, f)
	d := s.domain("d")
	m := s.memory(7, records*64)
	clear(m.Bytes())
	attr := s.register(d, 7, m)
	pairs := make([]*connPair, conns)
	var wg sync.WaitGroup
	for i := range pairs { // connect concurrently
		wg.Go(func() {
			l, err := s.tryConnect(d)
			if err != nil {
				t.Errorf("connection %d: %v", i, err)
				return
			}
			pairs[i] = l
			if err := l.conn.AddRegion(7, m.Size(), attr); err != nil {
				t.Errorf("add region: %v", err)
			}
		})
	}
	wg.Wait()
	if t.Failed() {
		return
	}
	stop := writeUntil(func(k uint64) {
		for i := range uint64(records * 8) {
			atomic.StoreUint64(wordAt(m, i*8), uniformWord(k+i))
		}
	})
	for i, l := range pairs {
		wg.Go(func() { readRecords(t, l, i, records) })
	}
	wg.Wait()
	stop()
}

func readRecords(t *testing.T, l *connPair, seed, records int) {
	const guard = 0x5a
	buf := make([]byte, 8192+8)
	long := buf[:8192:8192]
	for i := range scaled(100) {
		b := newBatch(
			rdma.Read{Region: 7, Offset: uint64((seed + i) % records * 64), Dst: make([]byte, 64)},
			rdma.Read{Region: 7, Offset: uint64((seed*7 + i) % records * 64), Dst: make([]byte, 64)},
			rdma.Read{Region: 7, Offset: uint64(i % records * 64), Dst: make([]byte, 8)},
			rdma.Read{Region: 7, Offset: uint64(i % 100 * 64), Dst: long})
		for j := range buf[8192:] {
			buf[8192+j] = guard
		}
		l.conn.Post(b)
		if !b.Wait(t.Context(), waitTimeout) || b.Err() != nil {
			t.Errorf("READ of records: complete %v, error %v", b.Completed(), b.Err())
			return
		}
		for _, r := range b.Reads[:3] {
			for o := 0; o < len(r.Dst); o += 8 {
				if w := binary.LittleEndian.Uint64(r.Dst[o:]); w != uniformWord(w) {
					t.Errorf("READ of %d bytes at %d: word %d is torn: %#x", len(r.Dst), r.Offset, o/8, w)
					return
				}
			}
		}
		for _, g := range buf[8192:] {
			if g != guard {
				t.Error("a long READ wrote beyond its Dst")
				return
			}
		}
	}
}

// testFence checks that fenced READs execute after the earlier ones. A writer stores an increasing
// counter in region 1 and then in region 2. A batch that reads region 2 and then region 1 must
// therefore never find a lower value in region 1.
func testFence(t *testing.T, f Factory) {
	s := newEnv(t, f)
	d := s.domain("d")
	l := s.connect(d)
	first := s.memory(1, 4096)
	second := s.memory(2, 64<<10)
	clear(first.Bytes())
	clear(second.Bytes())
	l.addRegion(1, first, s.register(d, 1, first))
	l.addRegion(2, second, s.register(d, 2, second))
	stop := writeUntil(func(k uint64) {
		atomic.StoreUint64(wordAt(first, 64), k)
		atomic.StoreUint64(wordAt(second, 32<<10), k)
	})
	defer stop()
	reads := []rdma.Read{
		{Region: 2, Offset: 32 << 10, Dst: make([]byte, 8)},
		{Region: 1, Offset: 64, Dst: make([]byte, 64), Fence: true},
		{Region: 2, Offset: 0, Dst: make([]byte, 16<<10), Fence: true}, // a fence also holds back later READs
		{Region: 1, Offset: 64, Dst: make([]byte, 8)},
		{Region: 1, Offset: 0, Dst: make([]byte, 4096)},
		{Region: 1, Offset: 64, Dst: make([]byte, 8), Fence: true},
	}
	b := newBatch(reads...)
	for range scaled(2000) {
		require.NoError(t, l.run(b), "batch of ordered READs failed")
		was := uint64(0)
		for i, r := range b.Reads {
			if i == 2 || i == 4 {
				continue
			}
			w := binary.LittleEndian.Uint64(r.Dst)
			if w < was {
				t.Fatalf("READs executed out of order: READ %d returned %d after an earlier one returned %d", i, w, was)
			}
			was = w
		}
		b.Reset()
	}
}

// testReadsAreFresh checks that a READ observes all stores made before it was posted.
func testReadsAreFresh(t *testing.T, f Factory) {
	l := newFixture(t, f, 4096)
	b := newBatch(rdma.Read{Region: 7, Offset: 128, Dst: make([]byte, 8)})
	for k := range uint64(scaled(2000)) {
		atomic.StoreUint64(wordAt(l.m, 128), k)
		require.NoError(t, l.run(b))
		if got := binary.LittleEndian.Uint64(b.Reads[0].Dst); got != k {
			t.Fatalf("READ saw %d, but %d was stored before it was posted", got, k)
		}
		b.Reset()
	}
}
