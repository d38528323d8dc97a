package ibv

import (
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// CMEventType mirrors enum rdma_cm_event_type.
type CMEventType int

const (
	CMAddrResolved    CMEventType = iota // RDMA_CM_EVENT_ADDR_RESOLVED
	CMAddrError                          // RDMA_CM_EVENT_ADDR_ERROR
	CMRouteResolved                      // RDMA_CM_EVENT_ROUTE_RESOLVED
	CMRouteError                         // RDMA_CM_EVENT_ROUTE_ERROR
	CMConnectRequest                     // RDMA_CM_EVENT_CONNECT_REQUEST
	CMConnectResponse                    // RDMA_CM_EVENT_CONNECT_RESPONSE
	CMConnectError                       // RDMA_CM_EVENT_CONNECT_ERROR
	CMUnreachable                        // RDMA_CM_EVENT_UNREACHABLE
	CMRejected                           // RDMA_CM_EVENT_REJECTED
	CMEstablished                        // RDMA_CM_EVENT_ESTABLISHED
	CMDisconnected                       // RDMA_CM_EVENT_DISCONNECTED
	CMDeviceRemoval                      // RDMA_CM_EVENT_DEVICE_REMOVAL
	CMMulticastJoin                      // RDMA_CM_EVENT_MULTICAST_JOIN
	CMMulticastError                     // RDMA_CM_EVENT_MULTICAST_ERROR
	CMAddrChange                         // RDMA_CM_EVENT_ADDR_CHANGE
	CMTimewaitExit                       // RDMA_CM_EVENT_TIMEWAIT_EXIT
)

var cmNames = [...]string{
	"address resolved", "address error", "route resolved", "route error", "connect request", "connect response",
	"connect error", "unreachable", "rejected", "established", "disconnected", "device removal", "multicast join",
	"multicast error", "address change", "timewait exit",
}

func (t CMEventType) String() string {
	if t >= 0 && int(t) < len(cmNames) {
		return cmNames[t]
	}
	return fmt.Sprintf("cm event %d", int(t))
}

// MaxCMPrivateData is the maximum size of a connect request's private data, in bytes.
const MaxCMPrivateData = 56

// CMEvent is an rdma_cm event. Unlike in C, the caller does not have to acknowledge it.
type CMEvent struct {
	Type CMEventType
	// Status is a negative errno for error events, or a transport-specific reason code for
	// CMRejected.
	Status int
	ID     *CMID // for CMConnectRequest, a new ID that the caller must close
	Listen *CMID // for CMConnectRequest, the listening ID
	// PrivateData is a copy of the peer's data, possibly padded with zeros.
	PrivateData        []byte
	ResponderResources int // in a request, the peer's limit on outgoing READs
	InitiatorDepth     int // in a request, the peer's limit on incoming READs
}

// Err returns an error for failure and disconnect events, and nil for all others.
func (e CMEvent) Err() error {
	switch e.Type {
	case CMAddrError, CMRouteError, CMConnectError, CMUnreachable, CMRejected, CMDeviceRemoval, CMDisconnected:
		err := fmt.Errorf("ibv: rdma_cm: %s (status %d)", e.Type, e.Status)
		if e.Status < 0 {
			err = fmt.Errorf("%w: %w", err, syscall.Errno(-e.Status))
		}
		return err
	}
	return nil
}

// CMChannel delivers the events of the rdma_cm IDs created on it.
type CMChannel struct {
	events *eventFD
	// mu also serializes reading events with destroying IDs, because the library may reuse an ID's
	// address.
	mu struct {
		sync.Mutex
		h      uintptr
		closed bool
		ids    map[uintptr]*CMID
	}
}

// NewCMChannel opens an event channel. It returns ErrUnavailable if librdmacm is missing.
func NewCMChannel() (*CMChannel, error) {
	if err := RDMACMAvailable(); err != nil {
		return nil, err
	}
	h, fd, errno := cCMCreateChannel()
	if errno != 0 {
		return nil, callError(errno, "rdma_create_event_channel", "this host (is the module rdma_ucm loaded?)")
	}
	c := &CMChannel{}
	var err error
	if c.events, err = newEventFD(fd, "rdma_cm events"); err != nil {
		cCMDestroyChannel(h)
		return nil, fmt.Errorf("ibv: open rdma_cm event channel: %w", err)
	}
	c.mu.h = h
	c.mu.ids = map[uintptr]*CMID{}
	live.cmChannels.Add(1)
	return c, nil
}

// Close closes the channel and interrupts Next. It returns ErrBusy if any IDs are open.
func (c *CMChannel) Close() error {
	c.mu.Lock()
	if c.mu.closed {
		c.mu.Unlock()
		return nil
	}
	if n := len(c.mu.ids); n > 0 {
		c.mu.Unlock()
		return busy("rdma_cm event channel", int64(n), "connection ids")
	}
	c.mu.closed = true
	c.mu.Unlock()
	c.events.close() // waits for Next, so c.mu must not be held
	cCMDestroyChannel(c.mu.h)
	live.cmChannels.Add(-1)
	return nil
}

// SetDeadline sets the deadline for current and future calls to Next. Zero means no deadline.
func (c *CMChannel) SetDeadline(t time.Time) error { return c.events.setDeadline(t) }

// Next waits for an event on an open ID. It returns ErrClosed after Close and must not be called
// concurrently.
func (c *CMChannel) Next() (CMEvent, error) {
	for {
		var ev CMEvent
		var have bool
		var errno errnoT
		err := c.events.wait(func(uintptr) bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			if c.mu.closed {
				errno = errnoClosed
				return true
			}
			var raw rawCMEvent
			var got bool
			got, errno = cCMGetEvent(c.mu.h, &raw)
			if !got {
				return errno != 0
			}
			ev, have = c.decodeLocked(&raw)
			return true
		})
		switch {
		case err != nil:
			return CMEvent{}, err
		case errno == errnoClosed:
			return CMEvent{}, ErrClosed
		case errno != 0:
			return CMEvent{}, callError(errno, "rdma_get_cm_event", "")
		case have:
			return ev, nil
		}
	}
}

// rawCMEvent mirrors kvd_cm_event.
type rawCMEvent struct {
	id, listen         uint64
	typ                int32
	status             int32
	responderResources uint8
	initiatorDepth     uint8
	privateLen         uint8
	_                  [5]uint8
	private            [256]byte
}

// decodeLocked converts an event, creating a CMID for a connect request. It returns false if the
// event's ID is closed.
func (c *CMChannel) decodeLocked(raw *rawCMEvent) (ev CMEvent, ok bool) {
	ev = CMEvent{
		Type:               CMEventType(raw.typ),
		Status:             int(raw.status),
		PrivateData:        append([]byte(nil), raw.private[:raw.privateLen]...),
		ResponderResources: int(raw.responderResources),
		InitiatorDepth:     int(raw.initiatorDepth),
	}
	if ev.Type == CMConnectRequest {
		ev.Listen = c.mu.ids[uintptr(raw.listen)]
		ev.ID = c.adoptLocked(uintptr(raw.id))
		return ev, true
	}
	ev.ID = c.mu.ids[uintptr(raw.id)]
	return ev, ev.ID != nil
}

func (c *CMChannel) adoptLocked(h uintptr) *CMID {
	id := &CMID{channel: c}
	id.h.Store(h)
	c.mu.ids[h] = id
	live.cmIDs.Add(1)
	return id
}

// CMID is an rdma_cm connection or listener. Its operations are asynchronous and report their
// results on the channel.
type CMID struct {
	channel *CMChannel
	h       atomic.Uintptr
}

// NewID creates an ID for a reliable connection.
func (c *CMChannel) NewID() (*CMID, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.closed {
		return nil, ErrClosed
	}
	h, errno := cCMCreateID(c.mu.h)
	if errno != 0 {
		return nil, callError(errno, "rdma_create_id", "")
	}
	return c.adoptLocked(h), nil
}

// Close disconnects and destroys the ID.
func (id *CMID) Close() error {
	c := id.channel
	c.mu.Lock()
	defer c.mu.Unlock()
	h := id.h.Swap(0)
	if h == 0 {
		return nil
	}
	delete(c.mu.ids, h)
	live.cmIDs.Add(-1)
	return callError(cCMDestroyID(h), "rdma_destroy_id", "")
}

func (id *CMID) handle() uintptr { return mustBeOpen(id.h.Load(), "rdma_cm id") }

// Bind binds the ID to a local address and its device. Port 0 selects a free port.
func (id *CMID) Bind(addr netip.AddrPort) error {
	return callError(cCMBind(id.handle(), addr), "rdma_bind_addr", "%s", addr)
}

// Listen starts listening on a bound id.
func (id *CMID) Listen(backlog int) error {
	return callError(cCMListen(id.handle(), backlog), "rdma_listen", "backlog %d", backlog)
}

// LocalAddr returns the local address of a bound or resolved ID.
func (id *CMID) LocalAddr() netip.AddrPort { return cCMAddr(id.handle(), false) }

// RemoteAddr returns the peer's address.
func (id *CMID) RemoteAddr() netip.AddrPort { return cCMAddr(id.handle(), true) }

// DeviceName returns the name of the ID's device, or "" if it is unbound.
func (id *CMID) DeviceName() string { return cCMDevice(id.handle()) }

// ResolveAddr starts looking up the local device that can reach dst. The result arrives on the
// event channel as CMAddrResolved or CMAddrError. src may be zero.
func (id *CMID) ResolveAddr(src, dst netip.AddrPort, timeout time.Duration) error {
	return callError(cCMResolveAddr(id.handle(), src, dst, timeout), "rdma_resolve_addr", "%s", dst)
}

// ResolveRoute starts looking up a route to the resolved address. The result arrives on the event
// channel as CMRouteResolved or CMRouteError.
func (id *CMID) ResolveRoute(timeout time.Duration) error {
	return callError(cCMResolveRoute(id.handle(), timeout), "rdma_resolve_route", "")
}

// CMParams configures Connect and Accept.
type CMParams struct {
	// QP is a queue pair in the INIT state. On iWARP, the kernel moves it to the ready state and
	// preserves its access flags.
	QP                 *QP
	PrivateData        []byte // copied and sent to the peer; at most MaxCMPrivateData bytes
	ResponderResources int    // maximum concurrent incoming READs
	InitiatorDepth     int    // maximum concurrent outgoing READs
	RetryCount         int    // retransmissions after a timeout, 0 to 7; unused on iWARP
	RNRRetryCount      int    // retries when the receiver is not ready, 0 to 7; unused on iWARP
}

func (p CMParams) raw() (r rawCMParams, err error) {
	if len(p.PrivateData) > MaxCMPrivateData {
		return r, fmt.Errorf("ibv: rdma_cm private data of %d bytes: want at most %d", len(p.PrivateData), MaxCMPrivateData)
	}
	if p.QP != nil {
		r.qpn = p.QP.num
	}
	r.privateLen = uint8(copy(r.private[:], p.PrivateData))
	r.responderResources = byteOf(p.ResponderResources, "responder resources", 255, &err)
	r.initiatorDepth = byteOf(p.InitiatorDepth, "initiator depth", 255, &err)
	r.retry = byteOf(p.RetryCount, "retry count", 7, &err)
	r.rnrRetry = byteOf(p.RNRRetryCount, "RNR retry count", 7, &err)
	return r, err
}

// rawCMParams mirrors kvd_cm_params.
type rawCMParams struct {
	qpn                uint32
	responderResources uint8
	initiatorDepth     uint8
	retry              uint8
	rnrRetry           uint8
	privateLen         uint8
	_                  [3]uint8
	private            [MaxCMPrivateData]byte
}

// Connect starts connecting once the route is resolved and a queue pair exists. The result arrives
// on the event channel as CMEstablished or an error event. On iWARP, the connecting side must send
// first.
func (id *CMID) Connect(p CMParams) error {
	r, err := p.raw()
	if err != nil {
		return err
	}
	return callError(cCMConnect(id.handle(), &r), "rdma_connect", "")
}

// Accept accepts a connect request. The result arrives on the event channel as CMEstablished or
// an error event.
func (id *CMID) Accept(p CMParams) error {
	r, err := p.raw()
	if err != nil {
		return err
	}
	return callError(cCMAccept(id.handle(), &r), "rdma_accept", "")
}

// Reject rejects a connect request, sending the given reason as private data. The caller must still
// close the ID.
func (id *CMID) Reject(reason []byte) error {
	if len(reason) > MaxCMPrivateData {
		reason = reason[:MaxCMPrivateData]
	}
	return callError(cCMReject(id.handle(), reason), "rdma_reject", "")
}
