//go:build linux

package agent

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// deadlineInterval is how often the agent publishes a lock's deadline. It is well below the shortest
// --lock-ttl.
const deadlineInterval = 100 * time.Millisecond

// withWait limits ctx to the time for which a caller wants to wait, unless that is zero.
func withWait(ctx context.Context, wait time.Duration) (context.Context, context.CancelFunc) {
	if wait == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, wait)
}

// wait responds with a key's version once it differs from the given one.
func (c *conn) wait(ctx context.Context) (err error) {
	var args struct {
		Version uint64
		Wait    time.Duration
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	ctx, cancel := withWait(ctx, args.Wait)
	defer cancel()
	c.resp.Result, err = c.client.Wait(ctx, c.req.field(0), args.Version)
	return err
}

// add adds to a key's value, and responds with the sum.
func (c *conn) add(ctx context.Context) (err error) {
	var args struct {
		Delta int64
		TTL   time.Duration
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	c.resp.Result, err = c.backend.client.Add(ctx, c.req.field(0), args.Delta, core.TTL(args.TTL))
	return err
}

// A heldLock is the lock of a connection. Its deadline is in shared memory, in nanoseconds of
// CLOCK_MONOTONIC, so that Python learns of a loss in time even if the agent is stopped or dead.
type heldLock struct {
	*core.Lock
	shared    buffer
	publisher sync.WaitGroup
}

// lock takes a lock for as long as the connection lasts, and responds with its fencing token. It takes
// the request's shared buffer over for the deadline.
func (c *conn) lock(ctx context.Context) error {
	var args struct {
		Blocking bool
		Wait     time.Duration
	}
	err := c.req.decodeArgs(&args)
	if err != nil || c.held != nil || len(c.buffers[c.req.slot].mem) < 8 {
		return errMalformed
	}
	var opts []core.LockOption
	if !args.Blocking {
		opts = append(opts, core.NoWait())
	}
	ctx, cancel := withWait(ctx, args.Wait)
	defer cancel()
	lock, err := c.backend.client.LockWhenReady(ctx, c.req.field(0), c.ping, opts...)
	if err != nil {
		return err
	}
	c.held = &heldLock{Lock: lock, shared: c.buffers[c.req.slot]}
	c.buffers[c.req.slot] = buffer{}
	c.held.publish()
	c.held.publisher.Go(c.held.keepPublishing)
	c.resp.Result = lock.Token()
	return nil
}

// ping sends an empty part of the response, and waits for the byte with which Python answers. It keeps the
// agent from taking a lock for a program that is suspended, and renewing it for as long as that lasts.
func (c *conn) ping() error {
	if err := c.sendPart(); err != nil {
		return err
	}
	_, err := c.sock.Read(make([]byte, 1))
	return err
}

func (h *heldLock) keepPublishing() {
	for {
		select {
		case <-time.After(deadlineInterval):
			h.publish()
		case <-h.Lost():
			h.publish()
			return
		}
	}
}

func (h *heldLock) publish() {
	now := monotonic() // read first, so that a pause makes the deadline earlier
	remaining := max(time.Until(h.Deadline()), 0)
	word := (*atomic.Int64)(unsafe.Pointer(&h.shared.mem[0]))
	word.Store(int64(now + remaining))
}

// unlock releases the connection's lock, if it has one.
func (c *conn) unlock(ctx context.Context) error {
	if c.held == nil {
		return nil
	}
	err := c.held.Unlock(ctx)
	c.held.publisher.Wait()
	c.held.shared.free()
	c.held = nil
	return err
}
