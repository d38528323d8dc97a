package verbs

import (
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// work is the state of a batch, stored in Batch.Work and reused across posts, or of one stripe of
// a batch.
type work struct {
	b    *rdma.Batch          // nil for a stripe
	rail atomic.Pointer[rail] // queue pair that currently carries the READs

	// Guarded by rail.post of the queue pair that carries the READs.
	reads   []rdma.Read
	regions []*remote // the region that each READ targets
	bytes   int64     // total length of the READs
	left    int64     // bytes not yet posted
	next    int       // index of the next READ to post
	offset  int       // bytes of the next READ that are already posted
	pieces  int       // chains of work requests posted but not yet complete
	err     error
	link    *work // next entry in a workList

	stripes  []*work      // empty unless the batch is striped
	pending  atomic.Int32 // unfinished stripes
	parent   *work        // the batch of a stripe
	finished atomic.Bool  // set for a stripe

	claimed atomic.Bool // a goroutine is in conn.wait for this batch
	timer   *time.Timer // owned by the goroutine that set the claimed flag
}

func (w *work) posted() bool { return w.left == 0 }

// rewind marks all READs as not yet posted.
func (w *work) rewind() {
	w.left = w.bytes
	w.next = 0
	w.offset = 0
	w.pieces = 0
	w.link = nil
}

// workList is a linked queue of READ batches.
type workList struct{ first, last *work }

func (l *workList) push(w *work) {
	w.link = nil
	if l.last == nil {
		l.first = w
	} else {
		l.last.link = w
	}
	l.last = w
}

func (l *workList) pop() *work {
	w := l.first
	if w != nil {
		l.first = w.link
		if l.first == nil {
			l.last = nil
		}
		w.link = nil
	}
	return w
}

// batchLoad is a fixed cost, in bytes, that every batch adds to a queue pair's load. It ensures
// that small batches are also spread across queue pairs.
const batchLoad = 4096

// Post implements rdma.Conn.
func (c *conn) Post(b *rdma.Batch) {
	w, ok := b.Work.(*work)
	if !ok {
		w = &work{}
		b.Work = w
	}
	w.b = b
	w.reads = b.Reads
	w.stripes = w.stripes[:0]
	w.err = nil
	if err := c.check(w); err != nil {
		if end := c.cause(); end != nil {
			err = end
		}
		b.Complete(err)
		return
	}
	if n := c.outstanding.Add(1); n > maxInFlight {
		c.complete(w, fmt.Errorf("%w: verbs: too many batches in flight (%d); reduce concurrency", rdma.ErrExhausted, n-1))
		return
	}
	b.SetWaiter(c.waitFunc)
	alive := *c.alive.Load()
	if n := stripeCount(w, len(alive)); n > 1 {
		w.rail.Store(alive[0]) // for a waiter that finds all stripes finished
		w.split(n)
		c.postStripes(w)
		return
	}
	w.rewind()
	c.route(w)
}

// complete returns a batch to its caller, once all its stripes are complete. w must not be accessed
// afterwards.
func (c *conn) complete(w *work, err error) {
	if batch := w.parent; batch != nil {
		if last, err := w.finishStripe(err); last {
			c.complete(batch, err)
		}
		return
	}
	c.outstanding.Add(-1)
	w.b.Complete(err)
}

// check validates a batch locally, because a remote access error would end the connection.
func (c *conn) check(w *work) error {
	reads := w.reads
	if len(reads) == 0 {
		return fmt.Errorf("%w: verbs: cannot post a batch that contains no READs", rdma.ErrAccess)
	}
	w.regions = w.regions[:0]
	w.bytes = 0
	for i := range reads {
		r := &reads[i]
		length := uint64(len(r.Dst))
		m := c.regions.Get(r.Region)
		switch {
		case m == nil:
			return fmt.Errorf("%w: verbs: READ %d: region %d was not added to this connection", rdma.ErrAccess, i, r.Region)
		case length == 0:
			return fmt.Errorf("%w: verbs: READ %d has zero length", rdma.ErrAccess, i)
		case length > m.length || r.Offset > m.length-length:
			return fmt.Errorf("%w: verbs: READ %d out of bounds: %d bytes at offset %d in region %d of size %d",
				rdma.ErrAccess, i, length, r.Offset, r.Region, m.length)
		}
		r.N = len(r.Dst)
		w.regions = append(w.regions, m)
		w.bytes += int64(length)
	}
	return nil
}

// reachable reports whether every region in the batch has a remote key that is valid on queue pair
// r.
func (w *work) reachable(r *rail) bool {
	for i := range w.reads {
		if r.keys.Get(w.reads[i].Region) == nil {
			return false
		}
	}
	return true
}

// route queues w on the least loaded queue pair and returns that. If none is usable, it completes w
// with an error and returns nil.
func (c *conn) route(w *work) *rail {
	for {
		var best *rail
		alive := *c.alive.Load()
		turn := uint(c.turn.Add(1))
		for i := range uint(len(alive)) {
			r := alive[(turn+i)%uint(len(alive))]
			if (best == nil || r.load.Load() < best.load.Load()) && w.reachable(r) {
				best = r
			}
		}
		if best != nil && best.enqueue(w) {
			return best
		}
		err := c.cause()
		if err == nil && best == nil {
			err = fmt.Errorf("%w: verbs: no remaining queue pair can reach all regions of the batch", rdma.ErrConnLost)
		}
		if err != nil {
			c.complete(w, err)
			return nil
		}
		runtime.Gosched() // the chosen queue pair has closed; retry once it has left c.alive
	}
}

// enqueue posts as many of the batch's READs as the queue pair has room for. The rest are posted as
// earlier READs complete. If the queue pair is closed, enqueue returns false and the caller still
// owns w.
func (r *rail) enqueue(w *work) bool {
	r.post.Lock()
	if r.post.closed {
		r.post.Unlock()
		return false
	}
	w.rail.Store(r)
	r.load.Add(w.bytes + batchLoad)
	r.batches.Add(1)
	r.post.waiting.push(w)
	err := r.pumpLocked()
	r.post.Unlock()
	// The batch may complete at any time now, so w must not be accessed.
	if err != nil {
		r.fail(err)
	}
	r.startTicking()
	return true
}

// pumpLocked posts waiting batches in order until the rail has no more room. An idle rail always
// has some, so a completion will resume the posting.
func (r *rail) pumpLocked() error {
	defer r.post.credit.settle()
	if r.in.held.Load() {
		return nil
	}
	for w := r.post.waiting.first; w != nil && !r.post.closed; w = r.post.waiting.first {
		ok, err := r.postPieceLocked(w)
		if err != nil || !ok {
			return err
		}
		if w.posted() {
			r.post.waiting.pop()
		}
	}
	return nil
}

// maxPieceBytes is small enough that a rail has several pieces in flight, so that the device keeps
// working while a completion is handled.
const maxPieceBytes = 256 << 10

// postPieceLocked posts the next READs of w as one chain of work requests. It returns false if the
// send queue, the device's window or the bounce blocks have no room for any of them.
func (r *rail) postPieceLocked(w *work) (ok bool, err error) {
	p := &r.post
	space := min(p.depth-(p.nextID-p.doneID), uint64(cap(p.wrs)))
	room := p.credit.room(min(w.left, maxPieceBytes))
	wrs := p.wrs[:0]
	var bytes int64
	for uint64(len(wrs)) < space && !w.posted() {
		wr, ok := r.nextRequestLocked(w, p.nextID+uint64(len(wrs)), int(room-bytes))
		if !ok {
			break
		}
		wrs = append(wrs, wr)
		bytes += int64(wr.Length)
	}
	if len(wrs) == 0 {
		return false, nil
	}
	last := p.nextID + uint64(len(wrs)) - 1
	wrs[len(wrs)-1].Flags |= ibv.WRSignaled
	p.pieces[p.last%uint64(len(p.pieces))] = piece{w: w, first: p.nextID, last: last, bytes: bytes}
	p.last++
	p.nextID = last + 1
	p.credit.inFlight += bytes
	w.pieces++
	if _, err := r.qp.Post(wrs); err != nil {
		// Teardown cleans up any requests that were posted.
		return false, fmt.Errorf("%w: verbs: post READs: %w", rdma.ErrConnLost, err)
	}
	return true, nil
}

// nextRequestLocked returns a work request with the given ID for at most room bytes of the next
// READ of w, and advances w past them. It returns false if nothing can be posted yet.
func (r *rail) nextRequestLocked(w *work, id uint64, room int) (wr ibv.ReadWR, ok bool) {
	p := &r.post
	read := &w.reads[w.next]
	dst := read.Dst[w.offset:]
	if limit := min(room, r.maxMessage); len(dst) > limit {
		dst = dst[:limit&^(cutAlign-1)]
	}
	if len(dst) == 0 {
		return wr, false
	}
	wr.ID = id
	wr.RemoteAddr = w.regions[w.next].addr + read.Offset + uint64(w.offset)
	wr.RKey = *r.keys.Get(read.Region)
	earlierInFlight := id > p.doneID
	if read.Fence && w.offset == 0 && earlierInFlight {
		if r.n.connector.kind() == kindCM {
			// Soft-iWARP ends the connection on a fenced READ. Wait as the device would: the
			// completion of the earlier READs resumes the posting.
			return wr, false
		}
		wr.Flags = ibv.WRFence
	}
	target := dst
	var copyOut slot
	wr.LKey, ok = r.direct(dst)
	if !ok {
		n := r.n.connector.maxReadLen(wr.RemoteAddr, min(len(dst), blockBytes))
		target, wr.LKey, ok = p.bounce.take(n, id, r.device.window.shares())
		if !ok {
			return wr, false
		}
		copyOut = slot{dst: dst[:n], src: target}
	}
	p.slots[id%p.depth] = copyOut
	wr.LocalAddr = addressOf(target)
	wr.Length = uint32(len(target))
	w.left -= int64(len(target))
	w.offset += len(target)
	if w.offset == len(read.Dst) {
		w.next++
		w.offset = 0
	}
	return wr, true
}

// direct returns the local key for dst if the device can write to it without a copy.
func (r *rail) direct(dst []byte) (key uint32, ok bool) {
	// On iWARP the peer can write to READ destinations, so never expose the caller's memory.
	if s := r.in.sinkOf(dst); s != nil && r.n.connector.kind() == kindExchange {
		return s.lkey(r.n.index)
	}
	return 0, false
}

// handlePolled processes completions. Like all methods named *Polled, it must be called with the
// r.poll lock held.
func (r *rail) handlePolled(wcs []ibv.Completion) {
	done := uint64(0)
	for i := range wcs {
		wc := &wcs[i]
		failed := wc.Status != ibv.WCSuccess
		switch {
		case wc.ID&idRecv != 0:
			if !failed {
				r.handleMessage(wc)
			}
		case wc.ID&idMessage != 0 && !failed:
			r.messageSent(message(wc.ID & idNumber))
		case failed:
			r.retirePolled(done)
			r.failedPolled(wc)
		default:
			done = wc.ID + 1
		}
	}
	r.retirePolled(done)
	r.completions.Add(uint64(len(wcs)))
}

// retirePolled completes the READs whose work request IDs are below the given one. It copies their
// data out of the bounce buffer without holding the r.post lock, and only then frees that buffer
// space.
func (r *rail) retirePolled(done uint64) {
	p := &r.post
	retired := r.poll.retired[:0]
	finished := r.poll.finished[:0]
	p.Lock()
	if done <= p.doneID {
		p.Unlock()
		return
	}
	for i := p.first; i < p.last; i++ {
		at := p.pieces[i%uint64(len(p.pieces))]
		if at.last >= done {
			break
		}
		retired = append(retired, at)
	}
	p.Unlock()
	bytes := int64(0)
	for _, at := range retired {
		for id := at.first; id <= at.last; id++ {
			if s := &p.slots[id%p.depth]; s.dst != nil {
				copy(s.dst, s.src)
				*s = slot{}
			}
		}
	}
	p.Lock()
	for _, at := range retired {
		p.pieces[p.first%uint64(len(p.pieces))] = piece{}
		p.first++
		p.doneID = at.last + 1
		p.credit.inFlight -= at.bytes
		at.w.pieces--
		if at.w.pieces == 0 && at.w.posted() {
			finished = append(finished, at.w)
			bytes += at.w.bytes
		}
	}
	p.bounce.free(p.doneID)
	p.credit.settle()
	r.batches.Add(-int64(len(finished)))
	r.load.Add(-bytes - batchLoad*int64(len(finished)))
	err := r.pumpLocked()
	p.Unlock()
	if err != nil {
		r.fail(err)
	}
	r.bytes.Add(uint64(bytes))
	for i, w := range finished {
		r.c.complete(w, nil)
		finished[i] = nil
	}
	clear(retired)
	r.poll.retired = retired[:0]
	r.poll.finished = finished[:0]
}

// failedPolled handles a failed completion. Only the first failure has a meaningful status, because
// the device then fails all remaining requests with a generic flush error.
func (r *rail) failedPolled(wc *ibv.Completion) {
	if wc.ID&idMessage == 0 {
		r.poll.flushed = max(r.poll.flushed, wc.ID+1)
	}
	if r.poll.broken {
		return
	}
	r.poll.broken = true
	why := fmt.Errorf("%w: verbs: %s port %d: %s", rdma.ErrConnLost, r.n.name, r.spec.port, wc.Failure())
	accessErr := r.n.connector.accessError(r, wc)
	if wc.ID&idMessage != 0 || accessErr == nil {
		r.fail(why)
		return
	}
	// The target rejected a READ, so failing over to another queue pair would not help.
	r.post.Lock()
	for i := r.post.first; i < r.post.last; i++ {
		at := &r.post.pieces[i%uint64(len(r.post.pieces))]
		if at.first <= wc.ID && wc.ID <= at.last {
			at.w.err = accessErr
		}
	}
	r.post.Unlock()
	r.c.finish(fmt.Errorf("%w: verbs: %s port %d: connection closed after a READ failed: %v",
		rdma.ErrConnLost, r.n.name, r.spec.port, accessErr))
}

// remoteAccessError returns ErrAccess if wc means that the target rejected a READ, and nil
// otherwise.
func remoteAccessError(wc *ibv.Completion) error {
	switch wc.Status {
	case ibv.WCRemAccessErr, ibv.WCRemInvReqErr, ibv.WCRemOpErr:
		return fmt.Errorf("%w: verbs: READ rejected by the server's device: %s", rdma.ErrAccess, wc.Failure())
	}
	return nil
}

// handleMessage processes a control message from the target.
func (r *rail) handleMessage(wc *ibv.Completion) {
	m, value := parseMessage(r.n.connector.readMessage(r, wc))
	switch {
	case m != msgBye:
	case bye(value) == byeRail:
		r.fail(fmt.Errorf("%w: verbs: server's port or device became unavailable", rdma.ErrConnLost))
	default:
		r.c.finish(fmt.Errorf("%w: verbs: server closed the connection", rdma.ErrRevoked))
	}
}

// errStalled means that in-flight READs made no progress within ReadTimeout.
var errStalled = errors.New("no READ completed")
