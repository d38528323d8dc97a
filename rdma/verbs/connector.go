package verbs

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// connector implements connection setup and control messages for one kind of device. Each open
// device has one.
type connector interface {
	kind() kind

	// accept creates the target's queue pair and returns its parameters for the client. candidates
	// lists the GID pairs to try.
	accept(r *servedRail, client side, candidates []gidPair) (answerRail, error)
	// serverBye posts a disconnect message (msgBye) to the client and reports whether it was
	// posted. When the send completes, servedRail.byeDone is called.
	serverBye(r *servedRail, why bye) bool
	// release frees the resources created by the accept method. It is called once, with r.mu held,
	// after the queue pair is closed.
	release(r *servedRail)

	// prepare creates the client's queue pair and returns its parameters for the target.
	prepare(r *rail, own side) (side, error)
	// connect moves the client's queue pair to the ready-to-send state, using the parameters in the
	// server's handshake response.
	connect(ctx context.Context, r *rail, a answerRail) error
	// clientBye posts a disconnect message (msgBye) to the server and reports whether it was
	// posted. When the send completes, rail.messageSent is called.
	clientBye(r *rail, why bye) bool
	// maxReadLen returns how many bytes of a READ may be posted as one work request.
	maxReadLen(remoteAddr uint64, length int) int
	// postRecv posts a receive request for a control message. The slot index must be less than
	// recvSlots.
	postRecv(r *rail, slot uint64) error
	// readMessage returns the control message received by wc.
	readMessage(r *rail, wc *ibv.Completion) uint32
	// sendMessage posts a control message to the target.
	sendMessage(r *rail, id uint64, imm uint32) error
	// accessError returns ErrAccess if s means that the target rejected a READ, and nil otherwise.
	accessError(r *rail, s ibv.WCStatus) error
	// drop frees the resources created by the prepare and connect methods, after the queue pair is
	// closed.
	drop(r *rail)
}

// exchange is the connector for InfiniBand and RoCE. The client and server exchange queue pair
// parameters in the handshake, and each then moves its own queue pair to the ready state.
type exchange struct{}

func (exchange) kind() kind { return kindExchange }

// randomPSN returns an unpredictable initial packet sequence number, which makes spoofing harder.
func randomPSN() uint32 {
	var b [4]byte
	_, _ = rand.Read(b[:]) // never returns an error
	return binary.LittleEndian.Uint32(b[:]) & maxNumber24
}

func (exchange) accept(r *servedRail, client side, candidates []gidPair) (answerRail, error) {
	n, p := r.tn.n, r.ep.d.t.p
	qp, err := r.newQP(r.pd.NewQP)
	if err != nil {
		return answerRail{}, err
	}
	a := answerRail{side: r.own}
	a.qpn, a.psn = qp.Num(), randomPSN()
	a.mtu = min(client.mtu, r.own.mtu)
	a.depth = uint8(readDepth(int(client.depth), int(r.own.depth), p.MaxReadDepth))
	err = r.withQP(func(qp *ibv.QP) error {
		// Grant read access only.
		if err := qp.ToInit(ibv.InitParams{Port: r.spec.port, PKeyIndex: r.spec.pkeyIndex, Access: ibv.AccessRemoteRead}); err != nil {
			return err
		}
		if err := r.postRecvs(qp); err != nil {
			return err
		}
		selected, err := tryGIDPairs(candidates, func(w gidPair) error {
			return qp.ToRTR(rtrParams(p, r.spec, n, client, client.gids[w.client], r.spec.gids[w.server], a.mtu, int(a.depth)))
		})
		if err != nil {
			return err
		}
		r.gid = r.spec.gids[selected.server]
		a.clientGID = uint8(selected.client)
		a.gids = []wireGID{{typ: r.gid.Type, gid: r.gid.GID}}
		return qp.ToRTS(rtsParams(p, a.psn, 1))
	})
	if err != nil {
		return answerRail{}, fmt.Errorf("%w: verbs: no route from %s port %d to the client (%s): %w",
			rdma.ErrUnsupported, n.name, r.spec.port, describeSides([]side{client}), err)
	}
	return a, nil
}

// tryGIDPairs attempts a queue pair state transition, move, with each candidate pair of client and
// server GIDs. It returns the first pair that works. A failed attempt leaves the queue pair
// unchanged.
func tryGIDPairs(candidates []gidPair, move func(gidPair) error) (gidPair, error) {
	var last error
	for _, w := range candidates {
		if last = move(w); last == nil {
			return w, nil
		}
	}
	return gidPair{}, last
}

// rtrParams returns the parameters for reaching the peer's queue pair over one pair of GIDs.
func rtrParams(p Provider, spec railSpec, n *nic, peer side, peerGID wireGID, own ibv.GIDEntry, mtu ibv.MTU, depth int) ibv.RTRParams {
	return ibv.RTRParams{
		DestQPN: peer.qpn, PSN: peer.psn, PathMTU: mtu, MaxDestRdAtomic: depth, MinRNRTimer: p.MinRNRTimer,
		Port: spec.port, DLID: peer.lid, SL: p.ServiceLevel,
		Global: needsGRH(peer.link, spec.grhRequired, own.GID, peerGID.gid), DGID: peerGID.gid, SGIDIndex: own.Index,
		HopLimit: hopLimit, TrafficClass: p.TrafficClass,
	}
}

func rtsParams(p Provider, psn uint32, depth int) ibv.RTSParams {
	return ibv.RTSParams{PSN: psn, Timeout: p.Timeout, RetryCount: p.Retry, RNRRetry: min(p.Retry, 6), MaxRdAtomic: depth}
}

func (exchange) serverBye(r *servedRail, why bye) bool {
	return r.withQP(func(qp *ibv.QP) error { return qp.PostMessage(idMessage|r.id, msgBye.with(uint32(why))) }) == nil
}

func (exchange) release(*servedRail) {}

func (exchange) prepare(r *rail, own side) (side, error) {
	qp, err := r.newQP(r.pd.NewQP)
	if err != nil {
		return side{}, err
	}
	// Grant no remote access.
	if err := qp.ToInit(ibv.InitParams{Port: r.spec.port, PKeyIndex: r.spec.pkeyIndex}); err != nil {
		return side{}, err
	}
	if err := r.postRecvs(); err != nil {
		return side{}, err
	}
	own.qpn, own.psn = qp.Num(), randomPSN()
	r.psn = own.psn
	return own, nil
}

func (exchange) connect(_ context.Context, r *rail, a answerRail) error {
	if int(a.clientGID) >= len(r.spec.gids) || len(a.gids) != 1 {
		return fmt.Errorf("%w: verbs: invalid GID selection from the server: client GID index "+
			"%d (the client offered %d) and %d server GIDs; want one valid GID on each side", rdma.ErrHandshake, a.clientGID, len(r.spec.gids), len(a.gids))
	}
	r.gid = r.spec.gids[a.clientGID]
	if err := r.qp.ToRTR(rtrParams(r.in.p, r.spec, r.n, a.side, a.gids[0], r.gid, a.mtu, 1)); err != nil {
		return fmt.Errorf("%w: verbs: no route from %s port %d to %s: %w", rdma.ErrUnsupported, r.n.name, r.spec.port, a.gids[0].gid, err)
	}
	if err := r.qp.ToRTS(rtsParams(r.in.p, r.psn, int(a.depth))); err != nil {
		return fmt.Errorf("%w: verbs: make queue pair on %s ready to send: %w", rdma.ErrUnsupported, r.n.name, err)
	}
	return nil
}

func (exchange) clientBye(r *rail, why bye) bool { return r.send(msgBye, uint32(why)) == nil }

func (exchange) maxReadLen(_ uint64, length int) int { return length }

func (exchange) postRecv(r *rail, slot uint64) error { return r.qp.PostRecv(idRecv | slot) }

func (exchange) readMessage(_ *rail, wc *ibv.Completion) uint32 { return wc.Imm }

func (exchange) sendMessage(r *rail, id uint64, imm uint32) error { return r.qp.PostMessage(id, imm) }

func (exchange) accessError(_ *rail, s ibv.WCStatus) error { return remoteAccessError(s) }

func (exchange) drop(*rail) {}
