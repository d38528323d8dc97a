package shm

import (
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

var errServerDied = fmt.Errorf("%w: shm: the server process died", rdma.ErrConnLost)

// conn implements rdma.Conn. Only receiveLoop reads the socket and changes the mappings; Post just
// reads the table of mapped regions.
type conn struct {
	in       *initiator
	sock     *net.UnixConn
	answer   answer
	timeout  time.Duration
	liveness []byte // server liveness page (see page.go); mapped until receiveLoop ends
	page     []byte // connection status page; mapped until receiveLoop ends

	table   atomic.Pointer[table] // nil once the connection has ended
	readers readers

	regions  rdma.RegionTable[[]byte] // current mappings; changed only by receiveLoop
	done     chan struct{}            // closed when the connection ends
	unmapped chan struct{}            // closed once receiveLoop has unmapped everything

	lending atomic.Bool   // Lend has been called
	lent    chan struct{} // closed when the server has the memory
	files   lentFiles

	mu struct {
		sync.Mutex
		err     error // why the connection ended
		waiting map[rdma.RegionID]*request
		changed chan struct{} // closed and replaced whenever a revocation is applied
	}
}

// request is an in-flight AddRegion. Concurrent calls for the same region share it.
type request struct {
	size uint64
	done chan struct{}
	err  error // valid when done is closed
}

func newConn(in *initiator, sock *net.UnixConn, a answer, tid uint32, liveness, page []byte) *conn {
	c := &conn{
		in:       in,
		sock:     sock,
		answer:   a,
		timeout:  in.timeout,
		liveness: liveness,
		page:     page,
		done:     make(chan struct{}),
		unmapped: make(chan struct{}),
		lent:     make(chan struct{}),
	}
	c.files.used = make([]bool, min(load64(page, offSlots), fileSlots))
	c.mu.waiting = make(map[rdma.RegionID]*request)
	c.mu.changed = make(chan struct{})
	c.table.Store(&table{alive: livenessWord(liveness), tid: tid, state: wordAt(page, offWord), regions: &c.regions})
	return c
}

// Synchronous implements rdma.Conn.
func (c *conn) Synchronous() bool { return true }

// Done implements rdma.Conn.
func (c *conn) Done() <-chan struct{} { return c.done }

// Err implements rdma.Conn.
func (c *conn) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.err
}

// Close implements rdma.Conn. It waits until all memory is unmapped.
func (c *conn) Close() error {
	c.fail(fmt.Errorf("%w: shm: connection is closed", rdma.ErrClosed))
	<-c.unmapped
	return nil
}

// fail ends the connection, keeping the first reason. It leaves unmapping to receiveLoop: unmapping
// waits for all active readers, and the caller may be one of them.
func (c *conn) fail(reason error) {
	c.mu.Lock()
	if c.mu.err != nil {
		c.mu.Unlock()
		return
	}
	c.mu.err = reason
	waiting := c.mu.waiting
	c.mu.waiting = nil
	for _, w := range waiting {
		w.err = reason
	}
	c.mu.Unlock()
	c.table.Store(nil)
	for _, w := range waiting {
		close(w.done)
	}
	close(c.done)
	_ = c.sock.Close()
}

// HasRegion implements rdma.Conn.
func (c *conn) HasRegion(id rdma.RegionID) bool {
	return c.table.Load() != nil && c.regions.Get(id) != nil
}

// AddRegion implements rdma.Conn. It requests the region's memfd from the server, validates it and
// maps it, within the connect timeout.
func (c *conn) AddRegion(id rdma.RegionID, length uint64, b []byte) error {
	if c.HasRegion(id) {
		return nil
	}
	a, err := decodeAttr(b)
	if err != nil {
		return err
	}
	if a.id != id || a.size != length || a.boot != c.answer.boot {
		return fmt.Errorf("%w: shm: region descriptor is for region %d (%d bytes, boot %#x), "+
			"want region %d (%d bytes, boot %#x); the client must fetch the server's current region list",
			rdma.ErrAccess, a.id, a.size, a.boot, id, length, c.answer.boot)
	}
	w, first, err := c.join(id, length)
	if err != nil {
		return err
	}
	if first {
		_ = c.sock.SetWriteDeadline(time.Now().Add(c.timeout))
		if _, err := c.sock.Write(encodeGetRegion(id)); err != nil {
			c.fail(brokenSocket("region request", err))
		}
	}
	limit := time.NewTimer(c.timeout)
	defer limit.Stop()
	select {
	case <-w.done:
		return w.err
	case <-limit.C:
		return fmt.Errorf("%w: shm: add region %d: server did not respond within %v", rdma.ErrTimeout, id, c.timeout)
	}
}

// join returns the pending request for a region, creating one if needed. The boolean result is true
// if this call created the request.
func (c *conn) join(id rdma.RegionID, size uint64) (w *request, first bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.err != nil {
		return nil, false, c.mu.err
	}
	if w := c.mu.waiting[id]; w != nil {
		return w, false, nil
	}
	w = &request{size: size, done: make(chan struct{})}
	c.mu.waiting[id] = w
	return w, true, nil
}

// receiveLoop handles server messages until the socket closes, then unmaps everything.
func (c *conn) receiveLoop() {
	defer close(c.unmapped)
	var buf [maxMessage]byte
	for {
		msg, fds, err := receive(c.sock, buf[:], 1)
		if err == nil {
			err = c.handle(msg, fds)
		}
		if err != nil {
			c.fail(c.closeReason(err))
			break
		}
	}
	c.readers.waitQuiet()
	c.unmap()
	c.in.leave(c)
}

// closeReason returns why the connection ended. It prefers the cause recorded in the pages shared
// with the server, and otherwise uses the socket error.
func (c *conn) closeReason(err error) error {
	if state := load64(c.page, offWord); state&stateEnded != 0 {
		return endError(state)
	}
	if atomic.LoadUint32(livenessWord(c.liveness))&ownerDied != 0 {
		return errServerDied
	}
	return brokenSocket("connection", err)
}

// handle processes one message and takes ownership of fds.
func (c *conn) handle(msg []byte, fds []int) error {
	switch msg[0] {
	case msgRegion:
		m, err := decodeRegionReply(msg)
		if err == nil && m.known != (len(fds) == 1) {
			err = fmt.Errorf("%w: shm: invalid response for region %d: registered=%v with %d file descriptors, "+
				"want one if registered and none otherwise", rdma.ErrHandshake, m.id, m.known, len(fds))
		}
		if err != nil {
			closeFDs(fds)
			return err
		}
		return c.addMapping(m, fds)
	case msgDrop:
		closeFDs(fds)
		m, err := decodeDrop(msg)
		if err != nil {
			return err
		}
		return c.dropMapping(m)
	case msgLent:
		closeFDs(fds)
		return c.confirmLoan()
	case msgFileLent:
		closeFDs(fds)
		return c.confirmFile()
	default:
		closeFDs(fds)
		return fmt.Errorf("%w: shm: message of unknown type %d", rdma.ErrHandshake, msg[0])
	}
}

// addMapping maps the region in the server's response and completes the pending request.
func (c *conn) addMapping(m regionReply, fds []int) error {
	c.mu.Lock()
	w := c.mu.waiting[m.id]
	delete(c.mu.waiting, m.id)
	c.mu.Unlock()
	if w == nil {
		closeFDs(fds)
		return fmt.Errorf("%w: shm: unsolicited response for region %d", rdma.ErrHandshake, m.id)
	}
	defer close(w.done)
	switch {
	case !m.known:
		w.err = fmt.Errorf("%w: shm: region %d is unknown to the server; "+
			"the client must fetch the server's current region list", rdma.ErrAccess, m.id)
		return nil
	case m.size != w.size:
		closeFDs(fds)
		w.err = fmt.Errorf("%w: shm: region %d has %d bytes at the server, want %d", rdma.ErrHandshake, m.id, m.size, w.size)
		return w.err
	}
	var mapped []byte
	mapped, w.err = mapSealed(fds[0], m.size, fmt.Sprintf("region %d", m.id))
	if errors.Is(w.err, rdma.ErrHandshake) {
		return w.err
	}
	if w.err != nil {
		return nil
	}
	if c.regions.Get(m.id) != nil { // a duplicate request raced with the first response
		w.err = unmapAll(mapped)
		return nil
	}
	if err := c.regions.Add(m.id, mapped); err != nil {
		w.err = errors.Join(err, unmapAll(mapped))
		return nil
	}
	w.err = c.Err()
	return nil
}

// dropMapping unmaps a region that the server revoked.
func (c *conn) dropMapping(m drop) error {
	mapped := c.regions.Get(m.id)
	if mapped == nil {
		return fmt.Errorf("%w: shm: server revoked region %d, which this client has not mapped", rdma.ErrHandshake, m.id)
	}
	c.regions.Delete(m.id)
	c.publish(m.count)
	c.readers.waitQuiet()
	return unmapAll(*mapped)
}

// publish tells READs that c.regions reflects the given number of revocations.
func (c *conn) publish(revocations uint64) {
	old := c.table.Load()
	if old == nil {
		return
	}
	next := *old
	next.count = revocations
	// Use compare-and-swap, because conn.fail may concurrently set the table to nil, and it must
	// then stay nil.
	c.table.CompareAndSwap(old, &next)
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.mu.changed)
	c.mu.changed = make(chan struct{})
}

// unmap releases all mappings. There must be no active readers and no way for new ones to start.
func (c *conn) unmap() {
	c.table.Store(nil)
	all := [][]byte{c.liveness, c.page}
	for _, mapped := range c.regions.All {
		all = append(all, *mapped)
	}
	if err := unmapAll(all...); err != nil {
		c.in.log.Error("shm: failed to unmap memory", "node", c.answer.node, "err", err)
	}
}

func unmapAll(mappings ...[]byte) error {
	var err error
	for _, m := range mappings {
		err = errors.Join(err, unix.Munmap(m))
	}
	return err
}
