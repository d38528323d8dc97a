package verbs

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// tick is how long batches may be in flight without any goroutine polling for them. After that, the
// queue pair requests completion events from the device instead.
const tick = time.Millisecond

// slowTick is the timer interval while completion events are enabled. It can be long, since the
// timer then only has to enforce ReadTimeout.
const slowTick = 20 * time.Millisecond

// usedEvery is how often an active client sends msgUsed. The server uses these messages to find the
// least recently used connection when it must evict one.
const usedEvery = 5 * time.Second

// wait implements rdma.WaitFunc. The first waiter busy-polls the completion queue in a single cgo
// call. Others sleep until their batch completes or they take over polling. After SpinTime without
// progress, the polling goroutine requests a completion event and sleeps too.
func (c *conn) wait(ctx context.Context, b *rdma.Batch, limit time.Duration) {
	w := b.Work.(*work)
	if ctx.Err() != nil || !w.claimed.CompareAndSwap(false, true) {
		return
	}
	defer w.claimed.Store(false)
	start := time.Now()
	now := start
	spinEnd := start.Add(c.in.p.SpinTime)
	var timeout <-chan time.Time
	r := w.currentRail()
	for !b.Completed() {
		if next := w.currentRail(); next != r {
			r.passRole()
			r = next
		}
		left := spinEnd.Sub(now)
		if limit > 0 {
			if now.Sub(start) >= limit {
				break
			}
			left = min(left, limit-now.Sub(start))
		}
		if ctx.Err() != nil {
			break
		}
		if r.isDying() { // teardown needs the poll lock
			left = 0
		}
		if left > 0 && r.poll.TryLock() {
			if b.Completed() || w.currentRail() != r { // the previous holder of the lock made progress
				r.poll.Unlock()
				continue
			}
			found, spun := r.spinPolled(left)
			if b.Completed() { // fast path: avoid reading the clock
				r.poll.Unlock()
				break
			}
			now = time.Now()
			if found {
				spinEnd = now.Add(c.in.p.SpinTime)
			} else if !spun || !now.Before(spinEnd) {
				spinEnd = now
				r.armPolled(true)
			}
			r.poll.Unlock()
			continue
		}
		if limit > 0 && timeout == nil {
			timeout = w.alarm(limit - now.Sub(start))
		}
		r.parked.Add(1)
		// Check the poll lock again. If the polling goroutine left just before the count of
		// sleeping waiters was incremented, it saw no waiters and woke none, so this goroutine must
		// poll instead of sleeping.
		if left > 0 && r.poll.TryLock() {
			r.poll.Unlock()
			r.parked.Add(-1)
			continue
		}
		granted := false
		select {
		case <-b.Ready():
		case <-r.role:
			granted = true
		case <-timeout:
			timeout = nil
		case <-ctx.Done():
		}
		r.parked.Add(-1)
		now = time.Now()
		if granted {
			spinEnd = now.Add(c.in.p.SpinTime)
		}
	}
	if timeout != nil {
		w.timer.Stop()
	}
	r.passRole()
}

// passRole is called by a waiter that leaves the rail. Other waiters may have gone to sleep because
// it was polling, so one of them must take over.
func (r *rail) passRole() {
	if r.batches.Load() > 0 {
		r.handRole()
	}
}

// maxSpinners limits the goroutines that busy-poll on one device. A batch of samples touches dozens
// of nodes, and a spinning thread for each would take the cores from the training job.
const maxSpinners = 2

// spinPolled polls for completions for at most the given duration, or just once if the device has
// enough spinners already.
func (r *rail) spinPolled(spin time.Duration) (found, spun bool) {
	spinners := &r.device.spinners
	if spinners.Add(1) > maxSpinners {
		spinners.Add(-1)
		return r.processPolled(0) > 0, false
	}
	defer spinners.Add(-1)
	return r.processPolled(spin) > 0, true
}

func (w *work) alarm(d time.Duration) <-chan time.Time {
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
	if now.Sub(r.ticks.lastUsed) > usedEvery {
		r.ticks.lastUsed = now
		_ = r.send(msgUsed, 0) // best effort; sent again after usedEvery
	}
	if r.batches.Load() == 0 {
		r.ticks.stalled = time.Time{}
		r.ticking.Store(false)
		// A Post that ran just before r.ticking was cleared did not start the timer, so do that
		// here.
		if r.batches.Load() > 0 && r.ticking.CompareAndSwap(false, true) {
			r.timer.Reset(tick)
		}
		return
	}
	next := tick
	if seen := r.completions.Load(); seen != r.ticks.seen {
		r.ticks.seen = seen
		r.ticks.stalled = time.Time{}
	} else {
		if r.ticks.stalled.IsZero() {
			r.ticks.stalled = now
		}
		if now.Sub(r.ticks.stalled) > r.in.p.ReadTimeout && !r.in.held.Load() {
			r.fail(fmt.Errorf("%w: verbs: %s port %d: %w for %v",
				rdma.ErrConnLost, r.n.name, r.spec.port, errStalled, r.in.p.ReadTimeout))
			return
		}
		if r.poll.TryLock() { // otherwise another goroutine is polling
			r.armPolled(true)
			r.poll.Unlock()
			next = slowTick
		}
	}
	r.timer.Reset(next)
}
