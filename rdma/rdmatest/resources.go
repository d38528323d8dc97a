package rdmatest

import (
	"cmp"
	"context"
	"os"
	"runtime"
	"testing"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// testReconnects checks that closing connections from either side leaks no endpoints, goroutines or
// file descriptors.
func testReconnects(t *testing.T, f Factory) {
	rounds := cmp.Or(f.Reconnects, 1000)
	if testing.Short() {
		rounds = min(rounds, 30)
	}
	l := newFixture(t, f, 4096)
	l.disconnect()
	cycle := func(i int) {
		c := l.another()
		c.mustRead(7, 7, 0, 64)
		switch i % 3 {
		case 0:
			_ = c.conn.Close()
			awaitDone(t, "endpoint", c.ep.Done())
		case 1:
			_ = c.ep.Close()
			awaitDone(t, "conn", c.conn.Done())
			_ = c.conn.Close()
		case 2:
			c.disconnect()
		}
	}
	for i := range 6 { // trigger lazy initialization before taking the baseline
		cycle(i)
	}
	l.noConnections()
	goroutines := runtime.NumGoroutine()
	files := openFiles()
	for i := range rounds {
		cycle(i)
	}
	l.noConnections()
	testutil.Eventually(t, "the goroutine count returns to its baseline", func() bool {
		return runtime.NumGoroutine() <= goroutines
	})
	testutil.Eventually(t, "the file descriptor count returns to its baseline", func() bool {
		return openFiles() <= files
	})
	if got, want := l.rig.Target.Stats().Accepted, uint64(rounds+7); got != want {
		t.Errorf("Stats().Accepted is %d, want %d", got, want)
	}
}

// openFiles returns the number of open file descriptors, or 0 if /proc is unavailable.
func openFiles() int {
	e, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		return 0
	}
	return len(e)
}

func testAllocations(t *testing.T, f Factory) {
	l := newFixture(t, f, 64<<10)
	if conn, ok := l.conn.(rdma.Multirail); ok { // Opening rails in the background allocates too.
		if err := conn.AwaitRails(t.Context()); err != nil {
			t.Logf("some rails did not open: %v", err)
		}
	}
	for _, n := range []int{1, 8} {
		reads := make([]rdma.Read, n)
		for i := range reads {
			reads[i] = rdma.Read{Region: 7, Offset: uint64(i * 4096), Dst: make([]byte, 1024)}
		}
		b := newBatch(reads...)
		ctx := context.Background()
		once := func() {
			l.conn.Post(b)
			if !b.Wait(ctx, 0) || b.Err() != nil {
				t.Errorf("READ: %v", b.Err())
			}
			b.Reset()
		}
		for range 100 {
			once()
		}
		got := testing.AllocsPerRun(500, once)
		t.Logf("batch of %d READs: %.1f allocations per Post and Wait", n, got)
		if got > f.MaxAllocs && !testutil.Race {
			t.Errorf("batch of %d READs: %.1f allocations per Post and Wait, want at most %.1f", n, got, f.MaxAllocs)
		}
	}
}

// Benchmark measures Post and Wait from one goroutine, for single READs and for a chain.
func Benchmark(b *testing.B, f Factory) {
	for _, c := range []struct {
		name        string
		chain, size int
	}{{"64B", 1, 64}, {"1KiB", 1, 1 << 10}, {"64KiB", 1, 64 << 10}, {"8x1KiB", 8, 1 << 10}} {
		b.Run(c.name, func(b *testing.B) {
			l := newFixture(b, f, 1<<20)
			reads := make([]rdma.Read, c.chain)
			for i := range reads {
				reads[i] = rdma.Read{Region: 7, Offset: uint64(i * 64 << 10), Dst: make([]byte, c.size)}
			}
			batch := newBatch(reads...)
			ctx := context.Background()
			b.SetBytes(int64(c.chain * c.size))
			b.ReportAllocs()
			for b.Loop() {
				l.conn.Post(batch)
				if !batch.Wait(ctx, 0) || batch.Err() != nil {
					b.Fatalf("READ: %v", batch.Err())
				}
				batch.Reset()
			}
		})
	}
}
