package tcp

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

const (
	// tickInterval is how often a connection that is in use ticks; see conn.readInBackground.
	tickInterval = 20 * time.Millisecond
	// lastReadWait limits the read that a caller makes after its deadline.
	lastReadWait = time.Millisecond
)

// role grants one goroutine the right to read the socket: either a caller waiting for its response
// or the background reader. The holder owns the receiver and completes all batches.
type role struct {
	mu struct {
		sync.Mutex
		held  bool
		used  bool  // the socket has had a reader since the background reader last checked
		first *work // head of the FIFO list of batches whose callers are waiting
		last  *work
	}
	kicked chan struct{}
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
// completes or it is their turn to read the socket.
func (c *conn) wait(ctx context.Context, b *rdma.Batch, limit time.Duration) {
	w := b.Work.(*work)
	if ctx.Err() != nil || !w.claimed.CompareAndSwap(false, true) {
		return
	}
	defer w.claimed.Store(false)
	if w.query {
		c.posted(c.send.claimFlush())
	}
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
	} else {
		ro.linkLocked(w)
	}
	ro.mu.Unlock()
	if reading || c.sleep(ctx, w, deadline) {
		c.readFor(ctx, w, deadline)
	}
}

// readFor reads the socket until the batch w completes, ctx is done or a nonzero deadline passes,
// and then lets another goroutine read. It reads once more after the deadline, because the response
// may have arrived while this process was not scheduled.
//
// It sets no timer for the deadline, because setting one makes the Go runtime wake another thread,
// which costs more than the read itself. Instead, each tick interrupts the read.
func (c *conn) readFor(ctx context.Context, w *work, deadline time.Time) {
	for expired := false; ; {
		switch _, err := c.burst(w); {
		case err == nil:
		case errors.Is(err, os.ErrDeadlineExceeded):
			c.setReadDeadline(time.Time{})
		default:
			c.finish(err)
			return
		}
		if w.b.Completed() || expired || ctx.Err() != nil {
			c.releaseRole()
			return
		}
		expired = !deadline.IsZero() && time.Until(deadline) <= 0
		if expired {
			c.setReadDeadline(time.Now().Add(lastReadWait))
		}
	}
}

// setReadDeadline interrupts a read at t. The deadline may also hit a later caller, which clears it
// and reads again.
func (c *conn) setReadDeadline(t time.Time) {
	_ = c.nc.SetReadDeadline(t) // fails only if the socket is closed, which the read reports
}

// releaseRole hands the right to read the socket to the first waiter, or frees it if there is none.
func (c *conn) releaseRole() {
	ro := &c.role
	ro.mu.Lock()
	next := ro.mu.first
	ro.mu.held, ro.mu.used = next != nil, true
	if next != nil {
		ro.unlinkLocked(next)
		next.granted = true
	}
	ro.mu.Unlock()
	if next != nil {
		next.wake <- struct{}{}
	} else if c.mustEnd.Load() {
		c.kick()
	}
}

// sleep blocks until the batch w completes, the deadline passes, ctx is done, or the caller is
// granted the right to read the socket. It returns true in the last case.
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

// cancelWait removes w from the waiter list. If another goroutine has already removed w, that
// goroutine will also send a wakeup, which cancelWait consumes.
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
		// This goroutine was given the right to read the socket just as it stopped waiting, so pass
		// that right on.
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

// burst reads the socket once and completes the finished batches. The caller must have the right to
// read the socket. The parameter own is the batch that the caller is waiting for.
func (c *conn) burst(own *work) (woken int, err error) {
	err = c.recv.fill(c.recv.read)
	if len(c.recv.finished) > 0 {
		woken = c.deliver(own)
	}
	return woken, err
}

// deliver completes the finished batches and returns the number of waiters it woke.
func (c *conn) deliver(own *work) (woken int) {
	ro := &c.role
	finished := c.recv.finished
	// Remove waiters from the list before completing their batches, because a completed batch may
	// be reused at once. A removed waiter cannot reuse its batch until it receives the wakeup
	// below.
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

// readInBackground reads the socket when no caller is reading it. It completes batches that have no
// waiter and detects the end of an idle connection. While callers use the socket, it ticks instead:
// it interrupts their read, so that the reader checks its context and its deadline.
func (c *conn) readInBackground() {
	timer := time.NewTimer(untilTick())
	defer timer.Stop()
	for {
		select {
		case <-c.done:
			return
		case <-c.role.kicked:
		case <-timer.C:
		}
		if c.takeIfIdle() {
			c.holdInBackground()
		} else {
			c.setReadDeadline(time.Unix(1, 0))
		}
		timer.Reset(untilTick())
	}
}

// untilTick returns the time until the next tick. All connections tick together, so that they wake
// the process only once.
func untilTick() time.Duration { return tickInterval - time.Since(processStart)%tickInterval }

// takeIfIdle tries to acquire the right to read the socket. It succeeds if no goroutine is reading,
// and either the connection is closing or none has read since the previous call.
func (c *conn) takeIfIdle() bool {
	ro := &c.role
	ro.mu.Lock()
	defer ro.mu.Unlock()
	take := !ro.mu.held && (!ro.mu.used || c.mustEnd.Load())
	ro.mu.held, ro.mu.used = ro.mu.held || take, false
	return take
}

// holdInBackground reads the socket on the background goroutine. After it completes a batch that a
// caller is waiting for, it stops reading, so that callers read for themselves again.
func (c *conn) holdInBackground() {
	c.setReadDeadline(time.Time{})
	for {
		switch woken, err := c.burst(nil); {
		case err != nil:
			c.finish(err)
			return
		case woken > 0:
			c.releaseRole()
			return
		}
	}
}

// connLost wraps a socket error in ErrConnLost.
func connLost(c *conn, err error) error {
	return fmt.Errorf("%w: tcp: %s: %w", rdma.ErrConnLost, c.nc.RemoteAddr(), err)
}
