package verbs

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// newBusyRail returns a rail with a batch in flight, whose poll lock is taken. Waiters can only
// sleep on it, so it needs no device. testPoll covers polling.
func newBusyRail() *rail {
	r := &rail{wakeup: make(chan struct{}, 1), dying: make(chan struct{})}
	r.c = &conn{in: &initiator{p: Provider{SpinTime: time.Millisecond}}}
	r.batches.Store(1)
	r.poll.Lock()
	return r
}

// newBatchOn returns a batch that seems to be in flight on r, and that only the test completes.
func newBatchOn(r *rail) (*rdma.Batch, *work) {
	w := new(work)
	w.rail.Store(r)
	b := &rdma.Batch{Work: w}
	b.Reset()
	return b, w
}

func TestWaitEnds(t *testing.T) {
	const soon, late = time.Second, time.Hour
	for name, c := range map[string]struct {
		completeAfter, cancelAfter, limit time.Duration
	}{
		"batch completes without a limit":  {completeAfter: soon, cancelAfter: late},
		"batch completes within the limit": {completeAfter: soon, cancelAfter: late, limit: late},
		"context is done":                  {completeAfter: late, cancelAfter: soon, limit: late},
		"limit expires":                    {completeAfter: late, cancelAfter: late, limit: soon},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				r := newBusyRail()
				b, w := newBatchOn(r)
				ctx, cancel := context.WithTimeout(t.Context(), c.cancelAfter)
				defer cancel()
				completion := time.AfterFunc(c.completeAfter, func() { b.Complete(nil) })
				defer completion.Stop()
				r.sleepers.Add(1) // another waiter

				start := time.Now()
				r.c.wait(ctx, b, c.limit)
				require.Equal(t, soon, time.Since(start))
				require.EqualValues(t, 1, r.sleepers.Load())
				require.Len(t, r.wakeup, 1, "the other waiter must be woken")
				require.False(t, w.claimed.Load())
				if c.limit > 0 {
					require.False(t, w.timer.Stop(), "the timer was left running")
				}
			})
		})
	}
}

func TestWaiterFollowsBatchToAnotherRail(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		from := newBusyRail()
		to := newBusyRail()
		b, w := newBatchOn(from)
		go from.c.wait(t.Context(), b, 0)
		synctest.Wait()
		from.sleepers.Add(1) // another waiter

		w.rail.Store(to)
		from.wakeSleeper()
		synctest.Wait()
		require.EqualValues(t, 1, to.sleepers.Load())
		require.Len(t, from.wakeup, 1, "the other waiter must be woken")
	})
}

func TestWaiterSleep(t *testing.T) {
	const limit = time.Second
	for name, c := range map[string]struct {
		wantsToPoll, lockFree, woken bool
		wantSlept                    time.Duration
		wantNewSpin                  bool
	}{
		"another waiter is polling":        {wantsToPoll: true, wantSlept: limit},
		"the polling waiter has just left": {wantsToPoll: true, lockFree: true},
		"the spin time is used up":         {lockFree: true, wantSlept: limit},
		"a wakeup renews the spin time":    {woken: true, wantNewSpin: true},
	} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				r := newBusyRail()
				if c.lockFree {
					r.poll.Unlock()
				}
				if c.woken {
					r.wakeup <- struct{}{}
				}
				start := time.Now()
				w := waiter{rail: r, spinTime: time.Millisecond, now: start, deadline: start.Add(limit)}
				w.batch, w.work = newBatchOn(r)
				w.sleep(t.Context(), c.wantsToPoll)
				require.Equal(t, c.wantSlept, time.Since(start))
				require.Equal(t, c.wantNewSpin, w.spinEnd.After(w.now))
				require.Zero(t, r.sleepers.Load())
			})
		})
	}
}

func TestWaiterSpinLeft(t *testing.T) {
	now := time.Now()
	for name, c := range map[string]struct {
		spinEnd, deadline time.Time
		dying             bool
		want              time.Duration
	}{
		"no deadline":          {spinEnd: now.Add(time.Minute), want: time.Minute},
		"deadline comes first": {spinEnd: now.Add(time.Minute), deadline: now.Add(time.Second), want: time.Second},
		"spin time is used up": {spinEnd: now.Add(-time.Second)},
		"rail has failed":      {spinEnd: now.Add(time.Minute), dying: true},
	} {
		t.Run(name, func(t *testing.T) {
			w := waiter{rail: newBusyRail(), now: now, spinEnd: c.spinEnd, deadline: c.deadline}
			if c.dying {
				close(w.rail.dying)
			}
			require.Equal(t, c.want, w.spinLeft())
		})
	}
}

// A waiter that spins in vain whenever it may gets only its share of a core.
func TestSpinBudget(t *testing.T) {
	const spin, total = 200 * time.Microsecond, 10 * time.Second
	var budget spinBudget
	var spun time.Duration
	now := time.Now()
	for range total / spin {
		if !budget.spent(now) {
			budget.charge(now.Add(spin), spin)
			spun += spin
		}
		now = now.Add(spin)
	}
	require.InDelta(t, total/spinShare+spinBurst, spun, float64(2*spin))
	require.False(t, budget.spent(now.Add(spin*spinShare)), "the budget must recover")
}

func TestWaitDoesNotAllocate(t *testing.T) {
	r := newBusyRail()
	b, _ := newBatchOn(r)
	require.Zero(t, testing.AllocsPerRun(100, func() { r.c.wait(t.Context(), b, time.Nanosecond) }))
}
