package verbs

import (
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// cmServed is the target's iWARP state, stored in servedRail.extra and guarded by servedRail.mu.
type cmServed struct {
	token cmToken
	depth int
	id    *ibv.CMID // nil until the client connects
}

// cmBacklog is the rdma_cm listen backlog.
const cmBacklog = 128

// listening returns the listen addresses, creating the listeners on first use.
func (l *cmConnector) listening() ([]netip.AddrPort, error) {
	l.listen.Lock()
	defer l.listen.Unlock()
	l.mu.Lock()
	at := l.mu.at
	l.mu.Unlock()
	if len(at) > 0 {
		return at, nil
	}
	addrs, err := l.addresses()
	if err != nil {
		return nil, err
	}
	var ids []*ibv.CMID
	var errs []error
	for _, ip := range addrs {
		id, err := l.ch.NewID()
		if err != nil {
			errs = append(errs, err)
			break
		}
		err = id.Bind(netip.AddrPortFrom(ip, uint16(l.p.CMPort)))
		if err == nil {
			err = id.Listen(cmBacklog)
		}
		if err != nil {
			errs = append(errs, err, id.Close())
			continue
		}
		ids = append(ids, id)
		at = append(at, id.LocalAddr())
	}
	if len(at) == 0 {
		return nil, fmt.Errorf("%w: verbs: failed to listen on any address of %s: %w",
			rdma.ErrUnsupported, l.n.name, errors.Join(errs...))
	}
	if err := errors.Join(errs...); err != nil {
		l.log.Warn("verbs: failed to listen on some addresses", "device", l.n.name, "err", err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.listeners = ids
	l.mu.at = at
	return at, nil
}

func (l *cmConnector) accept(r *servedRail, own, client side) (side, error) {
	from, err := decodeCMOffer(client.extra)
	if err != nil {
		return side{}, err
	}
	at, err := l.listening()
	if err != nil {
		return side{}, err
	}
	s := &cmServed{depth: int(own.depth)}
	_, _ = rand.Read(s.token[:]) // never returns an error
	at = l.nearest(at, from)
	own.extra = cmAnswer{token: s.token, at: at[:min(len(at), maxCMAnswerAddrs)]}.encode()
	err = r.withQP(func(qp *ibv.QP) error {
		// Grant read access only. The kernel performs the remaining state transitions.
		if err := qp.ToInit(ibv.InitParams{Port: r.spec.port, Access: ibv.AccessRemoteRead}); err != nil {
			return err
		}
		if err := r.postRecvs(qp); err != nil {
			return err
		}
		r.extra = s
		l.mu.Lock()
		defer l.mu.Unlock()
		l.mu.tokens[s.token] = r
		return nil
	})
	if err != nil {
		return side{}, fmt.Errorf("%w: verbs: initialize queue pair on %s: %w", rdma.ErrUnsupported, l.n.name, err)
	}
	return own, nil
}

// request handles an rdma_cm connect request. It accepts the request only if it carries a
// single-use token that this server issued and that has not been used yet.
func (l *cmConnector) request(ev ibv.CMEvent) {
	token, err := parseCMPrivate(ev.PrivateData)
	if err != nil {
		l.log.Warn("verbs: connect request refused", "device", l.n.name, "from", ev.ID.RemoteAddr().String(), "err", err)
		l.reject(ev.ID)
		return
	}
	l.mu.Lock()
	r := l.mu.tokens[token]
	delete(l.mu.tokens, token)
	l.mu.Unlock()
	if r == nil {
		l.log.Warn("verbs: rejected connect request: token already used, expired or revoked",
			"device", l.n.name, "from", ev.ID.RemoteAddr().String())
		l.reject(ev.ID)
		return
	}
	err = r.withQP(func(qp *ibv.QP) error {
		s := r.extra.(*cmServed)
		s.id = ev.ID
		l.own(ev.ID, r)
		return ev.ID.Accept(ibv.CMParams{
			QP:                 qp,
			ResponderResources: s.depth,
			InitiatorDepth:     1,
			RetryCount:         l.p.Retry,
			RNRRetryCount:      min(l.p.Retry, 6),
		})
	})
	switch {
	case errors.Is(err, ibv.ErrClosed): // the endpoint closed first, so ev.ID must be released here
		l.reject(ev.ID)
	case err != nil:
		l.end(r, fmt.Errorf("%w: verbs: accept connection on %s: %w", rdma.ErrConnLost, l.n.name, err))
	}
}

func (l *cmConnector) reject(id *ibv.CMID) {
	if err := id.Reject(nil); err != nil {
		l.log.Debug("verbs: failed to reject connect request", "device", l.n.name, "err", err)
	}
	l.destroyID(id)
}

// servedEvent handles errors and disconnects. It ignores CMEstablished: the target must not send
// before the client's first message, so only that message marks the client as connected.
func (l *cmConnector) servedEvent(r *servedRail, ev ibv.CMEvent) {
	if err := ev.Err(); err != nil {
		l.end(r, fmt.Errorf("%w: verbs: connection on %s ended: %w", rdma.ErrConnLost, l.n.name, err))
	}
}

// end closes a queue pair asynchronously. Closing it in the event loop could deadlock with a
// goroutine that holds r's lock while waiting for an event.
func (l *cmConnector) end(r *servedRail, why error) {
	r.tn.t.work.Go(func() { r.ep.railEnded(r, why) })
}

func (l *cmConnector) serverBye(r *servedRail, why bye) bool {
	return r.withQP(func(qp *ibv.QP) error {
		if s, ok := r.extra.(*cmServed); !ok || s.id == nil {
			return ibv.ErrClosed
		}
		return qp.PostInline(idMessage|r.id, cmPayload(msgBye.with(uint32(why))))
	}) == nil
}

func (l *cmConnector) release(r *servedRail) {
	s, ok := r.extra.(*cmServed)
	if !ok {
		return
	}
	l.mu.Lock()
	delete(l.mu.tokens, s.token)
	l.mu.Unlock()
	if s.id != nil {
		l.destroyID(s.id)
		s.id = nil
	}
}
