package verbs

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma"
)

// conn implements rdma.Conn with one queue pair per rail (a port of an RDMA device). Each batch
// uses a single rail, which preserves its order. READs are idempotent, so the batches of a failed
// rail are retried on the others. The connection ends with its last rail.
type conn struct {
	in   *initiator
	node uint64
	boot uint64
	all  []*rail // all queue pairs, including failed ones; fixed once connected

	alive       atomic.Pointer[[]*rail]
	regions     rdma.RegionTable[remote] // conn.mu serializes additions
	outstanding atomic.Int64             // in-flight batches
	waitFunc    rdma.WaitFunc

	done chan struct{}
	mu   struct {
		sync.Mutex
		cause   error // first reason for closing
		err     error // set before done is closed
		chosen  bool  // conn.alive has been initialized
		closing bool
		left    int // number of queue pairs not yet torn down
	}
}

var _ rdma.Conn = (*conn)(nil)

// remote holds the address, length and remote keys of one of the server's memory regions.
type remote struct {
	addr   uint64
	length uint64
	// keys is indexed by rail.index.
	keys []remoteKey
}

type remoteKey struct {
	rkey  uint32
	valid bool
}

func newConn(in *initiator, a answer) *conn {
	c := &conn{in: in, node: a.node, boot: a.boot, done: make(chan struct{})}
	c.alive.Store(&[]*rail{})
	c.waitFunc = c.wait
	return c
}

// adopt adds a queue pair to the connection. It must be called before any of the connection's queue
// pairs is connected.
func (c *conn) adopt(r *rail, a answerRail) {
	r.index, r.device = len(c.all), a.device
	c.all = append(c.all, r)
	r.end.Lock()
	defer r.end.Unlock()
	if !r.end.torn { // a queue pair that is already torn down never calls railGone
		r.end.c = c
		c.mu.Lock()
		c.mu.left++
		c.mu.Unlock()
	}
}

// awaitRails waits until the initial message (msgHello) on each queue pair is acknowledged or
// fails. It returns the number of working queue pairs.
func (c *conn) awaitRails(ctx context.Context) (working int, errs []error) {
	var alive []*rail
	for _, r := range c.all {
		select {
		case <-r.helloSent:
			alive = append(alive, r)
			continue
		default:
		}
		select {
		case <-r.helloSent:
			alive = append(alive, r)
		case <-r.dying:
			errs = append(errs, r.reason())
			c.in.failedGIDs.add(r.n, r.gid)
		case <-ctx.Done():
			r.fail(fmt.Errorf("%w: verbs: connect: %w", rdma.ErrTimeout, ctx.Err()))
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// Filter out the queue pairs that failed during the wait. A failed queue pair normally removes
	// itself from c.alive, but that list has not been filled in yet.
	kept := alive[:0]
	for _, r := range alive {
		if !r.isDying() {
			kept = append(kept, r)
		}
	}
	c.alive.Store(&kept)
	c.mu.chosen = true
	return len(kept), errs
}

// begin registers the connection with the initiator, or closes it if the initiator is closed.
func (c *conn) begin() (rdma.Conn, error) {
	c.in.mu.Lock()
	if c.in.mu.closed {
		c.in.mu.Unlock()
		_ = c.Close()
		return nil, fmt.Errorf("%w: verbs: initiator is closed", rdma.ErrClosed)
	}
	c.in.mu.conns[c] = struct{}{}
	c.in.mu.Unlock()
	select {
	case <-c.done: // the connection ended before it was registered
		c.in.forget(c)
	default:
	}
	return c, nil
}

// AddRegion implements rdma.Conn.
func (c *conn) AddRegion(id rdma.RegionID, length uint64, b []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.HasRegion(id) {
		return nil
	}
	a, err := decodeAttr(b)
	if err != nil {
		return err
	}
	switch {
	case a.id != id:
		return fmt.Errorf("%w: verbs: region descriptor is for region %d, want %d", rdma.ErrAccess, a.id, id)
	case length > a.length:
		return fmt.Errorf("%w: verbs: region %d: length %d exceeds the registered length %d", rdma.ErrAccess, id, length, a.length)
	case a.boot != c.boot:
		return fmt.Errorf("%w: verbs: region %d has boot ID %#x, but the connection has %#x", rdma.ErrAccess, id, a.boot, c.boot)
	}
	r := remote{addr: a.addr, length: length, keys: make([]remoteKey, len(c.all))}
	found := false
	for _, rail := range c.all {
		for _, k := range a.keys {
			if k.device == rail.device {
				r.keys[rail.index] = remoteKey{rkey: k.rkey, valid: true}
				found = true
			}
		}
	}
	if !found {
		return fmt.Errorf("%w: verbs: region %d has no remote key for any device of this "+
			"connection; the client must fetch the region table again", rdma.ErrAccess, id)
	}
	return c.regions.Add(id, r)
}

// HasRegion implements rdma.Conn.
func (c *conn) HasRegion(id rdma.RegionID) bool { return c.regions.Get(id) != nil }

// Synchronous implements rdma.Conn.
func (c *conn) Synchronous() bool { return false }

// Done implements rdma.Conn.
func (c *conn) Done() <-chan struct{} { return c.done }

// Err implements rdma.Conn.
func (c *conn) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.err
}

// Close implements rdma.Conn.
func (c *conn) Close() error {
	closed := fmt.Errorf("%w: verbs: connection is closed", rdma.ErrClosed)
	c.mu.Lock()
	first := !c.mu.closing && c.mu.cause == nil
	c.mu.closing = true
	if c.mu.cause == nil {
		c.mu.cause = closed
	}
	c.mu.Unlock()
	if first {
		for _, r := range c.all {
			r.sendBye(byeLeft)
		}
	}
	for _, r := range c.all {
		r.fail(closed)
	}
	for _, r := range c.all {
		<-r.gone
	}
	<-c.done
	return nil
}

// finish ends the connection by shutting down all of its queue pairs.
func (c *conn) finish(why error) {
	c.mu.Lock()
	if c.mu.cause == nil {
		c.mu.cause = why
	}
	why = c.mu.cause
	c.mu.Unlock()
	for _, r := range c.all {
		r.fail(why)
	}
}

func (c *conn) cause() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.cause
}

// removeRail stops routing batches to a failed queue pair.
func (c *conn) removeRail(r *rail) {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := *c.alive.Load()
	kept := make([]*rail, 0, len(old))
	for _, o := range old {
		if o != r {
			kept = append(kept, o)
		}
	}
	c.alive.Store(&kept)
	if len(kept) == 0 && c.mu.chosen && c.mu.cause == nil {
		c.mu.cause = r.reason()
	}
}

// railGone retries or fails the unfinished batches of a destroyed queue pair. By then the device
// can no longer write to their buffers. It is called once, by the queue pair's goroutine.
func (c *conn) railGone(r *rail, left []*work) {
	cause := c.cause()
	for _, w := range left {
		switch {
		case w.err != nil:
			c.complete(w, w.err)
		case cause != nil:
			c.complete(w, cause)
		default:
			w.rewind()
			c.route(w)
		}
	}
	if cause == nil && len(left) > 0 {
		c.in.log.Warn("verbs: queue pair failed; retrying its READs on another queue pair", "node", c.node, "device", r.n.name, "port", r.spec.port, "batches", len(left), "err", r.reason())
	}
	c.mu.Lock()
	c.mu.left--
	last := c.mu.left == 0
	if last {
		if c.mu.cause == nil {
			c.mu.cause = r.reason()
		}
		c.mu.err = c.mu.cause
	}
	c.mu.Unlock()
	if last {
		c.in.forget(c)
		close(c.done)
	}
}

// complete returns a batch to its caller. w must not be accessed afterwards.
func (c *conn) complete(w *work, err error) {
	c.outstanding.Add(-1)
	w.b.Complete(err)
}
