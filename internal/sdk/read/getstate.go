package read

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// getState holds the requests and buffers of one read attempt. It is pooled and reference-counted:
// a posted buffer belongs to the transport until its READ completes, which may be after the call
// has returned.
type getState struct {
	reader *Reader
	sh     *session.Shard
	hash   layout.KeyHash
	key    []byte // owned by the caller; batches can outlive the call and must not access it

	refs  atomic.Int32 // references held by the get, each submitted request and any abandoned batch
	wake  chan struct{}
	timer *time.Timer

	requests [session.MaxVoters + 1]readRequest
	n        int // number of requests in use; the first goes to the leader

	// direct carries the operations that bypass the read queue: server-side lookups, and READs that
	// need no quorum check.
	direct rdma.Batch
	reads  [1]rdma.Read
	bytes  int  // total size of the READs in the direct batch
	posted bool // the get stopped waiting for g.direct while it was still in flight
	bucket [layout.BucketSize]byte
	record [layout.RecordSize]byte
	query  []byte
	buf    []byte // holds the object
}

// maxPooledBuffer is the largest buffer that a pooled getState retains.
const maxPooledBuffer = 2 << 20

func newGetState(rd *Reader) *getState {
	g := &getState{reader: rd, wake: make(chan struct{}, 1), timer: time.NewTimer(time.Hour)}
	g.timer.Stop()
	for i := range g.requests {
		g.requests[i].g = g
	}
	return g
}

func (rd *Reader) acquire(key []byte) *getState {
	g := rd.getStates.Get().(*getState)
	g.key = key
	g.hash, g.sh = rd.cluster.Namespace().HashKey(key)
	g.refs.Store(1)
	select {
	case <-g.wake:
	default:
	}
	return g
}

// unref drops a reference and returns g to the pool if it was the last.
func (g *getState) unref() {
	if g.refs.Add(-1) != 0 {
		return
	}
	if cap(g.buf) > maxPooledBuffer {
		g.buf = nil
	}
	g.key, g.sh = nil, nil
	for i := range g.n {
		g.requests[i].reset()
	}
	g.n = 0
	g.posted = false
	g.reader.getStates.Put(g)
}

func (req *readRequest) reset() {
	req.s = nil
	req.dst = nil
	req.batch = nil
	req.err = nil
	req.voter = 0
	req.leader = false
	req.late = false
	req.state.Store(requestIdle)
}

// nextAttempt abandons pending requests and returns the state for the next attempt. It reuses g
// unless READs are still in flight.
func (g *getState) nextAttempt() *getState {
	if !g.abandonRequests() {
		for i := range g.n {
			g.requests[i].reset()
		}
		g.n = 0
		return g
	}
	next := g.reader.acquire(g.key)
	g.key = nil
	g.unref()
	return next
}

// abandonRequests abandons all pending READs and reports whether there were any.
func (g *getState) abandonRequests() (busy bool) {
	busy = g.posted
	for i := range g.n {
		if !g.requests[i].abandon() {
			busy = true
		}
	}
	return busy
}

// abandon detaches the request from its get. It returns true if the request was not pending.
func (req *readRequest) abandon() bool {
	switch req.state.Swap(requestAbandoned) {
	case requestDone, requestIdle:
		return true
	case requestWatched:
		req.batch.abandon()
	}
	req.g.reader.scheduler.markLate(req)
	return false
}

// release drops the call's reference.
func (g *getState) release() {
	g.abandonRequests()
	g.key = nil
	g.unref()
}

// signal wakes the get's goroutine.
func (g *getState) signal() {
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// await waits for progress on any request. It returns false if the time limit expires or ctx is
// done first. If this get was chosen to wait for a shared readBatch, await also delivers that
// batch's results or, on timeout, hands the batch to a background goroutine.
func (g *getState) await(ctx context.Context, limit time.Duration) bool {
	for i := range g.n {
		req := &g.requests[i]
		if req.state.Load() != requestWatched {
			continue
		}
		b := req.batch
		if b.chain.Wait(ctx, limit) {
			b.finish()
			return true
		}
		req.state.Store(requestWaiting)
		b.abandon()
		g.reader.scheduler.markLate(req)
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

// scratch returns n bytes of pooled memory.
func (g *getState) scratch(n int) []byte {
	if cap(g.buf) < n {
		g.buf = make([]byte, n)
	}
	return g.buf[:n]
}

// readOne posts a single unbatched READ and waits for it.
func (g *getState) readOne(
	ctx context.Context, s *session.Session, at layout.Place, dst []byte, limit time.Duration,
) reason {
	g.direct.Reset()
	g.reads[0] = rdma.Read{Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: dst}
	g.direct.Reads = g.reads[:]
	g.bytes = len(dst)
	s.Conn.Post(&g.direct)
	return g.awaitDirect(ctx, s, limit)
}

// awaitDirect waits for g.direct. After a timeout the batch still refers to g, so the caller must
// use nextAttempt before retrying.
func (g *getState) awaitDirect(ctx context.Context, s *session.Session, limit time.Duration) reason {
	if !g.direct.Completed() && !g.direct.Wait(ctx, limit) {
		g.abandonDirect(s)
		return reasonSlow
	}
	err := g.direct.Err()
	if err == nil {
		s.Health.Answered()
		return reasonNone
	}
	s.ReadFailed(err)
	return readError(err)
}

// abandonDirect leaves g.direct to a background goroutine if it is still in flight.
func (g *getState) abandonDirect(s *session.Session) {
	if g.direct.Completed() {
		return
	}
	g.posted = true
	g.refs.Add(1)
	done := func() {
		s.DrainAbandonedBatch(&g.direct, g.bytes)
		g.unref()
	}
	if !g.reader.cluster.Go(done) {
		done() // does not block for long: the Client is closing, which aborts the batch
	}
}

// readError maps a batch error to the reason why the read attempt failed.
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
