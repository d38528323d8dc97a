package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// getState holds the requests and buffers of one read attempt. It is pooled and reference-counted:
// a posted buffer belongs to the transport until its READ completes, which may be after the call
// has returned.
type get struct {
	c    *Client
	sh   *shard
	hash layout.KeyHash
	key  []byte // the caller's memory; batches must not access it

	refs  atomic.Int32 // one for the call, each submitted request and an abandoned direct batch
	wake  chan struct{}
	timer *time.Timer

	asks [maxVoters + 1]ask
	n    int // number of requests in use; the first goes to the leader

	direct rdma.Batch // for unconfirmed READs and queries, which bypass the read queue
	reads  [1]rdma.Read
	bytes  int  // bytes requested by direct
	posted bool // direct was abandoned while in flight
	sunk   bool // direct writes to sink
	line   [layout.BucketSize]byte
	record [layout.RecordSize]byte
	query  []byte
	buf    []byte // holds the object if sink is not used

	// sink is the caller's Buffer, if this attempt uses one. It moves to lent if the attempt is
	// abandoned while a READ may still write to it.
	sink, lent *Buffer
}

// maxPooledBuffer is the largest buffer that a pooled getState retains.
const keepBuffer = 2 << 20

var getPool = sync.Pool{New: func() any {
	g := &get{wake: make(chan struct{}, 1), timer: time.NewTimer(time.Hour)}
	g.timer.Stop()
	for i := range g.asks {
		g.asks[i].g = g
	}
	return g
}}

func (c *Client) acquire(key []byte) *get {
	g := getPool.Get().(*get)
	g.c, g.key = c, key
	g.hash, g.sh = c.cluster().hashKey(key)
	g.refs.Store(1)
	select {
	case <-g.wake:
	default:
	}
	return g
}

// unref drops a reference and returns g to the pool if it was the last.
func (g *get) unref() {
	if g.refs.Add(-1) != 0 {
		return
	}
	if cap(g.buf) > keepBuffer {
		g.buf = nil
	}
	g.key, g.c, g.sh = nil, nil, nil
	for i := range g.n {
		g.asks[i].reset()
	}
	g.n = 0
	g.posted = false
	if g.lent != nil {
		g.lent.returned()
		g.lent = nil
	}
	getPool.Put(g)
}

func (a *ask) reset() {
	a.s, a.dst, a.flight, a.err = nil, nil, nil, nil
	a.voter, a.leader, a.late, a.apart = 0, false, false, false
	a.state.Store(askIdle)
}

// nextAttempt abandons pending requests and returns the state for the next attempt. It reuses g
// unless READs are still in flight.
func (g *get) fresh() *get {
	if !g.leaveAsks() {
		for i := range g.n {
			g.asks[i].reset()
		}
		g.n = 0
		return g
	}
	next := g.c.acquire(g.key)
	next.sink, g.sink = g.sink, nil
	g.key = nil
	g.unref()
	return next
}

// abandonRequests abandons all pending READs and reports whether there were any. If one may still
// write to the caller's Buffer, the Buffer is marked as lent.
func (g *get) leaveAsks() (busy bool) {
	busy = g.posted
	writing := g.posted && g.sunk
	for i := range g.n {
		a := &g.asks[i]
		if !a.leave() {
			busy = true
			writing = writing || g.sink.holds(a.dst)
		}
	}
	if writing && g.sink != nil {
		g.sink.lend()
		g.lent, g.sink = g.sink, nil
	}
	return busy
}

// abandon detaches the request from its get. It returns true if the request was not pending.
func (a *ask) leave() bool {
	switch a.state.Swap(askLeft) {
	case askDone, askIdle:
		return true
	case askWatched:
		a.flight.abandon()
	}
	a.s.c.convoy.late(a)
	return false
}

// release drops the call's reference and releases the caller's Buffer.
func (g *get) release() {
	g.leaveAsks()
	if g.sink != nil {
		g.sink.end()
		g.sink = nil
	}
	g.key = nil
	g.unref()
}

// signal wakes the get's goroutine.
func (g *get) signal() {
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// await waits for progress on any request. It returns false if limit expires or ctx is done first.
// If this get is a batch's watcher, await finishes the batch or, on timeout, hands it to a
// background goroutine.
func (g *get) await(ctx context.Context, limit time.Duration) bool {
	for i := range g.n {
		a := &g.asks[i]
		if a.state.Load() != askWatched {
			continue
		}
		f := a.flight
		if f.batch.Wait(ctx, limit) {
			f.finish()
			return true
		}
		a.state.Store(askWaiting)
		f.abandon()
		g.c.convoy.late(a)
		return false
	}
	g.timer.Reset(limit)
	defer g.timer.Stop()
	select {
	case <-g.wake:
		return true
	case <-g.timer.C:
	case <-ctx.Done():
	}
	return false
}

// objectBuffer returns n bytes to read an object into, preferring the caller's Buffer.
func (g *get) space(n int) []byte {
	if g.sink != nil {
		if b := g.sink.object(len(g.key), n); b != nil {
			return b
		}
	}
	return g.own(n)
}

// scratch returns n bytes of pooled memory.
func (g *get) own(n int) []byte {
	if cap(g.buf) < n {
		g.buf = make([]byte, n)
	}
	return g.buf[:n]
}

// readOne posts a single unbatched READ and waits for it.
func (g *get) readOne(ctx context.Context, s *session, at layout.Place, dst []byte, limit time.Duration) reason {
	g.direct.Reset()
	g.reads[0] = rdma.Read{Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: dst}
	g.direct.Reads = g.reads[:]
	g.bytes, g.sunk = len(dst), g.sink.holds(dst)
	s.conn.Post(&g.direct)
	return g.awaitDirect(ctx, s, limit)
}

// awaitDirect waits for g.direct. After a timeout the batch still refers to g, so the caller must
// use nextAttempt before retrying.
func (g *get) awaitDirect(ctx context.Context, s *session, limit time.Duration) reason {
	if !g.direct.Completed() && !g.direct.Wait(ctx, limit) {
		g.posted = true
		g.refs.Add(1)
		done := func() {
			s.outlast(&g.direct, g.bytes)
			g.unref()
		}
		if !g.c.tasks.spawn(done) {
			done() // the Client is closing, which completes the batch
		}
		return reasonSlow
	}
	err := g.direct.Err()
	if err == nil {
		if s.slow.Load() {
			s.slow.Store(false)
		}
		return reasonNone
	}
	s.readFailed(err)
	return readError(err)
}

// readError maps a batch error to a reason.
func readError(err error) reason {
	switch {
	case errors.Is(err, rdma.ErrAccess):
		return reasonLayout // the region was deregistered, so the address is stale
	case errors.Is(err, rdma.ErrExhausted):
		return reasonTooLong
	default:
		return reasonConn
	}
}
