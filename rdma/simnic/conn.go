package simnic

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// conn is the client end of a connection. All fields except the done channel are guarded by
// Fabric.mu.
//
// Batches in queue[:executed] await delivery of their completion, queue[executed] is executing, and
// the rest have not started.
type conn struct {
	f    *Fabric
	id   uint64
	ini  *initiator
	t    *target
	ep   *endpoint
	done chan struct{}
	err  error // non-nil once the connection has ended

	keys     map[rdma.RegionID]remoteRegion
	queue    []request
	executed int
	at       progress
	order    []int // execution order of the current batch, as indexes into Batch.Reads
	held     bool  // paused by Fabric.Suspend
	stalled  bool  // waiting for an unreachable target

	execute, deliver, timeout event
	ended                     event // tells the client that the target died; see Config.Mapped
}

// remoteRegion is a region added by AddRegion.
type remoteRegion struct {
	key    uint64
	length uint64
}

// request is a posted batch.
type request struct {
	b       *rdma.Batch
	started time.Time // earliest execution time
	arrives time.Time // completion time; set once executed
}

func newConn(i *initiator, t *target, ep *endpoint, id uint64) *conn {
	c := &conn{f: i.f, id: id, ini: i, t: t, ep: ep, done: make(chan struct{}), keys: make(map[rdma.RegionID]remoteRegion)}
	for _, e := range []*event{&c.execute, &c.deliver, &c.timeout, &c.ended} {
		e.owner = id
	}
	c.execute.run = c.executeLocked
	c.deliver.run = c.deliverLocked
	c.timeout.run = func() {
		c.finishLocked(fmt.Errorf("%w: %q did not respond within %v", rdma.ErrConnLost, c.t.host, c.f.cfg.Timeout))
	}
	c.ended.run = func() { c.loseLocked("target process exited") }
	return c
}

func (c *conn) AddRegion(id rdma.RegionID, length uint64, attr []byte) error {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	if _, ok := c.keys[id]; ok {
		return nil
	}
	key, err := decodeWord(kindAttr, attr)
	if err != nil {
		return fmt.Errorf("add region %d: %w", id, err)
	}
	c.keys[id] = remoteRegion{key, length}
	return nil
}

func (c *conn) HasRegion(id rdma.RegionID) bool {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	_, ok := c.keys[id]
	return ok
}

func (c *conn) Synchronous() bool     { return false }
func (c *conn) Done() <-chan struct{} { return c.done }

func (c *conn) Err() error {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	return c.err
}

func (c *conn) Close() error {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	c.finishLocked(closedError())
	return nil
}

func (c *conn) Post(b *rdma.Batch) {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	if err := c.validateLocked(b); err != nil {
		b.Complete(err)
		return
	}
	delay := c.f.drawLocked(c.f.cfg.Delay)
	c.queue = append(c.queue, request{b: b, started: c.f.cfg.Clock.Now().Add(delay)})
	if len(c.queue) == c.executed+1 && !c.stalled {
		c.f.scheduleLocked(&c.execute, delay)
	}
}

// validateLocked checks a batch before it is queued. Errors detected locally do not end the
// connection.
func (c *conn) validateLocked(b *rdma.Batch) error {
	if c.err != nil {
		return c.err
	}
	if len(b.Reads) == 0 {
		return fmt.Errorf("%w: empty batch", rdma.ErrAccess)
	}
	for i := range b.Reads {
		r := &b.Reads[i]
		k, ok := c.keys[r.Region]
		if !ok {
			return fmt.Errorf("%w: READ %d: region %d was not added to this connection", rdma.ErrAccess, i, r.Region)
		}
		if n := uint64(len(r.Dst)); n == 0 || n > k.length || r.Offset > k.length-n {
			return fmt.Errorf("%w: READ %d: %d bytes at offset %d do not fit region %d of size %d",
				rdma.ErrAccess, i, n, r.Offset, r.Region, k.length)
		}
	}
	return nil
}

// blockedLocked reports whether the target is unreachable.
func (c *conn) blockedLocked() bool {
	return (c.t.dead && c.t.snapshot == nil) || c.f.mu.partitions[pair(c.ini.host, c.t.host)]
}

// finishLocked ends the connection, fails outstanding batches with err and notifies the target if
// it is reachable.
func (c *conn) finishLocked(err error) {
	if c.err != nil {
		return
	}
	c.err = err
	c.f.mu.notified++
	c.f.cancelLocked(&c.execute)
	c.f.cancelLocked(&c.deliver)
	c.f.cancelLocked(&c.timeout)
	c.f.cancelLocked(&c.ended)
	delete(c.f.mu.conns, c.id)
	for _, q := range c.queue {
		q.b.Complete(err)
	}
	c.queue = nil
	c.executed = 0
	close(c.done)
	if !c.ep.ended {
		c.ep.notifyClosedLocked()
	}
}

func (c *conn) loseLocked(why string) {
	c.finishLocked(fmt.Errorf("%w: target %q: %s", rdma.ErrConnLost, c.t.host, why))
}

// stallLocked suspends the connection's READs until the target is reachable again or Config.Timeout
// expires.
func (c *conn) stallLocked() {
	if c.stalled {
		return
	}
	c.stalled = true
	c.f.cancelLocked(&c.execute)
	c.f.cancelLocked(&c.deliver)
	c.f.scheduleLocked(&c.timeout, c.f.cfg.Timeout)
}

// resumeLocked retransmits all incomplete batches.
func (c *conn) resumeLocked() {
	c.stalled = false
	c.f.cancelLocked(&c.timeout)
	c.executed, c.at = 0, progress{}
	c.f.scheduleLocked(&c.execute, c.f.drawLocked(c.f.cfg.Delay))
}
