package rdma

import (
	"context"
	"sync/atomic"
	"time"
)

// Batch is a chain of READs on one connection, together with its result. Call Reset before each
// post, including the first. A Batch must not be copied after first use.
//
// Each post completes exactly once, and the provider owns the batch until it does. Once Post has
// returned, any number of goroutines may call Wait, Ready and Completed. Reset and access to the
// fields are allowed only when the batch is complete and no goroutine is in Wait.
type Batch struct {
	// Reads lists the READs. They execute in any order unless Read.Fence separates them.
	Reads []Read

	// Work holds the provider's per-batch state. A provider may leave a value here for reuse, but
	// must check its type because the batch may move between providers.
	Work any

	// err is written before state becomes complete and is only read afterwards.
	err   error
	state atomic.Uint32 // completion state: one of the constants open, complete and inline
	// ready holds at most one wakeup token. Complete sends the token after it updates the state
	// field. By then the caller may have posted the batch again, so a receiver must always recheck
	// the state.
	ready chan struct{}
	wait  WaitFunc                   // set by SetWaiter during Post; may be nil
	link  Metered                    // set by SetLink during Post; may be nil
	timer atomic.Pointer[time.Timer] // reused across calls to Wait
}

const (
	open     = 0 // idle or in flight
	complete = 1
	inline   = 2 // completed during Post; the batch's channel is not signaled
)

// inlineReady is the closed channel that Ready returns for a batch completed inline.
var inlineReady = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// WaitFunc runs a provider's I/O on the goroutine that is waiting for b. It returns no later than
// when b completes, ctx is done or a positive limit expires. It may receive from the channel
// returned by b.Ready, and it must be safe for concurrent use.
type WaitFunc = func(ctx context.Context, b *Batch, limit time.Duration)

// Reset prepares the batch for posting. The batch must not be in flight.
func (b *Batch) Reset() {
	if b.ready == nil {
		b.ready = make(chan struct{}, 1)
	}
	if b.state.Load() != inline {
		select {
		case <-b.ready:
		default:
		}
	}
	b.err = nil
	b.wait = nil
	b.link = nil
	b.state.Store(open)
}

// SetWaiter makes Wait call f. A provider must call it during Post, before the batch can complete.
// To avoid an allocation, create f once per connection.
func (b *Batch) SetWaiter(f WaitFunc) { b.wait = f }

// SetLink makes Wait extend its limit while the connection is moving. It is called like SetWaiter.
func (b *Batch) SetLink(link Metered) { b.link = link }

// Complete records the result and wakes all waiters. The provider calls it once per post, after its
// last access to the batch and its buffers.
func (b *Batch) Complete(err error) {
	if b.ready == nil {
		panic("rdma: batch posted without Reset")
	}
	if b.state.Load() != open { // check before overwriting err, which the caller may be reading
		panic("rdma: batch completed twice, or posted without Reset")
	}
	b.err = err
	ready := b.ready
	if b.state.Swap(complete) != open {
		panic("rdma: batch completed twice, or posted without Reset")
	}
	signal(ready)
}

// CompleteInline is used instead of Complete on synchronous connections and must be called during
// Post. There are no waiters yet, so it skips the wakeup, which costs more than a short READ.
func (b *Batch) CompleteInline(err error) {
	if b.state.Load() != open || b.ready == nil {
		panic("rdma: batch completed twice, or posted without Reset")
	}
	b.err = err
	if b.state.Swap(inline) != open {
		panic("rdma: batch completed twice, or posted without Reset")
	}
}

func signal(ready chan struct{}) {
	select {
	case ready <- struct{}{}:
	default:
	}
}

// Completed reports whether the batch is complete, which returns ownership to the caller.
func (b *Batch) Completed() bool { return b.state.Load() != open }

// Err returns the result of a completed batch.
func (b *Batch) Err() error { return b.err }

// Ready returns a channel that receives a token on completion, for use in a select. A token may be
// left over from the previous post, so the receiver must check Completed and select again if it is
// false. A token wakes only one receiver; concurrent waiters must use Wait.
func (b *Batch) Ready() <-chan struct{} {
	if b.state.Load() == inline {
		return inlineReady
	}
	return b.ready
}

// Wait blocks until the batch completes, ctx is done or a positive limit expires, and reports
// whether the batch is complete. If it returns false, the provider still owns the buffers.
//
// On a Metered connection, the limit applies to silence: it does not expire while data is arriving.
// TCP notices an expired limit or a done context up to 20 ms late.
func (b *Batch) Wait(ctx context.Context, limit time.Duration) bool {
	if b.Completed() {
		return true
	}
	if limit <= 0 {
		return b.waitUntil(ctx, time.Time{}, 0)
	}
	start := time.Now()
	deadline := start.Add(limit)
	for left := limit; left > 0; left = time.Until(deadline) {
		if b.waitUntil(ctx, deadline, left) {
			return true
		}
		if b.link == nil || ctx.Err() != nil {
			break
		}
		deadline = b.link.LinkInfo().Deadline(start, limit)
	}
	return false
}

// waitUntil is Wait with a fixed deadline, which is limit from now. There is none if limit is zero.
func (b *Batch) waitUntil(ctx context.Context, deadline time.Time, limit time.Duration) bool {
	if b.wait != nil {
		b.wait(ctx, b, limit)
		if b.Completed() {
			signal(b.ready) // b.wait may have consumed another waiter's wakeup token
			return true
		}
	}
	if limit <= 0 {
		return b.park(ctx, nil)
	}
	left := time.Until(deadline)
	if left <= 0 {
		return b.Completed()
	}
	t := b.timer.Swap(nil)
	if t == nil {
		t = time.NewTimer(left)
	} else {
		t.Reset(left)
	}
	done := b.park(ctx, t.C)
	t.Stop()
	b.timer.Store(t)
	return done
}

// park blocks until the batch completes, ctx is done or timeout fires.
func (b *Batch) park(ctx context.Context, timeout <-chan time.Time) bool {
	for {
		select {
		case <-b.ready:
			if b.Completed() {
				signal(b.ready) // wake the next waiter
				return true
			}
		case <-ctx.Done():
			return b.Completed()
		case <-timeout:
			return b.Completed()
		}
	}
}
