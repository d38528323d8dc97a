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

	// accept readies the target's new queue pair and completes own, its parameters for the client.
	accept(r *servedRail, own, client side) (side, error)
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
	connect(ctx context.Context, r *rail, node side) error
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
	// accessError returns ErrAccess if wc means that the target rejected a READ, and nil otherwise.
	accessError(r *rail, wc *ibv.Completion) error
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

func (exchange) accept(r *servedRail, own, client side) (side, error) {
	own.psn = randomPSN()
	err := r.withQP(func(qp *ibv.QP) error {
		own.qpn = qp.Num()
		// Grant read access only.
		err := qp.ToInit(ibv.InitParams{Port: r.spec.port, PKeyIndex: r.spec.pkeyIndex, Access: ibv.AccessRemoteRead})
		if err != nil {
			return err
		}
		if err := r.postRecvs(qp); err != nil {
			return err
		}
		if err := qp.ToRTR(r.rtrParams(client, own.mtu, int(own.depth))); err != nil {
			return noRouteError{err}
		}
		return qp.ToRTS(r.rtsParams(own.psn, 1))
	})
	if err != nil {
		return side{}, fmt.Errorf("%w: verbs: set up queue pair on %s port %d: %w",
			rdma.ErrUnsupported, r.tn.n.name, r.spec.port, err)
	}
	return own, nil
}

// minRNRTimer encodes a wait of 0.64 ms after a receiver-not-ready response.
const minRNRTimer = 12

// rtrParams returns the parameters for reaching the peer's queue pair.
func (p pathParams) rtrParams(peer side, mtu ibv.MTU, depth int) ibv.RTRParams {
	return ibv.RTRParams{
		DestQPN:         peer.qpn,
		PSN:             peer.psn,
		PathMTU:         mtu,
		MaxDestRdAtomic: depth,
		MinRNRTimer:     minRNRTimer,
		Port:            p.spec.port,
		DLID:            peer.lid,
		SL:              int(p.fabric.serviceLevel),
		Global:          needsGRH(p.spec.link, p.spec.grhRequired, p.gid.GID, peer.addr),
		DGID:            peer.addr,
		SGIDIndex:       p.gid.Index,
		HopLimit:        hopLimit,
		TrafficClass:    int(p.fabric.trafficClass),
	}
}

func (p pathParams) rtsParams(psn uint32, depth int) ibv.RTSParams {
	retry := int(p.fabric.retry)
	return ibv.RTSParams{
		PSN:         psn,
		Timeout:     int(p.fabric.timeout),
		RetryCount:  retry,
		RNRRetry:    min(retry, 6),
		MaxRdAtomic: depth,
	}
}

func (exchange) serverBye(r *servedRail, why bye) bool {
	return r.withQP(func(qp *ibv.QP) error { return qp.PostMessage(idMessage|r.id, msgBye.with(uint32(why))) }) == nil
}

func (exchange) release(*servedRail) {}

func (exchange) prepare(r *rail, own side) (side, error) {
	var err error
	if r.post.bounce, err = r.device.blocks.newBounce(); err != nil {
		return side{}, err
	}
	qp, err := r.newQP()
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
	own.qpn = qp.Num()
	own.psn = randomPSN()
	r.psn = own.psn
	return own, nil
}

func (exchange) connect(ctx context.Context, r *rail, node side) error {
	end, err := r.n.handshakes.beginWith(ctx, node.addr)
	if err != nil {
		return err
	}
	defer end()
	if err := r.qp.ToRTR(r.rtrParams(node, node.mtu, 1)); err != nil {
		return fmt.Errorf("%w: verbs: no route from %s port %d to %s: %w",
			rdma.ErrUnsupported, r.n.name, r.spec.port, node.addr, err)
	}
	if err := r.qp.ToRTS(r.rtsParams(r.psn, int(node.depth))); err != nil {
		return fmt.Errorf("%w: verbs: make queue pair on %s ready to send: %w", rdma.ErrUnsupported, r.n.name, err)
	}
	return nil
}

func (exchange) clientBye(r *rail, why bye) bool { return r.send(msgBye, uint32(why)) == nil }

func (exchange) maxReadLen(_ uint64, length int) int { return length }

func (exchange) postRecv(r *rail, slot uint64) error { return r.qp.PostRecv(idRecv | slot) }

func (exchange) readMessage(_ *rail, wc *ibv.Completion) uint32 { return wc.Imm }

func (exchange) sendMessage(r *rail, id uint64, imm uint32) error { return r.qp.PostMessage(id, imm) }

func (exchange) accessError(_ *rail, wc *ibv.Completion) error { return remoteAccessError(wc) }

func (exchange) drop(*rail) {}
