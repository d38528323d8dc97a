package verbs

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// goodbyeTimeout limits the wait for a bye message to be acknowledged, which normally takes one
// round trip.
const goodbyeTimeout = 100 * time.Millisecond

// endpoint implements rdma.Endpoint. It has one queue pair for each rail of the connection.
type endpoint struct {
	d     *domain
	peer  rdma.Peer
	token nonce
	done  chan struct{}

	mu struct {
		sync.Mutex
		slots  [maxRails]railSlot
		ending bool
		expiry *time.Timer // runs endpoint.expire
	}
}

// railSlot holds the latest rail that the client has opened under one slot number.
type railSlot struct {
	serial uint32
	rail   *servedRail // nil while it is being opened
}

// newEndpoint registers an endpoint without rails and starts its accept timeout.
func (d *domain) newEndpoint(peer rdma.Peer) (*endpoint, error) {
	ep := &endpoint{d: d, peer: peer, token: newNonce(), done: make(chan struct{})}
	ep.mu.Lock()
	defer ep.mu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.closed {
		return nil, d.closedErr()
	}
	d.mu.endpoints[ep.token] = ep
	d.t.accepted.Add(1)
	d.t.connections.Add(1)
	ep.mu.expiry = time.AfterFunc(d.t.p.AcceptTimeout, ep.expire)
	return ep, nil
}

// Done implements rdma.Endpoint.
func (ep *endpoint) Done() <-chan struct{} { return ep.done }

// Close implements rdma.Endpoint: the queue pairs are destroyed when it returns.
func (ep *endpoint) Close() error {
	ep.end(byeRevoked, true)
	return nil
}

// openRail connects r to the client's queue pair and puts it in the offer's slot. It returns the
// parameters for the client, and leaves r closed on error.
func (ep *endpoint) openRail(ctx context.Context, r *servedRail, o railOffer) (side, error) {
	ep.mu.Lock()
	slot := &ep.mu.slots[o.slot]
	old := *slot
	if o.serial <= old.serial {
		ep.mu.Unlock()
		return side{}, errSuperseded
	}
	*slot = railSlot{serial: o.serial}
	ep.mu.Unlock()
	if old.rail != nil {
		old.rail.close()
	}

	own, err := r.open(ctx, o.side)
	ep.mu.Lock()
	switch {
	case err != nil:
	case ep.mu.ending:
		err = errNoEndpoint
	case slot.serial != o.serial:
		err = errSuperseded
	default:
		slot.rail = r
		ep.mu.expiry.Reset(ep.d.t.p.AcceptTimeout)
	}
	ep.mu.Unlock()
	if err != nil {
		r.close()
	}
	return own, err
}

var errSuperseded = fmt.Errorf("%w: verbs: a later offer has replaced this rail", rdma.ErrHandshake)

func (ep *endpoint) rails() []*servedRail {
	ep.mu.Lock()
	defer ep.mu.Unlock()
	var rails []*servedRail
	for _, slot := range ep.mu.slots {
		if slot.rail != nil {
			rails = append(rails, slot.rail)
		}
	}
	return rails
}

// expire closes the rails on which the client has not appeared, and the endpoint if no other is
// left. It runs AcceptTimeout after the latest offer.
func (ep *endpoint) expire() {
	connected := false
	for _, r := range ep.rails() {
		if r.gotHello.Load() {
			connected = connected || !r.isClosed()
		} else {
			r.close()
		}
	}
	if !connected {
		ep.d.t.log.Info("verbs: the client did not connect in time", "client", ep.peer.Name, "session", ep.peer.Session)
		ep.end(byeRevoked, false)
	}
}

// handleBye closes one queue pair or the whole connection at the client's request.
func (ep *endpoint) handleBye(r *servedRail, why bye) {
	if why == byeRail {
		ep.railEnded(r, fmt.Errorf("%w: verbs: client closed the queue pair", rdma.ErrConnLost))
		return
	}
	ep.end(why, false)
}

// railEnded closes a queue pair, and the endpoint too if it was the last one.
func (ep *endpoint) railEnded(r *servedRail, why error) {
	if !r.close() || !r.gotHello.Load() { // a client that is still connecting may try another rail
		return
	}
	for _, o := range ep.rails() {
		if !o.isClosed() {
			ep.d.t.log.Warn("verbs: queue pair failed; connection continues on the others",
				"client", ep.peer.Name, "session", ep.peer.Session, "err", why)
			return
		}
	}
	ep.d.t.log.Info("verbs: connection ended", "client", ep.peer.Name, "session", ep.peer.Session, "err", why)
	ep.end(byeRail, false)
}

// end destroys the queue pairs, first sending a bye message if notify is set. Concurrent calls wait
// for the first to finish.
func (ep *endpoint) end(why bye, notify bool) {
	ep.mu.Lock()
	if ep.mu.ending {
		ep.mu.Unlock()
		<-ep.done
		return
	}
	ep.mu.ending = true
	ep.mu.expiry.Stop()
	ep.mu.Unlock()
	rails := ep.rails()
	if notify {
		// Send the bye message even if the client's hello has not been processed. The device may
		// already have acknowledged the hello, in which case the client considers itself connected.
		sayBye(rails, why)
	}
	for _, r := range rails {
		r.close()
	}
	ep.d.forget(ep)
	ep.d.t.connections.Add(-1)
	close(ep.done)
}

// endAll ends the endpoints in parallel, and tells their clients.
func endAll(endpoints []*endpoint, why bye) {
	var wg sync.WaitGroup
	for _, ep := range endpoints {
		wg.Go(func() { ep.end(why, true) })
	}
	wg.Wait()
}

// sayBye sends a bye message on each rail, and waits up to goodbyeTimeout for the acknowledgments.
func sayBye(rails []*servedRail, why bye) {
	limit := time.NewTimer(goodbyeTimeout)
	defer limit.Stop()
	for _, r := range rails {
		r.sendBye(why)
	}
	for _, r := range rails {
		select {
		case <-r.byeSent:
		case <-limit.C:
			return
		}
	}
}

// servedRail is the target's end of one queue pair.
type servedRail struct {
	ep *endpoint
	tn *targetNIC
	pd *ibv.PD
	pathParams
	id    uint64 // identifies the queue pair in work request IDs
	extra any    // *cmServed if the queue pair connects through rdma_cm

	gotHello atomic.Bool // the client's first message has arrived

	byeOnce sync.Once
	byeSent chan struct{} // closed when the bye message is acknowledged or abandoned

	mu struct {
		sync.Mutex
		qp     *ibv.QP // nil until created
		closed bool
	}
}

// open creates the queue pair and connects it to the client's.
func (r *servedRail) open(ctx context.Context, client side) (side, error) {
	own, err := r.create(ctx)
	if err != nil {
		return side{}, err
	}
	own.mtu = min(own.mtu, client.mtu)
	own.depth = min(own.depth, client.depth)
	return r.tn.n.connector.accept(r, own, client)
}

// create creates the queue pair and counts it against MaxQueuePairs. Its queues are only large enough
// for control messages.
func (r *servedRail) create(ctx context.Context) (side, error) {
	n := r.tn.n
	end, err := n.handshakes.beginCreation(ctx)
	if err != nil {
		return side{}, err
	}
	defer end()
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.tn.enter(r); err != nil {
		return side{}, err
	}
	r.mu.qp, err = r.pd.NewQP(ibv.QPConfig{SendCQ: r.tn.cq, RecvCQ: r.tn.cq, MaxSendWR: byeSlots, MaxRecvWR: recvSlots})
	if err != nil {
		return side{}, fmt.Errorf("%w: verbs: create queue pair on %s (device limit %d): %w",
			rdma.ErrExhausted, n.name, n.attr.MaxQP, err)
	}
	own, _, err := n.side(r.pathParams, n.attr.MaxQPRdAtomic, r.tn.t.p)
	return own, err
}

// withQP calls fn while preventing the queue pair from being destroyed.
func (r *servedRail) withQP(fn func(*ibv.QP) error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed || r.mu.qp == nil {
		return ibv.ErrClosed
	}
	return fn(r.mu.qp)
}

// postRecvs posts the receive requests for control messages.
func (r *servedRail) postRecvs(qp *ibv.QP) error {
	for range recvSlots {
		if err := qp.PostRecv(idRecv | r.id); err != nil {
			return err
		}
	}
	return nil
}

// sendBye posts the message that tells the client why the connection is closing. If the client is
// unreachable, the byeSent channel may never be closed.
func (r *servedRail) sendBye(why bye) {
	if r.isClosed() || !r.tn.n.connector.serverBye(r, why) {
		r.byeDone()
	}
}

// byeDone ends the wait for the bye message's acknowledgment.
func (r *servedRail) byeDone() { r.byeOnce.Do(func() { close(r.byeSent) }) }

func (r *servedRail) isClosed() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mu.closed
}

// close destroys the queue pair, which stops all READs on it. It returns false if it was already
// closed.
func (r *servedRail) close() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed {
		return false
	}
	r.mu.closed = true
	r.byeDone()
	if r.mu.qp != nil {
		if err := r.mu.qp.Close(); err != nil {
			r.ep.d.t.log.Error("verbs: failed to destroy queue pair", "device", r.tn.n.name, "err", err)
		}
	}
	r.tn.n.connector.release(r)
	if r.id != 0 {
		r.tn.leave(r)
	}
	return true
}
