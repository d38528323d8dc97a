package ibv

import "fmt"

// PostMessage posts a SEND that carries only the 32-bit value imm. It generates a local completion
// and wakes a peer that has called ArmSolicited. The peer must have called PostRecv. iWARP does not
// support it; use PostInline instead.
func (q *QP) PostMessage(id uint64, imm uint32) error {
	return callError(cPostMessage(q.handle(), id, imm), "ibv_post_send", "%s queue pair %d (SEND with immediate)",
		q.pd.ctx.name, q.num)
}

// MaxInline is the maximum payload of PostInline, in bytes.
const MaxInline = 8

// PostInline is like PostMessage but sends a copy of payload. The peer must have called
// PostRecvInto, or PostRecv if the payload is empty.
func (q *QP) PostInline(id uint64, payload []byte) error {
	if len(payload) > MaxInline {
		return fmt.Errorf("ibv: inline payload of %d bytes exceeds the limit of %d", len(payload), MaxInline)
	}
	return callError(cPostInline(q.handle(), id, payload), "ibv_post_send", "%s queue pair %d (inline SEND)",
		q.pd.ctx.name, q.num)
}

// PostRecvInto posts a receive request for the buffer with the given address and length, in the
// memory region identified by lkey.
func (q *QP) PostRecvInto(id, addr uint64, length, lkey uint32) error {
	return callError(cPostRecvInto(q.handle(), id, addr, length, lkey), "ibv_post_recv", "%s queue pair %d",
		q.pd.ctx.name, q.num)
}

// PostRecv posts a receive request for a message without a payload. The completion carries its
// immediate data.
func (q *QP) PostRecv(id uint64) error {
	return callError(cPostRecv(q.handle(), id), "ibv_post_recv", "%s queue pair %d", q.pd.ctx.name, q.num)
}

// ArmSolicited is like Arm, but successful READs do not raise an event.
func (q *CQ) ArmSolicited() error {
	if errno := cArmSolicited(q.handle()); errno != 0 {
		return callError(errno, "ibv_req_notify_cq", "%s", q.ctx.name)
	}
	return nil
}
