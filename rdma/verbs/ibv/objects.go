package ibv

import (
	"fmt"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"
)

// Access is a set of permissions on a region or queue pair.
type Access uint32

const (
	AccessLocalWrite   Access = 1 << 0 // IBV_ACCESS_LOCAL_WRITE
	AccessRemoteWrite  Access = 1 << 1 // IBV_ACCESS_REMOTE_WRITE; needed for READ destinations on iWARP
	AccessRemoteRead   Access = 1 << 2 // IBV_ACCESS_REMOTE_READ
	AccessRemoteAtomic Access = 1 << 3 // IBV_ACCESS_REMOTE_ATOMIC; used only in tests
	// AccessRelaxedOrdering lets the device reorder its PCIe accesses to a region. Libraries before
	// rdma-core 28 reject it.
	AccessRelaxedOrdering Access = 1 << 20 // IBV_ACCESS_RELAXED_ORDERING
)

func (a Access) String() string {
	if a == 0 {
		return "local read"
	}
	var s []string
	for _, f := range []struct {
		bit  Access
		name string
	}{
		{AccessLocalWrite, "local write"}, {AccessRemoteWrite, "remote write"}, {AccessRemoteRead, "remote read"},
		{AccessRemoteAtomic, "remote atomic"}, {AccessRelaxedOrdering, "relaxed ordering"},
	} {
		if a&f.bit != 0 {
			s = append(s, f.name)
		}
	}
	return strings.Join(s, "+")
}

// PD is a protection domain.
type PD struct {
	ctx      *Context
	h        atomic.Uintptr
	children atomic.Int64
}

// NewPD allocates a protection domain.
func (c *Context) NewPD() (*PD, error) {
	h, errno := cAllocPD(c.handle())
	if errno != 0 {
		return nil, callError(errno, "ibv_alloc_pd", "%s", c.name)
	}
	p := &PD{ctx: c}
	p.h.Store(h)
	c.children.Add(1)
	live.pds.Add(1)
	return p, nil
}

// Close frees the domain. It returns ErrBusy if any regions or queue pairs are open.
func (p *PD) Close() error {
	if n := p.children.Load(); n > 0 {
		return busy("protection domain of "+p.ctx.name, n, "regions and queue pairs")
	}
	h := p.h.Swap(0)
	if h == 0 {
		return nil
	}
	p.ctx.children.Add(-1)
	live.pds.Add(-1)
	return callError(cDeallocPD(h), "ibv_dealloc_pd", "%s", p.ctx.name)
}

func (p *PD) handle() uintptr { return mustBeOpen(p.h.Load(), "protection domain") }

// MR is a registered memory region.
type MR struct {
	pd         *PD
	h          atomic.Uintptr
	addr       uint64
	length     uint64
	lkey, rkey uint32
}

// RegMR registers and pins b, which must be outside the Go heap and stay mapped until Close
// returns. Prefaulting the pages makes it much faster. The error wraps ENOMEM if RLIMIT_MEMLOCK or
// a device limit is reached, and EFAULT if the mapping is not writable.
func (p *PD) RegMR(b []byte, access Access) (*MR, error) {
	if len(b) == 0 {
		return nil, fmt.Errorf("ibv: cannot register an empty region")
	}
	addr := uintptr(unsafe.Pointer(unsafe.SliceData(b)))
	h, lkey, rkey, errno := cRegMR(p.handle(), addr, uint64(len(b)), access)
	if errno != 0 {
		return nil, callError(errno, "ibv_reg_mr", "%d bytes on %s for %s", len(b), p.ctx.name, access)
	}
	m := &MR{pd: p, addr: uint64(addr), length: uint64(len(b)), lkey: lkey, rkey: rkey}
	m.h.Store(h)
	p.children.Add(1)
	live.mrs.Add(1)
	return m, nil
}

// Addr returns the region's start address, for both local and remote use.
func (m *MR) Addr() uint64 { return m.addr }

// LKey returns the key for local access.
func (m *MR) LKey() uint32 { return m.lkey }

// RKey returns the key for remote access. It is a credential and must not be logged.
func (m *MR) RKey() uint32 { return m.rkey }

// Close deregisters the region. The device does not access the memory afterwards.
func (m *MR) Close() error {
	h := m.h.Swap(0)
	if h == 0 {
		return nil
	}
	m.pd.children.Add(-1)
	live.mrs.Add(-1)
	return callError(cDeregMR(h), "ibv_dereg_mr", "%d bytes on %s", m.length, m.pd.ctx.name)
}

// CQConfig configures a completion queue.
type CQConfig struct {
	// Depth is the minimum capacity.
	Depth int
	// Channel creates a completion channel, which Arm and WaitEvent require.
	Channel bool
	// Vector selects the interrupt vector, modulo the number that the device has.
	Vector int
}

// CQ is a completion queue.
type CQ struct {
	ctx      *Context
	h        atomic.Uintptr
	channel  uintptr
	events   *eventFD // nil unless CQConfig.Channel was set
	depth    int
	children atomic.Int64
	// tryEvent is created once so that WaitEvent does not allocate. It stores its result in
	// eventErrno.
	tryEvent   func(uintptr) bool
	eventErrno errnoT
}

// NewCQ creates a completion queue.
func (c *Context) NewCQ(cfg CQConfig) (*CQ, error) {
	if cfg.Depth <= 0 {
		return nil, fmt.Errorf("ibv: completion queue of depth %d: want at least 1", cfg.Depth)
	}
	q := &CQ{ctx: c}
	h, channel, fd, depth, errno := cCreateCQ(c.handle(), cfg.Depth, cfg.Channel, cfg.Vector)
	if errno != 0 {
		return nil, callError(errno, "ibv_create_cq", "%s with depth %d", c.name, cfg.Depth)
	}
	if cfg.Channel {
		var err error
		if q.events, err = newEventFD(fd, c.name+" completions"); err != nil {
			cDestroyCQ(h, channel)
			return nil, fmt.Errorf("ibv: open completion channel of %s: %w", c.name, err)
		}
		q.tryEvent = func(uintptr) bool {
			var got bool
			got, q.eventErrno = cGetCQEvent(q.channel)
			return got || q.eventErrno != 0
		}
	}
	q.channel = channel
	q.depth = depth
	q.h.Store(h)
	c.children.Add(1)
	live.cqs.Add(1)
	return q, nil
}

// Depth returns the queue's actual capacity.
func (q *CQ) Depth() int { return q.depth }

// Poll reads up to len(out) completions. If there are none, it busy-waits for at most the given
// duration. It may run concurrently with QP.Post.
func (q *CQ) Poll(out []Completion, spin time.Duration) (int, error) {
	if len(out) == 0 {
		return 0, nil
	}
	n := cPoll(q.handle(), out, spin)
	if n < 0 {
		return 0, callError(errnoT(-n), "ibv_poll_cq", "%s", q.ctx.name)
	}
	return n, nil
}

// Arm requests an event for the next completion. Completions that are already queued raise no
// event, so the caller must poll once more before calling WaitEvent.
func (q *CQ) Arm() error {
	if errno := cArm(q.handle()); errno != 0 { // avoid allocating callError's arguments on success
		return callError(errno, "ibv_req_notify_cq", "%s", q.ctx.name)
	}
	return nil
}

// WaitEvent waits for a completion event and acknowledges it. The event may stem from an earlier
// Arm, so the queue can still be empty. It returns ErrDeadline or ErrClosed if interrupted, and
// must not be called concurrently.
func (q *CQ) WaitEvent() error {
	if q.events == nil {
		panic("ibv: WaitEvent on a completion queue without a channel")
	}
	if err := q.events.wait(q.tryEvent); err != nil {
		return err
	}
	if errno := q.eventErrno; errno != 0 {
		return callError(errno, "ibv_get_cq_event", "%s", q.ctx.name)
	}
	return nil
}

// SetDeadline sets the deadline for current and future calls to WaitEvent. Zero means no deadline.
func (q *CQ) SetDeadline(t time.Time) error {
	if q.events == nil {
		return nil
	}
	return q.events.setDeadline(t)
}

// Close destroys the queue. It returns ErrBusy if any queue pairs use it.
func (q *CQ) Close() error {
	if n := q.children.Load(); n > 0 {
		return busy("completion queue of "+q.ctx.name, n, "queue pairs")
	}
	h := q.h.Swap(0)
	if h == 0 {
		return nil
	}
	if q.events != nil {
		q.events.close()
	}
	q.ctx.children.Add(-1)
	live.cqs.Add(-1)
	return callError(cDestroyCQ(h, q.channel), "ibv_destroy_cq", "%s", q.ctx.name)
}

func (q *CQ) handle() uintptr { return mustBeOpen(q.h.Load(), "completion queue") }
