package tcp

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

const (
	// tick is the background reader's polling interval while batches are in flight. It bounds how
	// long responses go unread and how far a reading caller can overrun its timeout.
	tick = time.Millisecond
	// idleTick is the idle time after which the background reader takes over to detect disconnects.
	idleTick = 20 * time.Millisecond
)

// role grants one goroutine the right to read the socket: either a caller waiting for its response
// or the background reader. The holder owns the receiver and completes all batches.
//
// Invariant: if batches are in flight and the role is free, timer fires within about one tick.
type role struct {
	mu struct {
		sync.Mutex
		held       bool
		background bool // the role is being handed to the background reader
		takes      uint64
		first      *work // waiters, in order of arrival
		last       *work
	}
	bursts atomic.Uint64 // number of socket reads, used to detect progress
	kicked chan struct{}

	// timer wakes the background reader. If it is set to idleTick, Post resets it to tick.
	timer *time.Timer
	lazy  atomic.Bool // timer is set to idleTick
}

func (ro *role) init() {
	ro.kicked = make(chan struct{}, 1)
	ro.timer = time.NewTimer(idleTick)
	ro.lazy.Store(true)
}

// onPost switches the timer from idleTick to tick after a batch is queued.
func (ro *role) onPost() {
	if ro.lazy.Load() && ro.lazy.CompareAndSwap(true, false) {
		ro.timer.Reset(tick)
	}
}

func (ro *role) linkLocked(w *work) {
	w.waiting = true
	w.prev, w.next = ro.mu.last, nil
	if w.prev == nil {
		ro.mu.first = w
	} else {
		w.prev.next = w
	}
	ro.mu.last = w
}

func (ro *role) unlinkLocked(w *work) {
	w.waiting = false
	if w.prev == nil {
		ro.mu.first = w.next
	} else {
		w.prev.next = w.next
	}
	if w.next == nil {
		ro.mu.last = w.prev
	} else {
		w.next.prev = w.prev
	}
	w.next, w.prev = nil, nil
}

// kick wakes the background reader.
func (c *conn) kick() {
	select {
	case c.role.kicked <- struct{}{}:
	default:
	}
}

// wait implements rdma.WaitFunc. The first waiter reads the socket. Others sleep until their batch
// completes or they are handed the reader role.
func (c *conn) wait(ctx context.Context, b *rdma.Batch, limit time.Duration) {
	w := b.Work.(*work)
	if ctx.Err() != nil || !w.claimed.CompareAndSwap(false, true) {
		return
	}
	defer w.claimed.Store(false)
	var deadline time.Time
	if limit > 0 {
		deadline = time.Now().Add(limit)
	}
	ro := &c.role
	ro.mu.Lock()
	if b.Completed() {
		ro.mu.Unlock()
		return
	}
	reading := !ro.mu.held
	if reading {
		ro.mu.held = true
		ro.mu.takes++
	} else {
		ro.linkLocked(w)
	}
	ro.mu.Unlock()
	for {
		if reading && !c.readFor(w) {
			return
		}
		if reading = c.sleep(ctx, w, deadline); !reading {
			return
		}
	}
}

// readFor reads until w completes, then releases the role and returns false. If interrupted, it
// hands the role to the background reader, queues w as a waiter and returns true.
func (c *conn) readFor(w *work) bool {
	for !w.b.Completed() {
		err := c.burst(w)
		switch {
		case err == nil:
		case errors.Is(err, os.ErrDeadlineExceeded):
			// The background reader set an expired deadline to interrupt this read. Clearing the
			// deadline is the job of the goroutine that holds the reader role.
			_ = c.nc.SetReadDeadline(time.Time{})
			if c.yieldToBackground(w) {
				return true
			}
		default:
			c.finish(err)
			return false
		}
	}
	c.releaseRole()
	return false
}

// yieldToBackground hands the role to the background reader and queues w as a waiter. It does
// nothing and returns false if w is complete.
func (c *conn) yieldToBackground(w *work) bool {
	ro := &c.role
	ro.mu.Lock()
	defer ro.mu.Unlock()
	if w.b.Completed() {
		return false
	}
	ro.linkLocked(w)
	ro.mu.background = true
	c.kick()
	return true
}

// releaseRole hands the role to the first waiter, or frees it if there is none.
func (c *conn) releaseRole() {
	ro := &c.role
	ro.mu.Lock()
	next := ro.mu.first
	switch {
	case c.mustEnd.Load():
		ro.mu.background = true
		next = nil
		c.kick()
	case next != nil:
		ro.unlinkLocked(next)
		next.granted = true
		ro.mu.takes++
	default:
		ro.mu.held = false
	}
	ro.mu.Unlock()
	if next != nil {
		next.wake <- struct{}{}
	}
}

// sleep blocks until w completes, is granted the reader role, times out or is canceled.
func (c *conn) sleep(ctx context.Context, w *work, deadline time.Time) (granted bool) {
	var timeout <-chan time.Time
	if !deadline.IsZero() {
		if w.timer == nil {
			w.timer = time.NewTimer(time.Until(deadline))
		} else {
			w.timer.Reset(time.Until(deadline))
		}
		timeout = w.timer.C
		defer w.timer.Stop()
	}
	if stop := ctx.Done(); stop == nil && timeout == nil {
		<-w.wake
	} else {
		select {
		case <-w.wake:
		case <-stop:
			return c.cancelWait(w)
		case <-timeout:
			return c.cancelWait(w)
		}
	}
	return c.takeGrant(w)
}

// cancelWait removes w from the waiter list. If another goroutine already did, it consumes the
// wakeup that must follow.
func (c *conn) cancelWait(w *work) bool {
	ro := &c.role
	ro.mu.Lock()
	if w.waiting {
		ro.unlinkLocked(w)
		ro.mu.Unlock()
		return false
	}
	ro.mu.Unlock()
	<-w.wake
	if c.takeGrant(w) {
		// The role was granted concurrently with the cancellation, so pass it on.
		c.releaseRole()
	}
	return false
}

func (c *conn) takeGrant(w *work) bool {
	ro := &c.role
	ro.mu.Lock()
	defer ro.mu.Unlock()
	granted := w.granted
	w.granted = false
	return granted
}

// burst reads the socket once and completes the finished batches. The caller must hold the reader
// role; own is its batch.
func (c *conn) burst(own *work) error {
	err := c.recv.fill(c.recv.read)
	c.role.bursts.Add(1)
	if len(c.recv.finished) > 0 {
		c.deliver(own)
	}
	return err
}

// deliver completes the finished batches and returns the number of waiters it woke.
func (c *conn) deliver(own *work) (woken int) {
	ro := &c.role
	finished := c.recv.finished
	// Unlink waiters before completing their batches, because a completed batch may be reused at
	// once. An unlinked waiter cannot reuse it until it receives the wakeup below.
	ro.mu.Lock()
	for i, w := range finished {
		if w.waiting {
			ro.unlinkLocked(w)
			woken++
		} else {
			c.complete(w, false)
			finished[i] = nil
		}
	}
	ro.mu.Unlock()
	expect := woken
	if own == nil {
		expect--
	}
	c.send.expected.Store(int32(max(0, expect)))
	for i, w := range finished {
		if w != nil {
			c.complete(w, true)
			finished[i] = nil
		}
	}
	c.recv.finished = finished[:0]
	return woken
}

func (c *conn) complete(w *work, wake bool) {
	c.outstanding.Add(-1)
	w.b.Complete(w.err)
	if wake {
		w.wake <- struct{}{}
	}
}

// readInBackground takes the reader role when no caller will: for batches without a waiter, after a
// caller is interrupted, and on idle or closing connections.
func (c *conn) readInBackground() {
	ro := &c.role
	var seen struct{ takes, bursts uint64 }
	for {
		select {
		case <-c.done:
			ro.timer.Stop()
			return
		case <-ro.kicked:
			if !c.takeIfNeeded() {
				continue
			}
		case <-ro.timer.C:
			takes, held := ro.observe()
			moved := seen.takes != takes || seen.bursts != ro.bursts.Load()
			seen.takes, seen.bursts = takes, ro.bursts.Load()
			if !moved && held && c.outstanding.Load() > 0 {
				// A caller has been blocked in Read for a full tick. Interrupt it so that it can
				// observe its context and timeout.
				_ = c.nc.SetReadDeadline(time.Unix(1, 0))
			}
			if moved || !c.takeIfFree() {
				c.rearm()
				continue
			}
		}
		c.holdInBackground()
		c.rearm()
	}
}

func (ro *role) observe() (takes uint64, held bool) {
	ro.mu.Lock()
	defer ro.mu.Unlock()
	return ro.mu.takes, ro.mu.held
}

// rearm resets the timer to tick if batches are in flight and to idleTick otherwise.
func (c *conn) rearm() {
	ro := &c.role
	if c.outstanding.Load() > 0 {
		ro.lazy.Store(false)
		ro.timer.Reset(tick)
		return
	}
	ro.timer.Reset(idleTick)
	ro.lazy.Store(true)
	// A Post that ran just before lazy was set did not shorten the timer, so do that here.
	if c.outstanding.Load() > 0 {
		ro.onPost()
	}
}

// takeIfNeeded acquires the role if it was handed to the background reader, or if it is free and
// the connection is closing.
func (c *conn) takeIfNeeded() bool {
	ro := &c.role
	ro.mu.Lock()
	defer ro.mu.Unlock()
	switch {
	case ro.mu.background:
		ro.mu.background = false
		return true
	case ro.mu.held || !c.mustEnd.Load():
		return false
	}
	ro.mu.held = true
	ro.mu.takes++
	return true
}

func (c *conn) takeIfFree() bool {
	ro := &c.role
	ro.mu.Lock()
	defer ro.mu.Unlock()
	if ro.mu.held {
		return false
	}
	ro.mu.held = true
	ro.mu.takes++
	return true
}

// holdInBackground reads the socket on the background goroutine. After it completes a batch that a
// caller is waiting for, it releases the reader role so that callers read for themselves again.
func (c *conn) holdInBackground() {
	_ = c.nc.SetReadDeadline(time.Time{})
	for {
		err := c.recv.fill(c.recv.read)
		c.role.bursts.Add(1)
		woken := 0
		if len(c.recv.finished) > 0 {
			woken = c.deliver(nil)
		}
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			_ = c.nc.SetReadDeadline(time.Time{})
		case err != nil:
			c.finish(err)
			return
		}
		if woken > 0 {
			c.releaseRole()
			return
		}
	}
}

// connLost wraps a socket error in ErrConnLost.
func connLost(c *conn, err error) error {
	return fmt.Errorf("%w: tcp: %s: %w", rdma.ErrConnLost, c.nc.RemoteAddr(), err)
}
