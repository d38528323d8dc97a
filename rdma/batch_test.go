package rdma

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const waitTimeout = testutil.WaitTimeout

func newBatch() *Batch {
	b := &Batch{}
	b.Reset()
	return b
}

func TestBatchCompletes(t *testing.T) {
	b := newBatch()
	require.False(t, b.Completed())
	boom := errors.New("boom")
	b.Complete(boom)
	require.True(t, b.Completed())
	require.ErrorIs(t, b.Err(), boom)
	for range 3 { // Wait is idempotent
		require.True(t, b.Wait(context.Background(), 0))
		require.True(t, b.Wait(context.Background(), time.Nanosecond))
	}
	<-b.Ready()
	b.Reset()
	require.False(t, b.Completed())
	require.NoError(t, b.Err())
	select {
	case <-b.Ready():
		t.Fatal("Ready fired after Reset")
	default:
	}
}

func TestBatchMisuse(t *testing.T) {
	t.Run("twice", func(t *testing.T) {
		b := newBatch()
		b.Complete(nil)
		require.Panics(t, func() { b.Complete(errors.New("second")) })
		require.NoError(t, b.Err(), "the first result must be kept")
	})
	t.Run("without Reset", func(t *testing.T) {
		require.Panics(t, func() { (&Batch{}).Complete(nil) })
	})
}

func TestBatchWaitTimeout(t *testing.T) {
	b := newBatch()
	gone, cancel := context.WithCancel(context.Background())
	cancel()
	require.False(t, b.Wait(gone, 0))
	require.False(t, b.Wait(gone, time.Hour))
	for range 3 { // the timer is reused
		start := time.Now()
		require.False(t, b.Wait(context.Background(), 3*time.Millisecond))
		require.GreaterOrEqual(t, time.Since(start), 3*time.Millisecond)
	}
	b.Complete(nil)
	require.True(t, b.Wait(gone, 0), "completion takes precedence over cancellation")
}

func TestBatchManyWaiters(t *testing.T) {
	for round := range 50 {
		b := newBatch()
		if round%2 == 1 { // use a WaitFunc that consumes the wakeup token
			b.SetWaiter(func(ctx context.Context, b *Batch, _ time.Duration) {
				select {
				case <-b.Ready():
				case <-ctx.Done():
				}
			})
		}
		var wg sync.WaitGroup
		var here atomic.Int32
		for w := range 8 {
			wg.Go(func() {
				here.Add(1)
				var limit time.Duration
				if w%2 == 1 {
					limit = waitTimeout
				}
				if !b.Wait(context.Background(), limit) {
					t.Error("Wait returned false for a completed batch")
				}
			})
		}
		for here.Load() < 8 {
			runtime.Gosched()
		}
		for range 100 { // let most waiters block
			runtime.Gosched()
		}
		b.Complete(nil)
		wg.Wait()
	}
}

func TestBatchWaiter(t *testing.T) {
	for name, f := range map[string]WaitFunc{
		"completes the batch":  func(_ context.Context, b *Batch, _ time.Duration) { b.Complete(nil) },
		"returns early":        func(_ context.Context, b *Batch, _ time.Duration) { go b.Complete(nil) },
		"takes the token":      func(_ context.Context, b *Batch, _ time.Duration) { go b.Complete(nil); <-b.Ready() },
		"runs until the limit": func(_ context.Context, b *Batch, d time.Duration) { <-time.After(d); b.Complete(nil) },
	} {
		t.Run(name, func(t *testing.T) {
			b := newBatch()
			b.SetWaiter(f)
			limit := waitTimeout
			if name == "runs until the limit" {
				limit = time.Millisecond
			}
			require.True(t, b.Wait(context.Background(), limit))
		})
	}
	t.Run("cleared by Reset", func(t *testing.T) {
		b := newBatch()
		b.SetWaiter(func(context.Context, *Batch, time.Duration) { t.Error("called after Reset") })
		b.Complete(nil)
		b.Reset()
		require.False(t, b.Wait(context.Background(), time.Millisecond))
	})
}

// A wakeup token from the previous completion that arrives after Reset must not end a Wait.
func TestBatchStaleToken(t *testing.T) {
	b := newBatch()
	b.Complete(nil)
	ready := b.ready
	b.Reset()
	signal(ready) // the late wakeup token
	require.False(t, b.Wait(context.Background(), time.Millisecond), "a stale token was treated as a completion")
	signal(ready)
	go b.Complete(nil)
	require.True(t, b.Wait(context.Background(), waitTimeout))
	require.True(t, b.Completed())
}

// Completion must synchronize provider and caller. The buffer is an unsynchronized variable so that
// the race detector reports a missing happens-before edge.
func TestBatchReuse(t *testing.T) {
	b := newBatch()
	posted := make(chan int)
	var buffer int
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := range posted {
			buffer = i
			b.Complete(nil)
		}
	})
	for i := range 20_000 {
		posted <- i
		switch i % 3 {
		case 0:
			// Busy-wait, so that the batch is seen as complete before its wakeup token is sent.
			for spins := 0; !b.Completed(); spins++ {
				if spins > 10_000 {
					runtime.Gosched()
				}
			}
		case 1:
			require.True(t, b.Wait(context.Background(), 0))
		case 2:
			require.True(t, b.Wait(context.Background(), waitTimeout))
		}
		require.Equal(t, i, buffer)
		b.Reset()
	}
	close(posted)
	wg.Wait()
}

func TestBatchWaitDoesNotAllocate(t *testing.T) {
	b := newBatch()
	ctx := context.Background()
	b.Wait(ctx, time.Nanosecond)
	got := testing.AllocsPerRun(100, func() {
		b.Wait(ctx, time.Microsecond)
		b.Complete(nil)
		b.Wait(ctx, 0)
		b.Reset()
	})
	require.Zero(t, got)
}

func TestBatchCompleteInline(t *testing.T) {
	b := new(Batch)
	require.Panics(t, func() { b.CompleteInline(nil) }, "without Reset")
	want := errors.New("seen")
	for _, first := range []error{want, nil} {
		b.Reset()
		require.False(t, b.Completed())
		b.CompleteInline(first)
		require.True(t, b.Completed())
		require.Equal(t, first, b.Err())
		require.True(t, b.Wait(t.Context(), 0))
		select {
		case <-b.Ready():
		default:
			t.Fatal("Ready did not fire for a completed batch")
		}
		require.Panics(t, func() { b.CompleteInline(nil) })
		require.Panics(t, func() { b.Complete(nil) })
	}
	// A batch can alternate between Complete and CompleteInline.
	b.Reset()
	select {
	case <-b.Ready():
		t.Fatal("Ready fired before the batch was posted")
	default:
	}
	b.Complete(nil)
	<-b.Ready()
	b.Reset()
	b.CompleteInline(want)
	require.Equal(t, want, b.Err())
}
