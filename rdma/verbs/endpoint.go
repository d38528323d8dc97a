package verbs

import (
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

// endpoint implements rdma.Endpoint. It has one queue pair on each rail (device port) that the
// connection uses.
type endpoint struct {
	d    *domain
	peer rdma.Peer
	done chan struct{}

	mu struct {
		sync.Mutex
		rails    []*servedRail // immutable once started
		started  bool          // included in the statistics and eligible for eviction
		gotHello bool          // the client's first message (msgHello) has arrived
		ending   bool
		expiry   *time.Timer
	}
}

// Done implements rdma.Endpoint.
func (ep *endpoint) Done() <-chan struct{} { return ep.done }

// Close implements rdma.Endpoint: the queue pairs are destroyed when it returns.
func (ep *endpoint) Close() error {
	ep.end(byeRevoked, true)
	return nil
}

// start registers the endpoint and starts the accept timeout. It returns false if the endpoint has
// already ended.
func (ep *endpoint) start(rails []*servedRail) bool {
	ep.mu.Lock()
	defer ep.mu.Unlock()
	if ep.mu.ending {
		return false
	}
	ep.mu.rails = rails
	ep.mu.started = true
	ep.d.remember(ep)
	ep.d.t.accepted.Add(1)
	ep.d.t.connections.Add(1)
	if !ep.mu.gotHello {
		ep.mu.expiry = time.AfterFunc(ep.d.t.p.AcceptTimeout, ep.expire)
	}
	return true
}

func (ep *endpoint) isStarted() bool {
	ep.mu.Lock()
	defer ep.mu.Unlock()
	return ep.mu.started
}

func (ep *endpoint) rails() []*servedRail {
	ep.mu.Lock()
	defer ep.mu.Unlock()
	return ep.mu.rails
}

func (ep *endpoint) expire() {
	ep.mu.Lock()
	gotHello := ep.mu.gotHello
	ep.mu.Unlock()
	if !gotHello {
		ep.d.t.log.Info("verbs: the client did not connect in time", "client", ep.peer.Name, "session", ep.peer.Session)
		ep.end(byeRevoked, false)
	}
}

// connected records that the client's first message has arrived and cancels the accept timeout.
func (ep *endpoint) connected() {
	ep.mu.Lock()
	defer ep.mu.Unlock()
	ep.mu.gotHello = true
	if ep.mu.expiry != nil {
		ep.mu.expiry.Stop()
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
	if !r.close() {
		return
	}
	for _, o := range ep.rails() {
		if !o.isClosed() {
			ep.d.t.log.Warn("verbs: queue pair failed; connection continues on the others", "client", ep.peer.Name, "session", ep.peer.Session, "err", why)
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
	if ep.mu.expiry != nil {
		ep.mu.expiry.Stop()
	}
	started, rails := ep.mu.started, ep.mu.rails
	ep.mu.Unlock()
	if notify {
		// Send the bye message even if the client's hello has not been processed. The device may
		// already have acknowledged the hello, in which case the client considers itself connected.
		limit := time.NewTimer(goodbyeTimeout)
		for _, r := range rails {
			r.sendBye(why)
		}
		for _, r := range rails {
			select {
			case <-r.byeSent:
				continue
			case <-limit.C:
			}
			break
		}
		limit.Stop()
	}
	for _, r := range rails {
		r.close()
	}
	if started {
		ep.d.forget(ep)
		ep.d.t.connections.Add(-1)
	}
	close(ep.done)
}

// servedRail is the target's end of one queue pair.
type servedRail struct {
	ep   *endpoint
	tn   *targetNIC
	pd   *ibv.PD
	spec railSpec
	own  side
	id   uint64 // identifies the queue pair in work request IDs

	gid      ibv.GIDEntry // local GID in use
	extra    any          // *cmServed if the queue pair connects through rdma_cm
	lastUsed atomic.Int64 // time of the client's last activity, from nowNanos

	byeOnce sync.Once
	byeSent chan struct{} // closed when the bye message is acknowledged or abandoned

	mu struct {
		sync.Mutex
		qp     *ibv.QP // nil until created
		closed bool
	}
}

// open creates the queue pair and counts it against MaxQueuePairs.
func (r *servedRail) open(client side, candidates []gidPair) (answerRail, error) {
	if err := r.tn.enter(r); err != nil {
		return answerRail{}, err
	}
	return r.tn.n.link.accept(r, client, candidates)
}

// newQP creates the queue pair with the given function. Its queues are only large enough for
// control messages.
func (r *servedRail) newQP(create func(ibv.QPConfig) (*ibv.QP, error)) (*ibv.QP, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.closed {
		return nil, fmt.Errorf("%w: verbs: endpoint is closed", rdma.ErrClosed)
	}
	qp, err := create(ibv.QPConfig{SendCQ: r.tn.cq, RecvCQ: r.tn.cq, MaxSendWR: messageSlots, MaxRecvWR: recvSlots})
	if err != nil {
		return nil, fmt.Errorf("%w: verbs: create queue pair on %s (device limit %d): %w", rdma.ErrExhausted, r.tn.n.name, r.tn.n.attr.MaxQP, err)
	}
	r.mu.qp = qp
	r.tn.t.counters.of(r.tn.n.name, r.spec.port).queuePairs.Add(1)
	return qp, nil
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

// postRecvs posts the initial receive requests for control messages.
func (r *servedRail) postRecvs(qp *ibv.QP) error {
	for range recvSlots {
		if err := qp.PostRecv(idRecv | r.id); err != nil {
			return err
		}
	}
	return nil
}

// repost posts a new receive request after a control message has consumed one. A failure surfaces
// later as a connection error.
func (r *servedRail) repost() {
	_ = r.withQP(func(qp *ibv.QP) error { return qp.PostRecv(idRecv | r.id) })
}

// sendBye posts the message that tells the client why the connection is closing. If the client is
// unreachable, the byeSent channel may never be closed.
func (r *servedRail) sendBye(why bye) {
	if r.isClosed() || !r.tn.n.link.serverBye(r, why) {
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
		r.tn.t.counters.of(r.tn.n.name, r.spec.port).queuePairs.Add(-1)
		if err := r.mu.qp.Close(); err != nil {
			r.ep.d.t.log.Error("verbs: failed to destroy queue pair", "device", r.tn.n.name, "err", err)
		}
	}
	r.tn.n.link.release(r)
	if r.id != 0 {
		r.tn.leave(r)
	}
	return true
}
