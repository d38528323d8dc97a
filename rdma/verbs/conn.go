package verbs

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvd-io/kvd/rdma"
)

// conn implements rdma.Conn with one queue pair per rail. READs are idempotent, so the batches of a
// failed rail are retried on the others while a railDialer replaces it. The connection ends with
// its last working rail.
type conn struct {
	in   *initiator
	node uint64
	boot uint64

	alive       atomic.Pointer[[]*rail]  // working rails; copy-on-write under conn.mu
	regions     rdma.RegionTable[remote] // conn.mu serializes additions
	outstanding atomic.Int64             // in-flight batches
	turn        atomic.Uint32            // rotates among equally loaded rails
	waitFunc    rdma.WaitFunc

	established chan struct{}   // closed when the first rail works
	dialed      chan struct{}   // closed after the first round of attempts
	dialErr     error           // set before dialed is closed
	railLost    chan struct{}   // holds a token after a working rail has failed
	ctx         context.Context // canceled only after mu.cause is set
	cancel      context.CancelFunc
	done        chan struct{}
	mu          struct {
		sync.Mutex
		cause      error                // first reason for closing
		err        error                // set before done is closed
		rails      []*rail              // all queue pairs that are not yet destroyed
		keys       map[uint32]*keyTable // by domainNIC.id
		hasRegions bool
	}
}

var (
	_ rdma.Conn      = (*conn)(nil)
	_ rdma.Multirail = (*conn)(nil)
)

// remote holds the address and length of one of the node's regions.
type remote struct {
	addr   uint64
	length uint64
}

// A keyTable holds the regions' remote keys on one of the node's devices. A connection has tables
// only for the devices that it has tried to use. conn.mu serializes changes.
type keyTable struct {
	rdma.RegionTable[uint32]
	complete bool // the table has a key for each of the connection's regions
}

func newConn(in *initiator, a answer) *conn {
	c := &conn{
		in: in, node: a.node, boot: a.boot,
		established: make(chan struct{}), dialed: make(chan struct{}), railLost: make(chan struct{}, 1),
		done: make(chan struct{}),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.alive.Store(&[]*rail{})
	c.mu.keys = make(map[uint32]*keyTable)
	c.waitFunc = c.wait
	return c
}

// run calls dialRails, which must return only once the connection has a cause for closing, and then
// releases the connection.
func (c *conn) run(dialRails func(context.Context)) {
	dialRails(c.ctx)
	destroyRails(c.allRails(), c.cause())
	c.in.forget(c)
	c.mu.Lock()
	c.mu.err = c.mu.cause
	c.mu.Unlock()
	close(c.done)
}

// destroyRails shuts down the given queue pairs and waits until they are destroyed.
func destroyRails(rails []*rail, why error) {
	for _, r := range rails {
		r.fail(why)
	}
	for _, r := range rails {
		<-r.gone
	}
}

func (c *conn) allRails() []*rail {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.mu.rails)
}

// useRail starts routing batches to a connected queue pair.
func (c *conn) useRail(r *rail) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.cause != nil {
		return c.mu.cause
	}
	if r.isDying() {
		return r.reason()
	}
	alive := append(slices.Clone(*c.alive.Load()), r)
	c.alive.Store(&alive)
	if len(alive) == 1 { // happens once, because losing the last rail sets a cause
		close(c.established)
	}
	return nil
}

// removeRail stops routing batches to a failed queue pair.
func (c *conn) removeRail(r *rail) {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := *c.alive.Load()
	i := slices.Index(old, r)
	if i < 0 {
		return
	}
	alive := slices.Delete(slices.Clone(old), i, i+1)
	c.alive.Store(&alive)
	if len(alive) == 0 {
		c.mu.cause = cmp.Or(c.mu.cause, r.reason())
		c.cancel()
	}
	select {
	case c.railLost <- struct{}{}:
	default:
	}
}

// railGone retries or fails the unfinished batches of a destroyed queue pair. By then the device
// can no longer write to their buffers. It is called once, by the queue pair's goroutine.
func (c *conn) railGone(r *rail, left []*work) {
	cause := c.cause()
	for _, w := range left {
		if err := cmp.Or(w.err, cause); err != nil {
			c.complete(w, err)
			continue
		}
		w.rewind()
		c.route(w)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.rails = slices.DeleteFunc(c.mu.rails, func(o *rail) bool { return o == r })
}

// Rails implements rdma.Multirail.
func (c *conn) Rails() []rdma.Rail {
	var rails []rdma.Rail
	for _, r := range *c.alive.Load() {
		info := r.info
		info.Bytes = r.bytes.Load()
		rails = append(rails, info)
	}
	slices.SortFunc(rails, func(a, b rdma.Rail) int {
		return cmp.Or(cmp.Compare(a.Device, b.Device), cmp.Compare(a.Port, b.Port))
	})
	return rails
}

// AwaitRails implements rdma.Multirail.
func (c *conn) AwaitRails(ctx context.Context) error {
	select {
	case <-c.dialed:
		return c.dialErr
	case <-ctx.Done():
		return ctx.Err()
	}
}

// keysFor returns the key table of one of the node's devices. If it is not complete, the caller
// must fetch the keys and pass them to addKeys.
func (c *conn) keysFor(device uint32) (t *keyTable, complete bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t = c.mu.keys[device]
	if t == nil {
		t = &keyTable{complete: !c.mu.hasRegions}
		c.mu.keys[device] = t
	}
	return t, t.complete
}

func (c *conn) addKeys(t *keyTable, keys []regionKey) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, k := range keys {
		if err := t.Add(k.id, k.rkey); err != nil {
			return err
		}
	}
	t.complete = true
	return nil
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
		return fmt.Errorf("%w: verbs: region %d: length %d exceeds the registered length %d",
			rdma.ErrAccess, id, length, a.length)
	case a.boot != c.boot:
		return fmt.Errorf("%w: verbs: region %d has boot ID %#x, but the connection has %#x",
			rdma.ErrAccess, id, a.boot, c.boot)
	}
	found := false
	for _, k := range a.keys {
		t := c.mu.keys[k.device]
		if t == nil {
			continue
		}
		if err := t.Add(id, k.rkey); err != nil {
			return err
		}
		found = true
	}
	if !found {
		return fmt.Errorf("%w: verbs: region %d has no remote key for any device of this "+
			"connection; the client must fetch the region table again", rdma.ErrAccess, id)
	}
	for _, t := range c.mu.keys {
		t.complete = t.complete && t.Get(id) != nil
	}
	c.mu.hasRegions = true
	return c.regions.Add(id, remote{addr: a.addr, length: length})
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
	c.leave(fmt.Errorf("%w: verbs: connection is closed", rdma.ErrClosed))
	return nil
}

// leave tells the node that the connection ends, and waits until it is released.
func (c *conn) leave(why error) {
	if c.setCause(why) {
		for _, r := range *c.alive.Load() {
			if r.sendBye(byeLeft) { // the node then closes all rails
				break
			}
		}
	}
	c.finish(why)
	<-c.done
}

// setCause records why the connection ends and reports whether it is the first reason.
func (c *conn) setCause(why error) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.cause != nil {
		return false
	}
	c.mu.cause = why
	return true
}

// finish starts to end the connection by shutting down all of its queue pairs.
func (c *conn) finish(why error) {
	c.setCause(why)
	c.cancel()
	for _, r := range c.allRails() {
		r.fail(c.cause())
	}
}

func (c *conn) cause() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.cause
}
