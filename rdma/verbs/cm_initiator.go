package verbs

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// cmRail is the client's iWARP state, stored in rail.extra. iWARP lets the peer write to any buffer
// that can receive READ data. To protect other memory, each queue pair has its own protection
// domain, which contains only its bounce buffer and control message buffers.
type cmRail struct {
	pd      *ibv.PD
	mem     *rdma.Memory
	mr      *ibv.MR
	recvBuf []byte // control message buffers of recvSlotSize bytes each, at the end of mem
	id      *ibv.CMID
}

// cmBlocks is the number of bounce blocks of a queue pair, which cannot borrow any.
const cmBlocks = 8

// recvSlotSize is the size of a receive buffer in bytes: one cache line.
const recvSlotSize = 64

// cmDial receives the rdma_cm events of a client's connection.
type cmDial struct {
	r      *rail
	events chan ibv.CMEvent
	up     bool // connection established; accessed only by the event loop
}

func (l *cmConnector) prepare(r *rail, own side) (side, error) {
	addrs, err := l.addresses()
	if err != nil {
		return side{}, err
	}
	c := &cmRail{}
	r.extra = c
	if err := l.createQP(r, c); err != nil {
		if r.qp != nil {
			err = errors.Join(err, r.qp.Close())
			r.qp = nil
		}
		l.drop(r)
		return side{}, err
	}
	own.extra = encodeCMOffer(addrs)
	return own, nil
}

func (l *cmConnector) createQP(r *rail, c *cmRail) (err error) {
	const size = cmBlocks * blockBytes
	if c.pd, err = l.n.ctx.NewPD(); err != nil {
		return fmt.Errorf("%w: verbs: allocate protection domain on %s (device limit %d): %w",
			rdma.ErrExhausted, l.n.name, l.n.attr.MaxPD, err)
	}
	if c.mem, err = rdma.AllocMemory("kvd-iwarp-sink", size+recvSlots*recvSlotSize, rdma.MemoryOptions{}); err != nil {
		return fmt.Errorf("%w: verbs: allocate bounce buffer: %w", rdma.ErrExhausted, err)
	}
	b := c.mem.Bytes()
	populate(b)
	if c.mr, err = c.pd.RegMR(b, ibv.AccessLocalWrite|ibv.AccessRemoteWrite); err != nil {
		return registrationError(err, l.n, uint64(len(b)), 1)
	}
	c.recvBuf = b[size:]
	r.pd = c.pd
	r.post.bounce = bounce{idle: splitBlocks(b[:size], c.mr.LKey())}
	qp, err := r.newQP()
	if err != nil {
		return err
	}
	if err := qp.ToInit(ibv.InitParams{Port: r.spec.port, Access: ibv.AccessRemoteWrite}); err != nil {
		return fmt.Errorf("%w: verbs: initialize queue pair: %w", rdma.ErrUnsupported, err)
	}
	return r.postRecvs()
}

// maxReadLen limits the length of a short READ so that it does not cross a page boundary.
// Soft-iWARP in Linux 6.1 returns wrong data for READs of up to 32 bytes that cross a page
// (siw_try_1seg).
func (l *cmConnector) maxReadLen(remoteAddr uint64, length int) int {
	const short, page = 64, 4096
	if length > short {
		return length
	}
	return min(length, int(page-remoteAddr%page))
}

func (l *cmConnector) postRecv(r *rail, slot uint64) error {
	c := r.extra.(*cmRail)
	return r.qp.PostRecvInto(idRecv|slot, c.recvAddr(slot), recvSlotSize, c.mr.LKey())
}

func (c *cmRail) recvAddr(slot uint64) uint64 {
	return addressOf(c.recvBuf) + slot*recvSlotSize
}

func (l *cmConnector) readMessage(r *rail, wc *ibv.Completion) uint32 {
	slot := wc.ID & idNumber
	if wc.ByteLen != 4 || slot >= recvSlots {
		return 0
	}
	return binary.LittleEndian.Uint32(r.extra.(*cmRail).recvBuf[slot*recvSlotSize:])
}

// sendMessage sends an empty message, because iWARP has no immediate data to carry the type. The
// target treats every such message as msgHello.
func (l *cmConnector) sendMessage(r *rail, id uint64, _ uint32) error {
	return r.qp.PostInline(id, nil)
}

func (l *cmConnector) connect(ctx context.Context, r *rail, node side) error {
	ca, err := decodeCMAnswer(node.extra)
	if err != nil {
		return err
	}
	var errs []error
	for _, at := range ca.at {
		id, err := l.ch.NewID()
		if err != nil {
			return fmt.Errorf("%w: verbs: create rdma_cm ID: %w", rdma.ErrExhausted, err)
		}
		d := &cmDial{r: r, events: make(chan ibv.CMEvent, 8)}
		l.own(id, d)
		tokenSent, err := l.dial(ctx, r, d, id, at, ca.token, int(node.depth))
		if err == nil {
			r.extra.(*cmRail).id = id
			return nil
		}
		l.destroyID(id)
		errs = append(errs, fmt.Errorf("%s: %w", at, err))
		if tokenSent || ctx.Err() != nil || r.isDying() {
			break // do not try the next address with a spent token or a failed queue pair
		}
	}
	return fmt.Errorf("verbs: %s: connect by rdma_cm: %w", l.n.name, errors.Join(errs...))
}

// dial resolves the server's address and route, then connects. tokenSent is true if the server may
// have received the single-use connect token.
func (l *cmConnector) dial(
	ctx context.Context, r *rail, d *cmDial, id *ibv.CMID, at netip.AddrPort, token cmToken, depth int,
) (tokenSent bool, err error) {
	left := func() time.Duration {
		if end, ok := ctx.Deadline(); ok {
			return time.Until(end)
		}
		return l.p.AcceptTimeout
	}
	var src netip.AddrPort
	if p := l.p.PreferAddress.Unmap(); p.IsValid() && l.hasAddress(p) && p.Is4() == at.Addr().Is4() {
		src = netip.AddrPortFrom(p, 0)
	}
	if err := id.ResolveAddr(src, at, left()); err != nil {
		return false, err
	}
	if err := d.await(ctx, ibv.CMAddrResolved); err != nil {
		return false, err
	}
	if got := id.DeviceName(); got != l.n.name {
		return false, fmt.Errorf("route to the server uses local device %q, want %q", got, l.n.name)
	}
	if err := id.ResolveRoute(left()); err != nil {
		return false, err
	}
	if err := d.await(ctx, ibv.CMRouteResolved); err != nil {
		return false, err
	}
	err = id.Connect(ibv.CMParams{
		QP:                 r.qp,
		PrivateData:        cmPrivate(token),
		ResponderResources: 1,
		InitiatorDepth:     depth,
		RetryCount:         int(r.fabric.retry),
		RNRRetryCount:      min(int(r.fabric.retry), 6),
	})
	if err != nil {
		return true, err
	}
	if err := d.await(ctx, ibv.CMEstablished); err != nil {
		return true, err
	}
	return true, nil
}

func (l *cmConnector) hasAddress(ip netip.Addr) bool {
	addrs, err := l.addresses()
	if err != nil {
		return false
	}
	for _, a := range addrs {
		if a == ip {
			return true
		}
	}
	return false
}

// await waits for the next rdma_cm event and fails unless it has the given type.
func (d *cmDial) await(ctx context.Context, want ibv.CMEventType) error {
	select {
	case ev := <-d.events:
		if ev.Type == want {
			return nil
		}
		err := ev.Err()
		if err == nil {
			err = fmt.Errorf("got rdma_cm event %s, want %s", ev.Type, want)
		}
		if ev.Type == ibv.CMRejected {
			return fmt.Errorf("%w: server rejected the single-use RDMA connection token (already used, expired or revoked): %w",
				rdma.ErrHandshake, err)
		}
		return err
	case <-d.r.dying:
		return d.r.reason()
	case <-ctx.Done():
		return fmt.Errorf("%w: waiting for rdma_cm event %q: %w", rdma.ErrTimeout, want, ctx.Err())
	}
}

// event handles an event from the rdma_cm event loop. During connection setup, it forwards the
// event to d.events. Afterwards, an error event marks the connection as lost.
func (d *cmDial) event(ev ibv.CMEvent) {
	if d.up {
		if err := ev.Err(); err != nil {
			d.r.hangUp(fmt.Errorf("%w: verbs: %s port %d: %w", rdma.ErrConnLost, d.r.n.name, d.r.spec.port, err))
		}
		return
	}
	d.up = ev.Type == ibv.CMEstablished
	select {
	case d.events <- ev:
	default: // drop the event; d.events can be full only after cmConnector.dial has returned
	}
}

// clientBye sends nothing, because rdma_cm reports the disconnect to the target.
func (l *cmConnector) clientBye(*rail, bye) bool { return false }

// accessError implements connector. Soft-iWARP reports a rejected READ and a dead target with the
// same status. If the connection has other queue pairs, accessError returns nil so that the READ is
// retried on one of them. On the last queue pair, the error wraps both ErrAccess and ErrConnLost.
func (l *cmConnector) accessError(r *rail, wc *ibv.Completion) error {
	if err := remoteAccessError(wc); err != nil {
		return err
	}
	// Soft-iWARP reports a rejected READ with one of these two statuses, depending on whether the
	// disconnect is processed first.
	if wc.Status != ibv.WCWRFlushErr && wc.Status != ibv.WCLocQPOpErr {
		return nil
	}
	if r.c.cause() != nil || r.isDying() || len(*r.c.alive.Load()) > 1 {
		return nil
	}
	return fmt.Errorf("%w: verbs: READ rejected by the server's device, or %w (%s does not distinguish the two): %s",
		rdma.ErrAccess, rdma.ErrConnLost, l.n.name, wc.Failure())
}

func (l *cmConnector) drop(r *rail) {
	c, ok := r.extra.(*cmRail)
	if !ok {
		return
	}
	if c.id != nil {
		l.destroyID(c.id)
	}
	var errs []error
	if c.mr != nil {
		errs = append(errs, c.mr.Close())
	}
	if c.pd != nil {
		errs = append(errs, c.pd.Close())
	}
	if c.mem != nil {
		errs = append(errs, c.mem.Free())
	}
	if err := errors.Join(errs...); err != nil {
		l.log.Error("verbs: failed to release bounce buffer", "device", l.n.name, "err", err)
	}
}
