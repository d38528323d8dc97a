package verbs

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// rail is the client end of a queue pair. Posting and polling use separate locks: rail.post guards
// the send queue, and rail.poll guards the completion queue. The lock order is rail.setup,
// rail.poll, rail.post.
//
// The goroutine in rail.run waits for completion events and is the only one that destroys
// resources.
type rail struct {
	in     *initiator
	c      *conn
	n      *nic
	device *initiatorNIC
	pathParams
	info    rdma.Rail
	created time.Time
	keys    *keyTable // remote keys on the node's device
	pd      *ibv.PD
	qp      *ibv.QP
	cq      *ibv.CQ
	psn     uint32
	// maxMessage is the port's maximum READ size in bytes.
	maxMessage int
	extra      any           // *cmRail if the queue pair connects through rdma_cm
	bytes      atomic.Uint64 // received

	helloSent chan struct{} // closed when msgHello is acknowledged
	byeSent   chan struct{} // closed when msgBye is acknowledged
	dying     chan struct{} // closed when the queue pair has failed
	gone      chan struct{} // closed when teardown is complete
	failed    sync.Once
	err       error                 // why the queue pair failed; set before dying is closed
	lost      atomic.Pointer[error] // why the peer disconnected; set by hangUp
	connected atomic.Bool
	helloOnce sync.Once
	byeOnce   sync.Once

	setup sync.Mutex // keeps teardown from running during connect and sendBye

	post struct {
		sync.Mutex
		closed   bool // the queue pair accepts no more batches
		dead     bool // the queue pair is being destroyed
		depth    uint64
		nextID   uint64 // ID of the next READ
		doneID   uint64 // READs with lower IDs are complete; nextID-doneID <= depth
		wrs      []ibv.ReadWR
		slots    []slot  // pending copies out of the bounce buffer, indexed by READ ID modulo depth
		pieces   []piece // ring buffer of the work request chains in flight
		first    uint64  // first and last are positions in pieces, modulo len(pieces)
		last     uint64
		bounce   bounce
		credit   credit
		waiting  workList // batches not yet fully posted
		messages int      // control messages in flight
	}
	poll struct {
		sync.Mutex
		wcs      []ibv.Completion
		retired  []piece
		finished []*work
		broken   bool   // a completion failed
		flushed  uint64 // one past the ID of the last failed READ
	}

	load        atomic.Int64 // in-flight bytes, plus batchLoad per batch
	batches     atomic.Int64 // in-flight batches
	completions atomic.Uint64

	wakeup   chan struct{} // a send wakes one sleeping waiter to take over polling
	sleepers atomic.Int32

	ticking atomic.Bool
	timer   *time.Timer
	ticks   struct { // state of the tick method
		sync.Mutex
		seen    uint64 // completion count at the previous tick
		stalled time.Time
	}
}

// slot records the copy to make when a READ completes. The device can only write to registered
// memory, so it writes to src, in a bounce block, and the data is then copied to the caller's
// buffer dst. dst is nil if the device writes directly to the caller's buffer.
type slot struct {
	dst []byte
	src []byte
}

// piece is a run of READs from one batch that were posted to the device together. A batch needs
// several pieces if it is long or the rail lacks room for it. The first and last fields are
// the work request IDs of the first and last READ. Only the last generates a completion on success;
// READs complete in order, so that completion covers the whole piece.
type piece struct {
	w           *work
	first, last uint64
	bytes       int64
}

// newRail creates a queue pair and its completion queue on device n. It returns the queue pair's
// parameters for the node.
func (c *conn) newRail(n *nic, path pathParams, keys *keyTable, info rdma.Rail) (*rail, side, error) {
	in := c.in
	device, err := in.beginRail(n)
	if err != nil {
		return nil, side{}, err
	}
	defer device.creating.Done()
	own, port, err := n.side(path, n.attr.MaxQPInitRdAtomic, in.p)
	if err != nil {
		return nil, side{}, err
	}
	r := &rail{
		in:         in,
		c:          c,
		n:          n,
		device:     device,
		pathParams: path,
		info:       info,
		created:    time.Now(),
		keys:       keys,
		pd:         device.pd,
		helloSent:  make(chan struct{}),
		byeSent:    make(chan struct{}),
		dying:      make(chan struct{}),
		gone:       make(chan struct{}),
		wakeup:     make(chan struct{}, 1),
	}
	r.post.credit.window = &device.window
	depth := queueDepth
	if n.attr.MaxQPWR > 0 {
		depth = min(depth, n.attr.MaxQPWR-messageSlots)
	}
	if n.attr.MaxCQE > 0 {
		depth = min(depth, n.attr.MaxCQE-messageSlots-recvSlots)
	}
	depth = max(depth, 1)
	fail := func(err error) (*rail, side, error) {
		if r.qp != nil {
			err = errors.Join(err, r.qp.Close())
		}
		if r.cq != nil {
			err = errors.Join(err, r.cq.Close())
		}
		r.post.bounce.release()
		return nil, side{}, err
	}
	// Size the completion queue for all requests. Normally only the last READ of a chain generates
	// a completion, but after a failure every request does.
	r.cq, err = n.ctx.NewCQ(ibv.CQConfig{
		Depth: depth + messageSlots + recvSlots, Channel: true, Vector: int(in.ids.Add(1)),
	})
	if err != nil {
		r.cq = nil
		return fail(fmt.Errorf("%w: verbs: create completion queue: %w", rdma.ErrExhausted, err))
	}
	r.post.depth = uint64(depth)
	r.post.wrs = make([]ibv.ReadWR, 0, max(depth/4, 1))
	r.post.slots = make([]slot, depth)
	r.post.pieces = make([]piece, depth)
	r.poll.wcs = make([]ibv.Completion, 32)
	if own, err = n.connector.prepare(r, own); err != nil {
		return fail(err)
	}
	r.maxMessage = int(min(max(port.MaxMsgSize, blockBytes), 1<<30))
	r.timer = time.AfterFunc(time.Hour, r.tick)
	r.timer.Stop()
	c.mu.Lock()
	c.mu.rails = append(c.mu.rails, r)
	c.mu.Unlock()
	go r.run()
	return r, own, nil
}

// newQP creates the queue pair. Its queues are sized for both READs and control messages.
func (r *rail) newQP() (*ibv.QP, error) {
	qp, err := r.pd.NewQP(ibv.QPConfig{
		SendCQ:    r.cq,
		RecvCQ:    r.cq,
		MaxSendWR: int(r.post.depth) + messageSlots,
		MaxRecvWR: recvSlots,
	})
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: create queue pair on %s (device limit %d): %w",
			rdma.ErrExhausted, r.n.name, r.n.attr.MaxQP, err)
	}
	r.qp = qp
	return qp, nil
}

// postRecvs posts the receive requests for control messages.
func (r *rail) postRecvs() error {
	for slot := range uint64(recvSlots) {
		if err := r.n.connector.postRecv(r, slot); err != nil {
			return err
		}
	}
	return nil
}

// connect connects the queue pair to the server's queue pair and sends msgHello.
func (r *rail) connect(ctx context.Context, node side) error {
	r.setup.Lock()
	defer r.setup.Unlock()
	if r.isDying() {
		return r.reason()
	}
	if err := r.n.connector.connect(ctx, r, node); err != nil {
		return err
	}
	r.connected.Store(true)
	if err := r.send(msgHello, 0); err != nil {
		return fmt.Errorf("%w: verbs: send hello message: %w", rdma.ErrConnLost, err)
	}
	r.arm()
	return nil
}

// helloTimeout is how long a new rail waits for the acknowledgment of msgHello. Some pairs of ports
// and addresses cannot reach each other, and the device would take half a minute to report that.
const helloTimeout = 500 * time.Millisecond

// awaitHello waits until the node's device has acknowledged msgHello, which proves that the rail
// works in both directions.
func (r *rail) awaitHello(ctx context.Context) error {
	var cause error
	select {
	case <-r.helloSent:
		return nil
	case <-r.dying:
		cause = r.reason()
	case <-time.After(helloTimeout):
		if r.pollHello() {
			return nil
		}
		cause = fmt.Errorf("no acknowledgment within %v", helloTimeout)
	case <-ctx.Done():
		return fmt.Errorf("%w: verbs: the node's queue pair did not respond: %w", rdma.ErrTimeout, ctx.Err())
	}
	// The node revokes a connection by destroying its queue pair. The client cannot distinguish
	// that from a network failure, so the message lists all causes.
	return fmt.Errorf("%w: verbs: the node's queue pair did not respond (unreachable, expired or revoked): %v",
		rdma.ErrHandshake, cause)
}

// pollHello reports whether msgHello has been acknowledged, even if a busy host has yet to deliver
// the completion event.
func (r *rail) pollHello() bool {
	r.setup.Lock()
	defer r.setup.Unlock()
	if r.isDying() {
		return false
	}
	r.arm()
	select {
	case <-r.helloSent:
		return true
	default:
		return false
	}
}

// send posts a control message.
func (r *rail) send(m message, value uint32) error {
	r.post.Lock()
	defer r.post.Unlock()
	if r.post.dead || r.qp == nil {
		return fmt.Errorf("%w: verbs: queue pair is closed", rdma.ErrClosed)
	}
	if r.post.messages >= messageSlots {
		return fmt.Errorf("%w: verbs: too many control messages in flight (%d)", rdma.ErrExhausted, r.post.messages)
	}
	if err := r.n.connector.sendMessage(r, idMessage|uint64(m), m.with(value)); err != nil {
		return err
	}
	r.post.messages++
	return nil
}

// messageSent handles the acknowledgment of a control message.
func (r *rail) messageSent(m message) {
	r.post.Lock()
	r.post.messages--
	r.post.Unlock()
	switch m {
	case msgHello:
		r.helloOnce.Do(func() { close(r.helloSent) })
	case msgBye:
		r.byeOnce.Do(func() { close(r.byeSent) })
	}
}

// sendBye stops posting, sends msgBye and reports whether it was acknowledged within goodbyeTimeout.
func (r *rail) sendBye(why bye) bool {
	r.post.Lock()
	r.post.closed = true
	r.post.Unlock()
	r.setup.Lock()
	sent := !r.isDying() && r.connected.Load() && r.n.connector.clientBye(r, why)
	if sent {
		r.arm()
	}
	r.setup.Unlock()
	if !sent {
		return false
	}
	t := time.NewTimer(goodbyeTimeout)
	defer t.Stop()
	select {
	case <-r.byeSent:
		return true
	case <-r.dying:
	case <-t.C:
	}
	return false
}

// arm requests an event for the next completion. The caller must hold r.setup to exclude teardown.
func (r *rail) arm() {
	r.poll.Lock()
	defer r.poll.Unlock()
	r.armPolled(true)
}

// armPolled asks the device for a completion event. If the full flag is set, any completion raises
// the event; otherwise only a received control message or a failure does. armPolled then drains the
// queue, because completions that arrived before the request raise no event. The caller must hold
// r.poll.
func (r *rail) armPolled(full bool) {
	arm := r.cq.ArmSolicited
	if full {
		arm = r.cq.Arm
	}
	if err := arm(); err != nil {
		r.fail(fmt.Errorf("%w: verbs: request completion event: %w", rdma.ErrConnLost, err))
		return
	}
	r.drainPolled()
}

// drainPolled handles all pending completions.
func (r *rail) drainPolled() {
	for r.processPolled(0) == len(r.poll.wcs) {
	}
}

// processPolled polls the completion queue for at most the given duration, handles the completions
// and returns their number.
func (r *rail) processPolled(spin time.Duration) int {
	n, err := r.cq.Poll(r.poll.wcs, spin)
	if err != nil {
		r.fail(fmt.Errorf("%w: verbs: poll completion queue: %w", rdma.ErrConnLost, err))
		return 0
	}
	if n > 0 {
		r.handlePolled(r.poll.wcs[:n])
	}
	return n
}

// run handles completion events until the queue pair fails, then tears it down.
func (r *rail) run() {
	r.poll.Lock()
	r.armPolled(false)
	r.poll.Unlock()
	for !r.isDying() {
		if err := r.cq.WaitEvent(); err != nil {
			r.waitFailed(err)
			break
		}
		r.poll.Lock()
		r.drainPolled()
		// If batches remain, wake a waiting caller to poll for them, which is faster than events.
		// Request events for READ completions only if no caller is waiting.
		handed := r.batches.Load() > 0 && r.wakeSleeper()
		r.armPolled(r.batches.Load() > 0 && !handed)
		r.poll.Unlock()
	}
	r.teardown()
}

// hangUp asynchronously shuts down the queue pair after a disconnect. Pending completions are
// handled first, because one of them may be a msgBye that says why the server disconnected.
func (r *rail) hangUp(why error) {
	r.lost.CompareAndSwap(nil, &why)
	_ = r.cq.SetDeadline(past) // an expired deadline wakes rail.run
}

// waitFailed shuts down the queue pair after WaitEvent has returned err. If hangUp recorded a
// reason, that reason is reported instead of err.
func (r *rail) waitFailed(err error) {
	if lost := r.lost.Load(); lost != nil && !r.isDying() {
		r.poll.Lock()
		r.drainPolled()
		r.poll.Unlock()
		r.fail(*lost)
	}
	if !r.isDying() {
		r.fail(fmt.Errorf("%w: verbs: wait for completion event: %w", rdma.ErrConnLost, err))
	}
}

func (r *rail) isDying() bool {
	select {
	case <-r.dying:
		return true
	default:
		return false
	}
}

// reason returns why the queue pair failed. It may be called only once r.dying is closed.
func (r *rail) reason() error { return r.err }

// fail starts destroying the queue pair; r.gone is closed when that is done. If fail is called
// several times, the first reason is kept.
func (r *rail) fail(why error) {
	r.failed.Do(func() {
		r.err = why
		close(r.dying)
		r.c.removeRail(r)
		r.post.Lock()
		r.post.closed = true
		r.post.Unlock()
		_ = r.cq.SetDeadline(past) // an expired deadline wakes rail.run
	})
}

// drainTimeout limits the wait for the device to fail a closing queue pair's outstanding READs.
// Safety does not depend on it, because destroying the queue pair stops all writes to buffers.
const drainTimeout = 200 * time.Millisecond

// teardown destroys the queue pair and hands its unfinished READ batches back to the connection,
// which retries or fails them.
func (r *rail) teardown() {
	r.timer.Stop()
	r.setup.Lock() // waits for rail.connect and rail.sendBye to finish
	r.poll.Lock()  // never unlocked, so the destroyed queue cannot be polled
	r.poll.broken = true
	r.post.Lock()
	r.post.closed = true
	last := r.post.nextID
	r.post.Unlock()
	if r.qp != nil {
		if r.connected.Load() && r.qp.ToError() == nil {
			for deadline := time.Now().Add(drainTimeout); r.outstandingPolled(last) && time.Now().Before(deadline); {
				if r.processPolled(time.Millisecond) == 0 && r.n.connector.kind() == kindCM {
					break // stop waiting: iWARP may never report completions for the remaining READs
				}
			}
		}
		r.post.Lock()
		r.post.dead = true
		r.post.Unlock()
		if err := r.qp.Close(); err != nil {
			r.in.log.Error("verbs: failed to destroy queue pair", "device", r.n.name, "err", err)
		}
	}
	r.n.connector.drop(r)
	if err := r.cq.Close(); err != nil {
		r.in.log.Error("verbs: failed to destroy completion queue", "device", r.n.name, "err", err)
	}
	r.setup.Unlock()
	r.c.railGone(r, r.collect())
	close(r.gone)
}

// outstandingPolled reports whether any READ with an ID below the given one is still in flight.
func (r *rail) outstandingPolled(last uint64) bool {
	r.post.Lock()
	defer r.post.Unlock()
	return max(r.post.doneID, r.poll.flushed) < last
}

// collect removes all batches from the queue pair and returns them in posting order. It also
// gives back what the rail has borrowed from its device.
func (r *rail) collect() []*work {
	r.post.Lock()
	defer r.post.Unlock()
	var out []*work
	take := func(w *work) {
		for _, o := range out[max(0, len(out)-1):] {
			if o == w { // pieces of one batch are adjacent
				return
			}
		}
		out = append(out, w)
	}
	for ; r.post.first < r.post.last; r.post.first++ {
		p := &r.post.pieces[r.post.first%uint64(len(r.post.pieces))]
		take(p.w)
		*p = piece{}
	}
	for w := r.post.waiting.pop(); w != nil; w = r.post.waiting.pop() {
		take(w)
	}
	clear(r.post.slots)
	r.post.bounce.release()
	r.post.credit.inFlight = 0
	r.post.credit.settle()
	r.batches.Store(0)
	r.load.Store(0)
	return out
}
