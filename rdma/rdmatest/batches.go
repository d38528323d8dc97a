package rdmatest

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// held returns a fixture whose READs do not complete until the returned release function is called.
// ok is false if the provider cannot delay READs.
func held(t *testing.T, f Factory) (l *fixture, release func(), ok bool) {
	t.Helper()
	l = newFixture(t, f, 64<<10)
	if l.rig.Suspend == nil {
		t.Log("skipping: this provider cannot delay READs (Rig.Suspend is nil)")
		return nil, nil, false
	}
	return l, sync.OnceFunc(l.rig.Suspend()), true
}

func (l *connPair) post(n int) []*rdma.Batch {
	batches := make([]*rdma.Batch, n)
	for i := range batches {
		batches[i] = newBatch(rdma.Read{Region: 7, Offset: uint64(i * 64), Dst: make([]byte, 64)},
			rdma.Read{Region: 7, Offset: uint64(i), Dst: make([]byte, 1000)})
		l.conn.Post(batches[i])
	}
	return batches
}

func testCloseWhileOutstanding(t *testing.T, f Factory) {
	l, release, ok := held(t, f)
	if !ok {
		return
	}
	defer release()
	batches := l.post(20)
	require.NoError(t, l.conn.Close(), "close")
	for _, b := range batches {
		if !b.Completed() {
			t.Fatal("Close returned with a batch outstanding")
		}
		mustFail(t, "batch outstanding at Close", b.Err(), rdma.ErrClosed)
		clear(b.Reads[0].Dst)
	}
	l.mustBeClosed()
}

func testRevokeWhileOutstanding(t *testing.T, f Factory) {
	l, release, ok := held(t, f)
	if !ok {
		return
	}
	defer release()
	batches := l.post(20)
	require.NoError(t, l.ep.Close(), "endpoint close")
	awaitDone(t, "conn", l.conn.Done())
	for _, b := range batches {
		testutil.Eventually(t, "batch complete", b.Completed)
		mustFail(t, "batch outstanding at the revocation", b.Err(), disconnectErrors...)
	}
}

func testCompletesWithoutWaiter(t *testing.T, f Factory) {
	l := newFixture(t, f, 64<<10)
	for _, b := range l.post(50) {
		testutil.Eventually(t, "batch complete", b.Completed)
		require.NoError(t, b.Err(), "batch failed")
		mustMatch(t, b.Reads[0].Dst, 7, b.Reads[0].Offset)
		mustMatch(t, b.Reads[1].Dst, 7, b.Reads[1].Offset)
	}
}

// testBacklog checks that Post does not block when unread responses exceed every transport buffer.
func testBacklog(t *testing.T, f Factory) {
	l := newFixture(t, f, 1<<20)
	batches := make([]*rdma.Batch, 300)
	within(t, "posting a backlog", func() {
		for i := range batches {
			batches[i] = newBatch(rdma.Read{Region: 7, Offset: uint64(i * 64), Dst: make([]byte, 64<<10)})
			l.conn.Post(batches[i])
		}
	})
	for _, b := range batches {
		await(t, b)
		require.NoError(t, b.Err(), "a queued batch failed")
		mustMatch(t, b.Reads[0].Dst[:4096], 7, b.Reads[0].Offset)
	}
}

// testKilledWhilePosting closes connections from either side under load. Every batch must complete
// exactly once, with correct data or an expected error.
func testKilledWhilePosting(t *testing.T, f Factory) {
	for _, k := range []struct {
		name    string
		kill    func(*fixture) error
		classes []error
	}{
		{"endpoint", func(l *fixture) error { return l.ep.Close() }, disconnectErrors},
		{"domain", func(l *fixture) error { return l.d.Close() }, disconnectErrors},
		{"target", func(l *fixture) error { return l.rig.Target.Close() }, disconnectErrors},
		{"conn", func(l *fixture) error { return l.conn.Close() }, []error{rdma.ErrClosed}},
		{"initiator", func(l *fixture) error { return l.rig.Initiator.Close() }, []error{rdma.ErrClosed}},
	} {
		t.Run(k.name, func(t *testing.T) {
			for range scaled(5) {
				l := newFixture(t, f, 64<<10)
				killUnderLoad(t, l, func() error { return k.kill(l) }, k.classes)
				l.env.close()
			}
		})
	}
}

func killUnderLoad(t *testing.T, l *fixture, kill func() error, classes []error) {
	t.Helper()
	const posters, window = 8, 4
	var wg sync.WaitGroup
	warm := make(chan struct{}, posters)
	for p := range posters {
		wg.Go(func() {
			var ring [window]*rdma.Batch
			for i := 0; ; i++ {
				b := ring[i%window]
				if b == nil {
					b = newBatch(rdma.Read{Region: 7, Offset: uint64(8 * p), Dst: make([]byte, 64)},
						rdma.Read{Region: 7, Offset: uint64(p), Dst: make([]byte, 2000)})
					ring[i%window] = b
				} else {
					if !b.Wait(context.Background(), waitTimeout) {
						t.Errorf("batch not complete after %v", waitTimeout)
						return
					}
					if b.Err() != nil {
						break
					}
					mustMatchAsync(t, b)
					b.Reset()
				}
				l.conn.Post(b)
				if i == 3*window {
					warm <- struct{}{}
				}
			}
			checkAllComplete(t, ring[:], classes)
		})
	}
	for range posters {
		<-warm
	}
	if err := kill(); err != nil {
		t.Errorf("close connection under load: %v", err)
	}
	wg.Wait()
}

// mustMatchAsync is like mustMatch but does not call Fatal, so any goroutine may use it.
func mustMatchAsync(tb testing.TB, b *rdma.Batch) {
	for _, r := range b.Reads {
		for i, c := range r.Dst {
			if c != pattern(7, r.Offset+uint64(i)) {
				tb.Errorf("READ at %d: byte %d is wrong", r.Offset, i)
				return
			}
		}
		clear(r.Dst)
	}
}

// checkAllComplete checks that all batches complete without a call to Wait.
func checkAllComplete(t *testing.T, ring []*rdma.Batch, classes []error) {
	deadline := time.Now().Add(waitTimeout)
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for _, b := range ring {
		if b == nil {
			continue
		}
		for !b.Completed() {
			if time.Now().After(deadline) {
				t.Error("a batch posted before the end of the connection never completed")
				return
			}
			<-tick.C
		}
		if err := b.Err(); err != nil && !isAny(err, classes) {
			t.Errorf("batch ended with %q, want one of %v", err, classes)
		}
		clear(b.Reads[0].Dst)
	}
}

func isAny(err error, classes []error) bool {
	return slices.ContainsFunc(classes, func(c error) bool { return errors.Is(err, c) })
}

// testWaitTimeout checks that a timeout or cancellation ends Wait but leaves the READ in flight.
func testWaitTimeout(t *testing.T, f Factory) {
	l, release, ok := held(t, f)
	if !ok {
		return
	}
	batches := l.post(3)
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	for _, b := range batches {
		if b.Wait(context.Background(), 2*time.Millisecond) {
			t.Fatal("Wait with a time limit returned true while the READ was in flight")
		}
		if b.Wait(gone, 0) || b.Wait(gone, time.Hour) {
			t.Fatal("Wait with a canceled context returned true while the READ was in flight")
		}
		late, cancel := context.WithTimeout(context.Background(), 2*time.Millisecond)
		if b.Wait(late, 0) {
			t.Fatal("Wait with a deadline returned true while the READ was in flight")
		}
		cancel()
		if b.Completed() {
			t.Fatal("Completed returned true while the READ was in flight")
		}
	}
	release()
	for _, b := range batches {
		await(t, b)
		require.NoError(t, b.Err(), "batch failed after an earlier Wait timed out")
		mustMatch(t, b.Reads[0].Dst, 7, b.Reads[0].Offset)
		if !b.Wait(gone, 0) {
			t.Fatal("Wait with a canceled context returned false for a completed batch")
		}
	}
	l.mustRead(7, 7, 0, 64)
}

// testSharedWait checks that a waiter that runs the provider's I/O does not starve other waiters or
// lose their completions.
func testSharedWait(t *testing.T, f Factory) {
	l := newFixture(t, f, 64<<10)
	var wg sync.WaitGroup
	for w := range 16 {
		wg.Go(func() {
			b := newBatch(rdma.Read{Region: 7, Offset: uint64(64 * w), Dst: make([]byte, 64)})
			for i := range 200 {
				l.conn.Post(b)
				ctx, cancel := context.WithCancel(context.Background())
				if (i+w)%3 == 0 {
					cancel() // make the first Wait return immediately
					b.Wait(ctx, 0)
				}
				if !b.Wait(context.Background(), waitTimeout) {
					t.Errorf("waiter %d, READ %d: not complete after %v", w, i, waitTimeout)
				}
				cancel()
				if b.Err() != nil {
					t.Errorf("waiter %d, READ %d: %v", w, i, b.Err())
					return
				}
				mustMatchAsync(t, b)
				b.Reset()
			}
		})
	}
	wg.Wait()
}
