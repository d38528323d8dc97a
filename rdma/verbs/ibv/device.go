package ibv

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
)

// Transport is a device's RDMA protocol.
type Transport uint8

const (
	// TransportUnspecified covers devices, such as EFA and usNIC, that lack the reliable
	// connections that kvd needs.
	TransportUnspecified Transport = iota
	TransportIB                    // InfiniBand and RoCE
	TransportIWARP                 // requires rdma_cm
)

func (t Transport) String() string {
	switch t {
	case TransportIB:
		return "ib"
	case TransportIWARP:
		return "iwarp"
	}
	return "unspecified"
}

// DeviceInfo describes a device that the library lists.
type DeviceInfo struct {
	Name      string // for example, mlx5_0 or rxe0
	NodeType  string // "channel adapter", "RNIC", ...
	Transport Transport
	GUID      uint64
	// PCIAddress is the device's bus address, such as 0000:3b:00.0, or "" for a software device.
	PCIAddress string
	// NUMANode is the device's NUMA node, or -1 if unknown.
	NUMANode int
	// Driver is the kernel driver, such as mlx5_core, or "" if unknown.
	Driver string
	// Unusable, if not empty, explains why kvd cannot use this kind of device.
	Unusable string
}

// Devices returns the host's devices, if any. It returns ErrUnavailable if libibverbs is missing.
func Devices() ([]DeviceInfo, error) {
	if err := Available(); err != nil {
		return nil, err
	}
	raw, err := cDevices()
	if err != nil {
		return nil, err
	}
	out := make([]DeviceInfo, len(raw))
	for i, d := range raw {
		out[i] = d.info()
	}
	return out, nil
}

// DeviceNames returns the names of the host's devices, except those of a kind that kvd cannot use. If
// the library finds none, it asks the kernel, which also knows those whose library, driver or device
// file is missing.
func DeviceNames() []string {
	var names []string
	devices, _ := Devices()
	for _, d := range devices {
		if d.Unusable == "" {
			names = append(names, d.Name)
		}
	}
	if len(names) > 0 {
		return names
	}
	return kernelDeviceNames(os.DirFS(sysfsDevices))
}

// kernelDeviceNames lists the devices in sysfs whose node type has reliable connections.
func kernelDeviceNames(sysfs fs.FS) []string {
	var names []string
	entries, _ := fs.ReadDir(sysfs, ".") // missing on a host without devices
	for _, e := range entries {
		text, _ := fs.ReadFile(sysfs, e.Name()+"/node_type") // such as "1: CA"
		switch nodeType, _, _ := strings.Cut(string(text), ":"); nodeType {
		case "1", "2", "3", "4": // nodeCA to nodeRNIC
			names = append(names, e.Name())
		}
	}
	return names
}

// The values of rawDevice.nodeType.
const (
	nodeCA          = 1 + iota // IBV_NODE_CA
	nodeSwitch                 // IBV_NODE_SWITCH
	nodeRouter                 // IBV_NODE_ROUTER
	nodeRNIC                   // IBV_NODE_RNIC
	nodeUSNIC                  // IBV_NODE_USNIC
	nodeUSNICUDP               // IBV_NODE_USNIC_UDP
	nodeUnspecified            // IBV_NODE_UNSPECIFIED
)

// The values of rawDevice.transport that have reliable connections.
const (
	rawTransportIB    = iota // IBV_TRANSPORT_IB
	rawTransportIWARP        // IBV_TRANSPORT_IWARP
)

// rawDevice is a device as reported by the C shim.
type rawDevice struct {
	name      string
	nodeType  int32
	transport int32
	guid      uint64
}

func (d rawDevice) info() DeviceInfo {
	in := DeviceInfo{Name: d.name, NodeType: nodeTypeName(d.nodeType), GUID: d.guid, NUMANode: -1}
	switch d.transport {
	case rawTransportIB:
		in.Transport = TransportIB
	case rawTransportIWARP:
		in.Transport = TransportIWARP
	}
	dev := filepath.Join(sysfsDevices, d.name, "device")
	if b, err := os.ReadFile(filepath.Join(dev, "numa_node")); err == nil {
		if n, err := strconv.Atoi(strings.TrimSpace(string(b))); err == nil {
			in.NUMANode = n
		}
	}
	if link, err := os.Readlink(dev); err == nil && strings.Contains(link, ":") {
		in.PCIAddress = filepath.Base(link)
	}
	if link, err := os.Readlink(filepath.Join(dev, "driver")); err == nil {
		in.Driver = filepath.Base(link)
	}
	if in.Transport == TransportUnspecified {
		kind := in.NodeType
		if in.Driver != "" {
			kind = in.Driver
		}
		in.Unusable = fmt.Sprintf("device type %s does not support reliable connections (RC)", kind)
		if in.Driver == "efa" {
			in.Unusable = "EFA has no reliable connections (RC)"
		}
	}
	return in
}

// sysfsDevices is where the kernel describes devices.
const sysfsDevices = "/sys/class/infiniband"

func nodeTypeName(t int32) string {
	switch t {
	case nodeCA:
		return "channel adapter"
	case nodeSwitch:
		return "switch"
	case nodeRouter:
		return "router"
	case nodeRNIC:
		return "RNIC"
	case nodeUSNIC:
		return "usNIC"
	case nodeUSNICUDP:
		return "usNIC UDP"
	case nodeUnspecified:
		return "unspecified"
	}
	return "unknown"
}

// Context is an open device. It is safe for concurrent use.
type Context struct {
	name     string
	h        atomic.Uintptr
	children atomic.Int64
	async    *eventFD
}

// Open opens the named device. It returns ErrNoDevice if it does not exist.
func Open(name string) (*Context, error) {
	if err := Available(); err != nil {
		return nil, err
	}
	h, asyncFD, err := cOpen(name)
	if err != nil {
		return nil, err
	}
	c := &Context{name: name}
	if c.async, err = newEventFD(asyncFD, name+" async events"); err != nil {
		_ = cClose(h)
		return nil, fmt.Errorf("ibv: open async event channel of %s: %w", name, err)
	}
	c.h.Store(h)
	live.contexts.Add(1)
	return c, nil
}

// Close closes the device and interrupts NextAsyncEvent. It returns ErrBusy if any protection
// domains or completion queues are open.
func (c *Context) Close() error {
	h := c.h.Load()
	if h == 0 {
		return nil
	}
	if n := c.children.Load(); n > 0 {
		return busy("device "+c.name, n, "domains and completion queues")
	}
	if !c.h.CompareAndSwap(h, 0) {
		return nil
	}
	c.async.close()
	live.contexts.Add(-1)
	return callError(cClose(h), "ibv_close_device", "%s", c.name)
}

func (c *Context) handle() uintptr { return mustBeOpen(c.h.Load(), "device context") }

// mustBeOpen panics on a closed handle, which is easier to debug than a later crash in C.
func mustBeOpen(h uintptr, what string) uintptr {
	if h == 0 {
		panic("ibv: use of a closed " + what)
	}
	return h
}

// DeviceAttr holds a device's limits. Other processes share them, so a request within the limits
// may still fail.
type DeviceAttr struct {
	FirmwareVersion string
	NodeGUID        uint64
	VendorID        uint32
	VendorPartID    uint32
	HWVersion       uint32
	Ports           int

	MaxQP       int
	MaxQPWR     int // maximum work requests in one queue
	MaxSGE      int
	MaxCQ       int
	MaxCQE      int // maximum completions in one queue
	MaxMR       int
	MaxMRSize   uint64 // largest memory region, in bytes
	MaxPD       int
	MaxMW       int    // memory windows; 0 if unsupported, regardless of CapFlags
	PageSizeCap uint64 // bit mask of the page sizes in bytes
	// MaxQPRdAtomic and MaxQPInitRdAtomic limit concurrent incoming and outgoing READs per queue
	// pair.
	MaxQPRdAtomic     int
	MaxQPInitRdAtomic int
	MaxResRdAtomic    int
	MaxPKeys          int
	AtomicCap         int // scope of atomic operations: 0 unsupported, 1 this device, 2 global
	CapFlags          uint32
	LocalCAAckDelay   int
}

// QueryDevice returns the device's limits.
func (c *Context) QueryDevice() (DeviceAttr, error) {
	a, errno := cQueryDevice(c.handle())
	return a, callError(errno, "ibv_query_device", "%s", c.name)
}

// AsyncEventType mirrors enum ibv_event_type.
type AsyncEventType int

const (
	AsyncCQErr            AsyncEventType = iota // IBV_EVENT_CQ_ERR
	AsyncQPFatal                                // IBV_EVENT_QP_FATAL
	AsyncQPRequestErr                           // IBV_EVENT_QP_REQ_ERR
	AsyncQPAccessErr                            // IBV_EVENT_QP_ACCESS_ERR
	AsyncCommEstablished                        // IBV_EVENT_COMM_EST
	AsyncSQDrained                              // IBV_EVENT_SQ_DRAINED
	AsyncPathMigrated                           // IBV_EVENT_PATH_MIG
	AsyncPathMigrateErr                         // IBV_EVENT_PATH_MIG_ERR
	AsyncDeviceFatal                            // IBV_EVENT_DEVICE_FATAL
	AsyncPortActive                             // IBV_EVENT_PORT_ACTIVE
	AsyncPortErr                                // IBV_EVENT_PORT_ERR
	AsyncLIDChange                              // IBV_EVENT_LID_CHANGE
	AsyncPKeyChange                             // IBV_EVENT_PKEY_CHANGE
	AsyncSMChange                               // IBV_EVENT_SM_CHANGE
	AsyncSRQErr                                 // IBV_EVENT_SRQ_ERR
	AsyncSRQLimitReached                        // IBV_EVENT_SRQ_LIMIT_REACHED
	AsyncQPLastWQEReached                       // IBV_EVENT_QP_LAST_WQE_REACHED
	AsyncClientReregister                       // IBV_EVENT_CLIENT_REREGISTER
	AsyncGIDChange                              // IBV_EVENT_GID_CHANGE
	AsyncWQFatal                                // IBV_EVENT_WQ_FATAL
)

var asyncNames = [...]string{
	"completion queue error", "queue pair fatal", "queue pair request error", "queue pair access error",
	"communication established", "send queue drained", "path migrated", "path migration error", "device fatal",
	"port active", "port error", "LID change", "P_Key change", "subnet manager change", "SRQ error", "SRQ limit",
	"last request reached", "client reregister", "GID change", "work queue fatal",
}

func (t AsyncEventType) String() string {
	if t >= 0 && int(t) < len(asyncNames) {
		return asyncNames[t]
	}
	return fmt.Sprintf("async event %d", int(t))
}

// AsyncEvent is a device event that is not tied to a work request.
type AsyncEvent struct {
	Type AsyncEventType
	Port int    // set for port, LID, P_Key, subnet manager and GID events
	QPN  uint32 // set for queue pair events
}

// NextAsyncEvent waits for an event and acknowledges it. It returns ErrClosed after Close and must
// not be called concurrently.
func (c *Context) NextAsyncEvent() (AsyncEvent, error) {
	var ev AsyncEvent
	var errno errnoT
	err := c.async.wait(func(uintptr) bool {
		h := c.h.Load()
		if h == 0 {
			errno = errnoClosed
			return true
		}
		var got bool
		ev, got, errno = cGetAsyncEvent(h)
		return got || errno != 0
	})
	if err != nil {
		return AsyncEvent{}, err
	}
	if errno == errnoClosed {
		return AsyncEvent{}, ErrClosed
	}
	return ev, callError(errno, "ibv_get_async_event", "%s", c.name)
}
