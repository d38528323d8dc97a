package ibv

import (
	"fmt"
	"sync/atomic"
)

// QPConfig configures a reliable connection (RC) queue pair.
type QPConfig struct {
	SendCQ, RecvCQ *CQ
	MaxSendWR      int // send queue depth
	MaxRecvWR      int // receive queue depth; may be 0, since READs need no receives
}

// QP is a queue pair of a reliable connection.
type QP struct {
	pd  *PD
	h   atomic.Uintptr
	num uint32
	scq *CQ
	rcq *CQ
}

// NewQP creates a queue pair in the RESET state.
func (p *PD) NewQP(cfg QPConfig) (*QP, error) {
	if cfg.SendCQ == nil || cfg.RecvCQ == nil || cfg.MaxSendWR <= 0 || cfg.MaxRecvWR < 0 {
		return nil, fmt.Errorf(
			"ibv: queue pair requires send and receive completion queues and a positive MaxSendWR (got %d)", cfg.MaxSendWR)
	}
	h, num, errno := cCreateQP(p.handle(), cfg.SendCQ.handle(), cfg.RecvCQ.handle(), cfg.MaxSendWR, cfg.MaxRecvWR)
	if errno != 0 {
		return nil, callError(errno, "ibv_create_qp", "%s with %d send requests", p.ctx.name, cfg.MaxSendWR)
	}
	q := &QP{pd: p, num: num, scq: cfg.SendCQ, rcq: cfg.RecvCQ}
	q.h.Store(h)
	p.children.Add(1)
	q.scq.children.Add(1)
	q.rcq.children.Add(1)
	live.qps.Add(1)
	return q, nil
}

// Num returns the queue pair number.
func (q *QP) Num() uint32 { return q.num }

// Close destroys the queue pair, after which the device serves no READs on it. Outstanding requests
// are dropped without completions; to get them, call ToError and drain the queue first.
func (q *QP) Close() error {
	h := q.h.Swap(0)
	if h == 0 {
		return nil
	}
	q.pd.children.Add(-1)
	q.scq.children.Add(-1)
	q.rcq.children.Add(-1)
	live.qps.Add(-1)
	return callError(cDestroyQP(h), "ibv_destroy_qp", "%s number %d", q.pd.ctx.name, q.num)
}

func (q *QP) handle() uintptr { return mustBeOpen(q.h.Load(), "queue pair") }

// InitParams configures the transition from RESET to INIT.
type InitParams struct {
	Port      int
	PKeyIndex int
	// Access limits what the peer may do: AccessRemoteRead on a target and 0 on an initiator.
	Access Access
}

// RTRParams configures the transition from INIT to RTR (ready to receive).
type RTRParams struct {
	DestQPN         uint32
	PSN             uint32 // the peer's first packet sequence number, 24 bits
	PathMTU         MTU
	MaxDestRdAtomic int // maximum concurrent incoming READs
	MinRNRTimer     int // encoded receiver-not-ready delay; 12 is 0.64 ms, 0 is 655 ms

	Port int
	DLID uint16 // the peer's LID on InfiniBand; 0 on Ethernet
	SL   int

	// Global adds a global routing header, which is required on Ethernet and between InfiniBand
	// subnets.
	Global       bool
	DGID         GID
	SGIDIndex    int
	HopLimit     int // maximum number of routers to cross; typically 64
	TrafficClass int
}

// RTSParams configures the transition from RTR to RTS (ready to send).
type RTSParams struct {
	PSN         uint32 // initial packet sequence number, 24 bits
	Timeout     int    // each attempt waits 4.096us * 2^Timeout; 0 is infinite
	RetryCount  int    // retransmissions after a timeout, 0 to 7
	RNRRetry    int    // retries when the receiver is not ready, 0 to 7; 7 is infinite
	MaxRdAtomic int    // maximum concurrent outgoing READs
}

// QPState mirrors enum ibv_qp_state.
type QPState uint8

const (
	QPReset   QPState = iota // IBV_QPS_RESET
	QPInit                   // IBV_QPS_INIT
	QPRTR                    // IBV_QPS_RTR
	QPRTS                    // IBV_QPS_RTS
	QPSQD                    // IBV_QPS_SQD
	QPSQError                // IBV_QPS_SQE
	QPError                  // IBV_QPS_ERR
)

func (s QPState) String() string {
	names := [...]string{"RESET", "INIT", "RTR", "RTS", "SQD", "SQE", "ERR"}
	if int(s) < len(names) {
		return names[s]
	}
	return fmt.Sprintf("state %d", int(s))
}

// rawQPAttr mirrors kvd_qp_attr.
type rawQPAttr struct {
	dgid         [16]byte
	destQPN      uint32
	rqPSN        uint32
	sqPSN        uint32
	access       uint32
	dlid         uint16
	pkeyIndex    uint16
	state        uint8
	port         uint8
	pathMTU      uint8
	maxRd        uint8
	maxDestRd    uint8
	minRNR       uint8
	timeout      uint8
	retry        uint8
	rnrRetry     uint8
	sl           uint8
	isGlobal     uint8
	sgidIndex    uint8
	hopLimit     uint8
	trafficClass uint8
}

// byteOf converts a setting to a byte and checks its range, because the library would silently
// truncate it. If the value is out of range and *err is nil, byteOf sets *err.
func byteOf(v int, what string, limit int, err *error) uint8 {
	if v < 0 || v > limit {
		if *err == nil {
			*err = fmt.Errorf("ibv: %s %d: want 0 to %d", what, v, limit)
		}
		return 0
	}
	return uint8(v)
}

const maxPSN = 1<<24 - 1

// ToInit moves the queue pair from RESET to INIT.
func (q *QP) ToInit(p InitParams) error {
	var err error
	a := rawQPAttr{state: uint8(QPInit), port: byteOf(p.Port, "port", 255, &err), access: uint32(p.Access)}
	if p.PKeyIndex < 0 || p.PKeyIndex > 65535 {
		return fmt.Errorf("ibv: P_Key index %d: want 0 to 65535", p.PKeyIndex)
	}
	a.pkeyIndex = uint16(p.PKeyIndex)
	if err != nil {
		return err
	}
	return q.modify(&a, fmt.Sprintf("port %d, P_Key index %d", p.Port, p.PKeyIndex))
}

// ToRTR moves the queue pair from INIT to RTR.
func (q *QP) ToRTR(p RTRParams) error {
	var err error
	a := rawQPAttr{
		state:     uint8(QPRTR),
		destQPN:   p.DestQPN,
		rqPSN:     p.PSN,
		pathMTU:   uint8(p.PathMTU),
		dlid:      p.DLID,
		maxDestRd: byteOf(p.MaxDestRdAtomic, "max_dest_rd_atomic", 255, &err),
		minRNR:    byteOf(p.MinRNRTimer, "min_rnr_timer", 31, &err),
		port:      byteOf(p.Port, "port", 255, &err),
		sl:        byteOf(p.SL, "service level", 15, &err),
	}
	if p.PathMTU.Bytes() == 0 {
		err = fmt.Errorf("ibv: path MTU code %d: want 1 to 5", p.PathMTU)
	}
	if p.PSN > maxPSN || p.DestQPN > maxPSN {
		err = fmt.Errorf("ibv: PSN %#x and queue pair number %#x must each fit in 24 bits", p.PSN, p.DestQPN)
	}
	dest := fmt.Sprintf("LID %d", p.DLID)
	if p.Global {
		if p.DGID.IsZero() {
			err = fmt.Errorf("ibv: destination GID is zero")
		}
		a.isGlobal = 1
		a.dgid = p.DGID
		a.sgidIndex = byteOf(p.SGIDIndex, "GID index", 255, &err)
		a.hopLimit = byteOf(p.HopLimit, "hop limit", 255, &err)
		a.trafficClass = byteOf(p.TrafficClass, "traffic class", 255, &err)
		dest = fmt.Sprintf("GID %s via local GID index %d", p.DGID, p.SGIDIndex)
	}
	if err != nil {
		return err
	}
	return q.modify(&a, fmt.Sprintf("queue pair %d at %s, path MTU %d", p.DestQPN, dest, p.PathMTU.Bytes()))
}

// ToRTS moves the queue pair from RTR to RTS.
func (q *QP) ToRTS(p RTSParams) error {
	var err error
	a := rawQPAttr{
		state:    uint8(QPRTS),
		sqPSN:    p.PSN,
		timeout:  byteOf(p.Timeout, "timeout", 31, &err),
		retry:    byteOf(p.RetryCount, "retry count", 7, &err),
		rnrRetry: byteOf(p.RNRRetry, "RNR retry", 7, &err),
		maxRd:    byteOf(p.MaxRdAtomic, "max_rd_atomic", 255, &err),
	}
	if p.PSN > maxPSN {
		err = fmt.Errorf("ibv: PSN %#x does not fit in 24 bits", p.PSN)
	}
	if err != nil {
		return err
	}
	return q.modify(&a, fmt.Sprintf("READ depth %d", p.MaxRdAtomic))
}

// ToError moves the queue pair to the error state, which flushes outstanding requests and stops
// serving READs.
func (q *QP) ToError() error {
	return q.modify(&rawQPAttr{state: uint8(QPError)}, "")
}

func (q *QP) modify(a *rawQPAttr, detail string) error {
	errno := cModifyQP(q.handle(), a)
	if errno == 0 {
		return nil
	}
	what := fmt.Sprintf("%s queue pair %d to %s", q.pd.ctx.name, q.num, QPState(a.state))
	if detail != "" {
		what += " (" + detail + ")"
	}
	return callError(errno, "ibv_modify_qp", "%s", what)
}

// ReadWR is a READ work request. It mirrors kvd_read.
type ReadWR struct {
	ID         uint64 // comes back in the completion
	LocalAddr  uint64 // destination, inside the region identified by LKey
	RemoteAddr uint64
	Length     uint32 // bytes, at least 1
	LKey       uint32
	RKey       uint32
	// Flags must include WRSignaled on the last request of a chain. A request without it keeps its
	// send queue slot until a later request that has it completes.
	Flags uint32
}

const (
	// WRSignaled generates a completion even if the request succeeds.
	WRSignaled = 1 << 0
	// WRFence waits for earlier READs before this request starts.
	WRFence = 1 << 1
)

// Completion is a work completion and mirrors kvd_wc. If Status is an error, only ID, VendorErr and
// QPN are also valid.
type Completion struct {
	ID        uint64
	Status    WCStatus
	VendorErr uint32
	ByteLen   uint32
	Opcode    uint32
	QPN       uint32
	Imm       uint32 // immediate data of a received message
}

// Failure describes a completion whose status is an error. It includes the vendor's code, which
// tells the device's maker more than the status does.
func (c *Completion) Failure() string {
	return fmt.Sprintf("%s, vendor error %#x", c.Status, c.VendorErr)
}

// Post posts a chain of READs without retaining wrs. On error (ENOMEM if the send queue is full), a
// prefix of the chain may still have been posted. Unless its last READ is signaled, no completion
// reports its success, so the caller must post a signaled request or close the queue pair.
func (q *QP) Post(wrs []ReadWR) (posted int, err error) {
	posted, errno := cPost(q.handle(), wrs)
	if errno != 0 {
		return posted, callError(errno, "ibv_post_send", "%s queue pair %d: %d READs, of which %d were posted",
			q.pd.ctx.name, q.num, len(wrs), posted)
	}
	return posted, nil
}

// WCStatus mirrors enum ibv_wc_status.
type WCStatus uint32

const (
	WCSuccess        WCStatus = iota // IBV_WC_SUCCESS
	WCLocLenErr                      // IBV_WC_LOC_LEN_ERR
	WCLocQPOpErr                     // IBV_WC_LOC_QP_OP_ERR
	WCLocEECOpErr                    // IBV_WC_LOC_EEC_OP_ERR
	WCLocProtErr                     // IBV_WC_LOC_PROT_ERR
	WCWRFlushErr                     // IBV_WC_WR_FLUSH_ERR
	WCMWBindErr                      // IBV_WC_MW_BIND_ERR
	WCBadRespErr                     // IBV_WC_BAD_RESP_ERR
	WCLocAccessErr                   // IBV_WC_LOC_ACCESS_ERR
	WCRemInvReqErr                   // IBV_WC_REM_INV_REQ_ERR
	WCRemAccessErr                   // IBV_WC_REM_ACCESS_ERR
	WCRemOpErr                       // IBV_WC_REM_OP_ERR
	WCRetryExcErr                    // IBV_WC_RETRY_EXC_ERR
	WCRNRRetryExcErr                 // IBV_WC_RNR_RETRY_EXC_ERR
	WCLocRDDViolErr                  // IBV_WC_LOC_RDD_VIOL_ERR
	WCRemInvRDReqErr                 // IBV_WC_REM_INV_RD_REQ_ERR
	WCRemAbortErr                    // IBV_WC_REM_ABORT_ERR
	WCInvEECNErr                     // IBV_WC_INV_EECN_ERR
	WCInvEECStateErr                 // IBV_WC_INV_EEC_STATE_ERR
	WCFatalErr                       // IBV_WC_FATAL_ERR
	WCRespTimeoutErr                 // IBV_WC_RESP_TIMEOUT_ERR
	WCGeneralErr                     // IBV_WC_GENERAL_ERR
)

var wcNames = [...]string{
	"success", "local length error", "local queue pair operation error", "local EE context error",
	"local protection error",
	"flushed", "memory window bind error", "bad response", "local access error", "remote invalid request",
	"remote access refused", "remote operation error", "retries exceeded", "receiver not ready, retries exceeded",
	"local RDD violation", "remote invalid RD request", "remote aborted", "invalid EE context number",
	"invalid EE context state", "fatal error", "response timeout", "general error",
}

func (s WCStatus) String() string {
	if int(s) < len(wcNames) {
		return wcNames[s]
	}
	return fmt.Sprintf("completion status %d", uint32(s))
}
