package verbs

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// # Waiting for a batch
//
// A batch completes only when some goroutine polls its rail's completion queue. Spinning on the queue
// has the lowest latency but takes a core. A completion event frees the core but costs an interrupt
// and a wakeup. So a waiter, a goroutine in conn.wait, alternates between two states:
//
//   - Polling. It holds rail.poll, spins, and completes the batches of all waiters on the rail. If
//     nothing completes for SpinTime, or spinning is refused (see maxSpinners and spinBudget), it
//     requests an event and goes to sleep.
//   - Sleeping. Another waiter is polling, or this one has used up its SpinTime. A wakeup
//     (rail.wakeSleeper) gives it a new SpinTime, and it tries to poll again.
//
// While a rail has batches in flight, someone must be due to poll it. Suppose that A polls while B
// sleeps, and A's batch completes first. No event has been requested, so nobody would see B's
// completion. Three rules prevent that:
//
//   - A waiter that leaves a rail wakes a sleeper (rail.handOff).
//   - After an event, rail.run wakes a sleeper, or requests another event if there is none.
//   - A timer requests an event if nothing has completed for a tick (rail.tick). This covers batches
//     that have no waiter.

// tick is how long batches may be in flight without any goroutine polling for them. After that, the
// queue pair requests completion events from the device instead.
const tick = time.Millisecond

// slowTick is the timer interval while completion events are enabled. It can be long, since the
// timer then only has to enforce ReadTimeout.
const slowTick = 20 * time.Millisecond

// A waiter is the state of one call of conn.wait. It stays on the stack.
type waiter struct {
	batch    *rdma.Batch
	work     *work
	rail     *rail // where the batch was last seen
	spinTime time.Duration

	now      time.Time        // the latest reading of the clock, which is costly next to a small READ
	start    time.Time        // of the wait
	spinEnd  time.Time        // when to stop polling
	deadline time.Time        // when to stop waiting; zero for never
	timeout  <-chan time.Time // fires at the deadline; nil unless work.timer is running
}

// wait implements rdma.WaitFunc.
func (c *conn) wait(ctx context.Context, b *rdma.Batch, limit time.Duration) {
	work := b.Work.(*work)
	if ctx.Err() != nil || !work.claimed.CompareAndSwap(false, true) {
		return
	}
	defer work.claimed.Store(false)

	w := waiter{
		batch:    b,
		work:     work,
		rail:     work.currentRail(),
		spinTime: c.in.p.SpinTime,
		now:      time.Now(),
	}
	w.start = w.now
	w.renewSpin()
	if limit > 0 {
		w.deadline = w.now.Add(limit)
	}
	for !b.Completed() {
		w.followBatch()
		if w.expired() || ctx.Err() != nil {
			break
		}
		spin := w.spinLeft()
		wantsToPoll := spin > 0
		if wantsToPoll && w.rail.poll.TryLock() {
			w.poll(spin)
			w.rail.poll.Unlock()
		} else {
			w.sleep(ctx, wantsToPoll)
		}
	}
	if w.timeout != nil {
		work.timer.Stop()
	}
	w.rail.handOff()
}

// followBatch moves w to the batch's rail, which changes when a rail fails or a stripe completes.
func (w *waiter) followBatch() {
	if current := w.work.currentRail(); current != w.rail {
		w.rail.handOff()
		w.rail = current
	}
}

func (w *waiter) expired() bool { return !w.deadline.IsZero() && !w.now.Before(w.deadline) }

func (w *waiter) renewSpin() { w.spinEnd = w.now.Add(w.spinTime) }

// spinLeft returns how long w may still poll.
func (w *waiter) spinLeft() time.Duration {
	if w.rail.isDying() {
		return 0 // teardown needs the poll lock
	}
	left := w.spinEnd.Sub(w.now)
	if !w.deadline.IsZero() {
		left = min(left, w.deadline.Sub(w.now))
	}
	return max(left, 0)
}

// poll spins until the rail has a completion, for at most the given duration. The caller must hold
// w.rail.poll.
func (w *waiter) poll(spin time.Duration) {
	if w.batch.Completed() || w.work.currentRail() != w.rail {
		return // the previous lock holder made progress
	}
	result := w.rail.spinPolled(spin, w.now)
	if w.batch.Completed() {
		return // without reading the clock
	}
	before := w.now
	w.now = time.Now()
	if result != spinRefused && w.now.Sub(w.start) >= w.spinTime {
		w.rail.in.spins.charge(w.now, min(w.now.Sub(before), spin))
	}
	switch {
	case result == spinProgressed:
		w.renewSpin()
	case result == spinRefused, !w.now.Before(w.spinEnd):
		w.spinEnd = w.now
		w.rail.armPolled(true)
	}
}

// sleep blocks until the wait is over or w is woken to poll. If w wants to poll and the poll lock
// has become free, it returns at once.
func (w *waiter) sleep(ctx context.Context, wantsToPoll bool) {
	if !w.deadline.IsZero() && w.timeout == nil {
		w.timeout = w.work.startTimer(w.deadline.Sub(w.now))
	}
	r := w.rail
	r.sleepers.Add(1)
	// A waiter that stopped polling just before the increment saw no sleeper, and woke none.
	if wantsToPoll && r.poll.TryLock() {
		r.poll.Unlock()
		r.sleepers.Add(-1)
		return
	}
	woken := false
	select {
	case <-r.wakeup:
		woken = true
	case <-w.timeout:
		w.timeout = nil
	case <-w.batch.Ready():
	case <-ctx.Done():
	}
	r.sleepers.Add(-1)
	w.now = time.Now()
	if woken {
		w.renewSpin()
	}
}

// handOff is called by a waiter that leaves the rail. Other waiters may have gone to sleep because
// it was polling, so one of them must take over.
func (r *rail) handOff() {
	if r.batches.Load() > 0 {
		r.wakeSleeper()
	}
}

// wakeSleeper wakes one sleeping waiter so that it polls. It returns false if there is none.
func (r *rail) wakeSleeper() bool {
	if r.sleepers.Load() == 0 {
		return false
	}
	select {
	case r.wakeup <- struct{}{}:
	default: // a wakeup is already pending
	}
	return true
}

// maxSpinners limits the goroutines that busy-poll on one device. A batch of samples touches dozens
// of nodes, and a spinning thread for each would take the cores from the training job.
const maxSpinners = 2

const (
	// spinShare is the share of one core, as a divisor, that an initiator may spend spinning for slow
	// batches.
	spinShare = 32
	// spinBurst is how much of that time it may spend at once.
	spinBurst = 2 * time.Millisecond
)

// A spinBudget limits the spinning for slow batches, which are those that take longer than SpinTime.
// Spinning gains them nothing, and on a congested fabric every process of a host would do it at once.
// Once the budget is spent, all waiters sleep until it has recovered.
type spinBudget struct {
	repaid atomic.Int64 // when all charges will have been earned back, in nanoseconds since processStart
}

var processStart = time.Now()

// charge counts a spin of the given duration.
func (b *spinBudget) charge(now time.Time, spun time.Duration) {
	for {
		repaid := b.repaid.Load()
		from := max(time.Duration(repaid), now.Sub(processStart))
		if b.repaid.CompareAndSwap(repaid, int64(from+spun*spinShare)) {
			return
		}
	}
}

func (b *spinBudget) spent(now time.Time) bool {
	return time.Duration(b.repaid.Load())-now.Sub(processStart) > spinBurst*spinShare
}

// A spinResult says why spinPolled returned.
type spinResult int

const (
	spinProgressed spinResult = iota // it handled completions, of any batch
	spinIdle                         // it spun and found none
	spinRefused                      // it was not allowed to spin, and found none
)

// spinPolled polls for completions for at most the given duration, or just once if the device has
// enough spinners already or the budget is spent.
func (r *rail) spinPolled(spin time.Duration, now time.Time) spinResult {
	spinners := &r.device.spinners
	if spinners.Add(1) > maxSpinners || r.in.spins.spent(now) {
		spinners.Add(-1)
		if r.processPolled(0) > 0 {
			return spinProgressed
		}
		return spinRefused
	}
	defer spinners.Add(-1)
	if r.processPolled(spin) > 0 {
		return spinProgressed
	}
	return spinIdle
}

// startTimer is like time.After, but allocates only once for a batch that is reused.
func (w *work) startTimer(d time.Duration) <-chan time.Time {
	if w.timer == nil {
		w.timer = time.NewTimer(d)
	} else {
		w.timer.Reset(d)
	}
	return w.timer.C
}

// tick runs periodically while batches are in flight. It completes batches that have no waiter and
// enforces ReadTimeout.
func (r *rail) tick() {
	r.ticks.Lock()
	defer r.ticks.Unlock()
	if r.isDying() {
		return
	}
	now := time.Now()
	if r.batches.Load() == 0 {
		r.ticks.stalled = time.Time{}
		r.stopTicking()
		return
	}
	if seen := r.completions.Load(); seen != r.ticks.seen {
		r.ticks.seen = seen
		r.ticks.stalled = time.Time{}
		r.timer.Reset(tick)
		return
	}

	// Nothing has completed since the previous tick.
	if r.ticks.stalled.IsZero() {
		r.ticks.stalled = now
	}
	if now.Sub(r.ticks.stalled) > r.in.p.ReadTimeout && !r.in.held.Load() {
		r.fail(fmt.Errorf("%w: verbs: %s port %d: %w for %v",
			rdma.ErrConnLost, r.n.name, r.spec.port, errStalled, r.in.p.ReadTimeout))
		return
	}
	if !r.poll.TryLock() { // another goroutine is polling
		r.timer.Reset(tick)
		return
	}
	r.armPolled(true)
	r.poll.Unlock()
	r.timer.Reset(slowTick)
}

// startTicking starts the timer unless it is running.
func (r *rail) startTicking() {
	if !r.ticking.Load() && r.ticking.CompareAndSwap(false, true) {
		r.timer.Reset(tick)
	}
}

// stopTicking records that a tick has found the rail idle and has not reset the timer.
func (r *rail) stopTicking() {
	r.ticking.Store(false)
	// A Post that ran just before r.ticking was cleared did not start the timer.
	if r.batches.Load() > 0 {
		r.startTicking()
	}
}
