package tcp

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/rdma"
)

// conn implements rdma.Conn. All posting goroutines share the sender (send.go). The receiver
// (receive.go) is used only by the one goroutine that currently has the right to read the socket
// (role.go).
type conn struct {
	in           *initiator
	nc           net.Conn     // used for reading; sock, or TLS on top of it
	sock         *net.TCPConn // used for writing and closing
	maxReadBytes uint64
	auxiliary    bool // it carries the stripes of another conn; see bulk.go

	send sender
	recv receiver
	role role

	// outstanding counts in-flight batches. It is incremented before a batch is queued.
	outstanding atomic.Int64

	regions   rdma.RegionTable[uint64] // region lengths
	regionsMu sync.Mutex               // serializes AddRegion

	waitFunc rdma.WaitFunc // c.wait, bound once to avoid allocations

	// mustEnd is set when the socket is closed or broken. A goroutine must then read until it gets
	// the error and fail the outstanding batches.
	mustEnd atomic.Bool
	end     struct {
		sync.Mutex
		cause error // first reason for closing the socket
		err   error // set before done is closed
	}
	done    chan struct{}
	helpers sync.WaitGroup // the background reader and writer
}

// work is the per-batch state, stored in Batch.Work and reused across posts.
type work struct {
	c   *conn
	b   *rdma.Batch
	err error // first error in any frame; owned by the goroutine reading the socket

	executed timestamp // that of the last frame, once the batch has completed

	query bool // the request may not have been flushed; see rdma.Querier

	flags uint8 // of the batch's frames; guarded by sender.mu
	bulkState

	// claimed is set while a goroutine is in conn.wait for this batch. Additional waiters block on
	// the batch's own channel.
	claimed atomic.Bool

	// The rest is guarded by role.mu.
	waiting    bool // the batch's caller is queued for its turn to read the socket
	granted    bool // woken to take over reading the socket
	next, prev *work
	wake       chan struct{} // capacity 1; signaled by the goroutine that clears the waiting flag
	timer      *time.Timer   // owned by the waiting goroutine
}

// maxPostedFrames limits the frames per batch, which bounds the send buffer.
const maxPostedFrames = 1024

func newConn(d *dial, nc net.Conn, sock *net.TCPConn, raw syscall.RawConn, maxReadBytes uint64) *conn {
	c := &conn{
		in:           d.in,
		nc:           nc,
		sock:         sock,
		maxReadBytes: maxReadBytes,
		auxiliary:    d.auxiliary,
		done:         make(chan struct{}),
	}
	c.send.init(c, raw)
	if d.remote != nil {
		c.send.auxiliaries = d.in.newAuxiliaries(*d.remote)
	}
	c.recv.init(c)
	c.role.kicked = make(chan struct{}, 1)
	c.waitFunc = c.wait
	if c.auxiliary {
		c.kick()
	}
	c.helpers.Go(c.readInBackground)
	c.helpers.Go(c.writeInBackground)
	return c
}

// AddRegion implements rdma.Conn.
func (c *conn) AddRegion(id rdma.RegionID, length uint64, attr []byte) error {
	c.regionsMu.Lock()
	defer c.regionsMu.Unlock()
	if c.HasRegion(id) {
		return nil
	}
	if err := checkAttr(attr, id); err != nil {
		return err
	}
	return c.regions.Add(id, length)
}

// HasRegion implements rdma.Conn.
func (c *conn) HasRegion(id rdma.RegionID) bool { return c.regions.Get(id) != nil }

// Synchronous implements rdma.Conn.
func (c *conn) Synchronous() bool { return false }

// A socketLink is the rdma.Metered of a batch. Every batch ends on its connection's own socket, so traffic on the
// auxiliary connections must not extend its time.
type socketLink struct{ sock *net.TCPConn }

func (l socketLink) LinkInfo() tcpinfo.Info { return tcpinfo.Of(l.sock) }

// LinkInfo implements rdma.Metered. Any of the sockets shows that the target is alive.
func (c *conn) LinkInfo() tcpinfo.Info {
	info := tcpinfo.Of(c.sock)
	if pool := c.send.auxiliaries; pool != nil {
		for _, aux := range pool.Conns() {
			info = info.Merge(aux.LinkInfo())
		}
	}
	return info
}

// Cancel implements rdma.Canceler.
func (c *conn) Cancel(b *rdma.Batch) { c.send.cancel(b) }

// Done implements rdma.Conn.
func (c *conn) Done() <-chan struct{} { return c.done }

// Err implements rdma.Conn.
func (c *conn) Err() error {
	c.end.Lock()
	defer c.end.Unlock()
	return c.end.err
}

// Close implements rdma.Conn. It waits for the background goroutines to exit.
func (c *conn) Close() error {
	c.abandon(fmt.Errorf("%w: tcp: connection is closed", rdma.ErrClosed))
	<-c.done
	c.helpers.Wait()
	return nil
}

// abandon closes the socket and wakes the background reader to clean up. If it is called more than
// once, the connection reports the first cause.
func (c *conn) abandon(cause error) {
	c.end.Lock()
	if c.end.cause == nil {
		c.end.cause = cause
	}
	c.end.Unlock()
	c.mustEnd.Store(true)
	_ = c.sock.Close()
	c.kick()
}

// finish ends the connection after a read error. The caller has the exclusive right to read the
// socket and never gives it up, so finish runs only once.
func (c *conn) finish(seen error) {
	c.end.Lock()
	err := c.end.cause
	if err == nil {
		switch {
		case errors.Is(seen, rdma.ErrRevoked):
			err = seen
		default:
			err = connLost(c, seen)
		}
		c.end.cause = err
	}
	c.end.err = err
	c.end.Unlock()
	_ = c.sock.Close()
	c.recv.failAll(c.send.stop(err), err)
	close(c.done)
	c.in.forget(c)
}

// Post implements rdma.Conn.
func (c *conn) Post(b *rdma.Batch) {
	if err := c.checkReads(b.Reads); err != nil {
		b.Complete(err)
		return
	}
	c.start(b, nil)
}

// PostQuery implements rdma.Querier.
func (c *conn) PostQuery(b *rdma.Batch, query []byte) {
	switch {
	case len(query) > maxQueryBytes:
		b.Complete(fmt.Errorf("%w: tcp: query of %d bytes exceeds the limit of %d",
			rdma.ErrExhausted, len(query), maxQueryBytes))
		return
	case len(b.Reads) == 0:
		b.Complete(fmt.Errorf("%w: tcp: query has no response buffer in Reads[0]", rdma.ErrAccess))
		return
	}
	if query == nil {
		query = []byte{}
	}
	c.start(b, query)
}

// checkReads validates a batch locally. The target enforces the same rules.
func (c *conn) checkReads(reads []rdma.Read) error {
	if len(reads) == 0 {
		return fmt.Errorf("%w: tcp: empty batch", rdma.ErrAccess)
	}
	if len(reads) > maxPostedFrames*maxFrameReads {
		return fmt.Errorf("%w: tcp: batch of %d READs exceeds the limit of %d",
			rdma.ErrExhausted, len(reads), maxPostedFrames*maxFrameReads)
	}
	for i := range reads {
		r := &reads[i]
		length := uint64(len(r.Dst))
		size := c.regions.Get(r.Region)
		switch {
		case size == nil:
			return fmt.Errorf("%w: tcp: READ %d: region %d was not added to this connection", rdma.ErrAccess, i, r.Region)
		case length == 0:
			return fmt.Errorf("%w: tcp: READ %d has zero length", rdma.ErrAccess, i)
		case r.Offset > *size || length > *size-r.Offset:
			return fmt.Errorf("%w: tcp: READ %d out of bounds: %d bytes at offset %d in region %d of size %d",
				rdma.ErrAccess, i, length, r.Offset, r.Region, *size)
		case length > c.maxReadBytes:
			return fmt.Errorf("%w: tcp: READ %d of %d bytes exceeds the server's limit of %d",
				rdma.ErrExhausted, i, length, c.maxReadBytes)
		}
	}
	return nil
}

// start queues a batch. The query argument is the request for a server-side lookup, or nil for a
// batch of READs, which start also flushes unless another goroutine is flushing.
func (c *conn) start(b *rdma.Batch, query []byte) {
	w, ok := b.Work.(*work)
	if !ok {
		w = &work{wake: make(chan struct{}, 1)}
		b.Work = w
	}
	w.c = c
	w.b = b
	w.err = nil
	w.query = query != nil
	if n := c.outstanding.Add(1); n > int64(c.in.p.MaxInFlight) {
		c.outstanding.Add(-1)
		b.Complete(fmt.Errorf("%w: tcp: too many batches in flight (%d); reduce concurrency or raise MaxInFlight",
			rdma.ErrExhausted, n-1))
		return
	}
	// The background reader keeps the socket of an auxiliary connection. Unlike a waiter, it does not poll.
	if !c.auxiliary {
		b.SetWaiter(c.waitFunc)
	}
	b.SetLink(socketLink{c.sock})
	flusher, err := c.send.queue(w, query)
	if err != nil {
		c.outstanding.Add(-1)
		b.Complete(err)
		return
	}
	// The batch may complete at any time now, so b and w must not be accessed.
	if query == nil {
		c.posted(flusher)
	}
}

// posted flushes the queued requests if the caller has become the flusher.
func (c *conn) posted(flusher bool) {
	morePostsExpected := c.send.morePostsExpected()
	if flusher {
		if morePostsExpected {
			// The last socket read woke several callers, and the others are likely to post again
			// soon. Yield to them so that one write carries all the requests.
			runtime.Gosched()
		}
		c.send.flush()
	}
}
