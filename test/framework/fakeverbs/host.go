package fakeverbs

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

const (
	maxHosts   = 32
	maxDevices = 16 // of a host
	maxPorts   = 2  // of a device
	maxGIDs    = 16 // of a port
	maxPKeys   = 4  // of a port
)

// PageBytes is the unit of Device.MaxPages. Huge pages count as that many small ones, so that no
// result depends on the settings of the machine.
const PageBytes = 4096

// VendorError is the vendor's code in every failed completion.
const VendorError = 0x8a

// BounceRegionBytes is the size of the regions in which package verbs keeps its bounce blocks. A
// device can tell them from other memory only by that size.
const BounceRegionBytes = 256 << 10

// A Port describes a port of a host. The zero value is an active 400 Gb/s InfiniBand port on network
// 0, and the only port of its device.
type Port struct {
	Ethernet bool // RoCE instead of InfiniBand
	Network  int
	Gbps     int // 10, 40, 100, 200 or 400
	Down     bool
	// UnknownSpeed makes the port report no speed, so that nobody expects the fake to reach one.
	UnknownSpeed bool
	// SameDevice makes this the second port of the previous port's device.
	SameDevice bool
	// GRHRequired makes an InfiniBand port require a global routing header, as Ethernet always does.
	GRHRequired bool
	// PKeys is the partition table. The default is 0xffff alone, which is all that Ethernet has.
	PKeys []uint16
	// GIDs is the GID table. By default an InfiniBand port has one GID, and an Ethernet port has
	// RoCEGIDs of a link-local address and of 10.NETWORK.HOST.PORT.
	GIDs []GID
}

// A GID is an entry of a port's GID table. The zero value is an empty entry.
type GID struct {
	Addr    netip.Addr
	Type    ibv.GIDType
	Ifindex int // of its network interface; 0 for none
}

// RoCEGIDs returns the table that Linux makes for an interface with the given addresses: a RoCE v1
// and a RoCE v2 entry for each.
func RoCEGIDs(addrs ...netip.Addr) []GID {
	var gids []GID
	for _, addr := range addrs {
		gids = append(gids, GID{Addr: addr, Type: ibv.GIDTypeRoCEv1}, GID{Addr: addr, Type: ibv.GIDTypeRoCEv2})
	}
	return gids
}

// Rails returns n InfiniBand ports, on the networks 0 to n-1.
func Rails(n int) []Port {
	ports := make([]Port, n)
	for i := range ports {
		ports[i].Network = i
	}
	return ports
}

// The following types are mapped into every process of a fabric, and mirror the structs of the
// library. A test may use their exported fields at any time. A fault is on if it is not zero.

// PortState holds the faults and counters of a port.
type PortState struct {
	// Silent drops all packets, although the port stays active.
	Silent atomic.Int64

	// These count the successful READs that the port has sent. BouncedBytes is the part of
	// ReadBytes that went into bounce blocks.
	Reads, ReadBytes, BouncedBytes atomic.Int64
	// ServedBytes counts the bytes that others have read through the port.
	ServedBytes atomic.Int64
	// Latest holds the attributes of the queue pair that sent the latest READ.
	Latest struct{ PKey, GIDIndex, TrafficClass, ServiceLevel, Timeout atomic.Int64 }

	active                                      atomic.Int64
	linkLayer, network, lid, speed, grhRequired int64
	pkeys                                       [maxPKeys]int64
	gids                                        [maxGIDs]gidState
}

type gidState struct {
	address      [16]byte
	typ, ifindex int64
}

// Device holds the faults and counters of a device, which all processes of its host share.
type Device struct {
	// MaxPages is the budget of pages that can be registered. Zero means no limit.
	MaxPages atomic.Int64
	// RejectRelaxed refuses to register memory with relaxed ordering, as old kernels do.
	RejectRelaxed atomic.Int64
	// Unresolved, if positive, blocks address resolution like a missing ARP reply. A blocked call
	// fails once it is zero, so a negative value holds up only the calls that have already begun.
	Unresolved atomic.Int64
	// CommandNanos is the time that it takes to create, modify or destroy a queue pair, a completion
	// queue or a region. Each process runs one such command at a time. RegisterNanosPerMiB adds to
	// registrations, which overlap. Lowering either time also shortens the calls in progress.
	CommandNanos, RegisterNanosPerMiB atomic.Int64
	// Reorders lets each READ that the device sends overtake the one that was posted with it and before it,
	// unless it has the fence flag. A correct device may do that.
	Reorders atomic.Int64
	// These break kvd's assumptions. IgnoresFences makes Reorders apply to fenced READs too. TearsWords serves
	// the halves of a READ's first word at different times. ServesDead keeps serving the memory of a process
	// that has ended, with the contents that earlier READs have seen.
	IgnoresFences, TearsWords, ServesDead atomic.Int64

	// These count the registered memory. That of a killed process counts until its pages are needed.
	Pages, RelaxedBytes, StrictBytes atomic.Int64
	// Registrations counts those that have ever succeeded, and Refusals those that exceeded MaxPages.
	Registrations, Refusals atomic.Int64
	// Delayed is the number of calls that are waiting because of Unresolved or the times above.
	Delayed atomic.Int64
	// InFlight counts the bytes of the READs whose completions have not been polled.
	InFlight, PeakInFlight atomic.Int64
	// CPUNanos is the CPU time that processes have spent executing requests. A real device does
	// that work, so a measurement should subtract it.
	CPUNanos atomic.Int64

	// RejectStrict refuses to register memory without relaxed ordering, as some new cards do.
	RejectStrict atomic.Int64

	removed    atomic.Int64
	generation atomic.Int64 // a context works only while this keeps the value it had at opening
	portCount  int64
	ports      [maxPorts]PortState
}

type hostState struct {
	retryNanos  atomic.Int64
	maxPages    atomic.Int64
	deviceCount int64
	devices     [maxDevices]Device
}

// A Host is a set of devices. Its methods identify a port by its position in the arguments of
// AddHost or Reset, and a device by the number in its name. Without SameDevice, the two are equal.
type Host struct {
	Fabric *Fabric
	index  int
	state  *hostState
	ports  []portAddress
}

type portAddress struct{ device, number int }

// Reset replaces the host's ports, and clears its faults and counters. No process may have one of
// its devices open.
func (h *Host) Reset(ports ...Port) {
	*h.state = hostState{}
	h.SetRetryTime(20 * time.Millisecond)
	h.ports = nil
	for i, port := range ports {
		if !port.SameDevice {
			h.state.deviceCount++
		}
		deviceIndex := int(h.state.deviceCount) - 1
		device := h.Device(deviceIndex)
		device.portCount++
		h.ports = append(h.ports, portAddress{device: deviceIndex, number: int(device.portCount)})
		h.configure(i, port)
	}
}

// speedCodes maps the rate of a port with four lanes, in Gb/s, to ibv_port_attr.active_speed.
var speedCodes = map[int]int64{10: 1, 40: 4, 100: 32, 200: 64, 400: 128}

func (h *Host) configure(i int, port Port) {
	state := h.Port(i)
	state.network = int64(port.Network)
	state.speed = speedCodes[cmp.Or(port.Gbps, 400)]
	require.NotZero(h.Fabric.t, state.speed, "no port has %d Gb/s", port.Gbps)
	if port.UnknownSpeed {
		state.speed = 0
	}
	if !port.Down {
		state.active.Store(1)
	}
	if port.GRHRequired {
		state.grhRequired = 1
	}
	state.pkeys[0] = 0xffff
	for j, key := range port.PKeys {
		state.pkeys[j] = int64(key)
	}

	hostByte, portByte := byte(h.index+1), byte(i+1)
	linkLocal := netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 14: hostByte, 15: portByte})
	var gids []GID
	if port.Ethernet {
		state.linkLayer = int64(ibv.LinkEthernet)
		gids = RoCEGIDs(linkLocal, netip.AddrFrom4([4]byte{10, byte(port.Network), hostByte, portByte}))
	} else {
		state.linkLayer = int64(ibv.LinkInfiniBand)
		state.lid = int64(hostByte)<<8 | int64(portByte)
		gids = []GID{{Addr: linkLocal, Type: ibv.GIDTypeIB}}
	}
	if port.GIDs != nil {
		gids = port.GIDs
	}
	state.setGIDs(gids)
}

func (p *PortState) setGIDs(gids []GID) {
	var table [maxGIDs]gidState
	for i, gid := range gids {
		table[i] = gidState{address: gid.Addr.As16(), typ: int64(gid.Type), ifindex: int64(gid.Ifindex)}
	}
	p.gids = table
}

// Device returns the faults and counters of a device.
func (h *Host) Device(device int) *Device { return &h.state.devices[device] }

// Port returns the faults and counters of a port.
func (h *Host) Port(port int) *PortState {
	address := h.ports[port]
	return &h.Device(address.device).ports[address.number-1]
}

// Counters holds the sums of a host's counters, which PortState and Device describe.
type Counters struct {
	Reads, ReadBytes, BouncedBytes, ServedBytes int64
	RelaxedBytes, StrictBytes, Registrations    int64
	CPUTime                                     time.Duration
}

// Counters returns the sums over all devices and ports.
func (h *Host) Counters() Counters {
	var sum Counters
	for i := range h.ports {
		port := h.Port(i)
		sum.Reads += port.Reads.Load()
		sum.ReadBytes += port.ReadBytes.Load()
		sum.BouncedBytes += port.BouncedBytes.Load()
		sum.ServedBytes += port.ServedBytes.Load()
	}
	for i := range int(h.state.deviceCount) {
		device := h.Device(i)
		sum.RelaxedBytes += device.RelaxedBytes.Load()
		sum.StrictBytes += device.StrictBytes.Load()
		sum.Registrations += device.Registrations.Load()
		sum.CPUTime += time.Duration(device.CPUNanos.Load())
	}
	return sum
}

// SetRetryTime sets how long a request that nothing answers takes to fail. The default is 20 ms.
func (h *Host) SetRetryTime(d time.Duration) { h.state.retryNanos.Store(int64(d)) }

// SetMaxPages sets a budget of pages that all devices share, as they share RLIMIT_MEMLOCK. Zero means
// no limit.
func (h *Host) SetMaxPages(pages int64) { h.state.maxPages.Store(pages) }

// SetActive brings a port's link up or down, and announces it. An InfiniBand port that is down has
// no LID and only the default partition, as before a subnet manager has configured it.
func (h *Host) SetActive(port int, active bool) {
	if active {
		h.Port(port).active.Store(1)
		h.announce(h.ports[port], ibv.AsyncPortActive)
	} else {
		h.Port(port).active.Store(0)
		h.announce(h.ports[port], ibv.AsyncPortErr)
	}
}

// SetGIDs replaces a port's GID table, and announces it.
func (h *Host) SetGIDs(port int, gids []GID) {
	h.Port(port).setGIDs(gids)
	h.announce(h.ports[port], ibv.AsyncGIDChange)
}

// RemoveDevice makes a device vanish with a fatal error. Whoever has it open can only release it.
func (h *Host) RemoveDevice(device int) {
	h.Device(device).removed.Store(1)
	h.Device(device).generation.Add(1)
	h.announce(portAddress{device: device}, ibv.AsyncDeviceFatal)
}

// RestoreDevice lets processes find and open a removed device again.
func (h *Host) RestoreDevice(device int) { h.Device(device).removed.Store(0) }

// announce sends an asynchronous event to every open context of a device.
func (h *Host) announce(to portAddress, event ibv.AsyncEventType) {
	t := h.Fabric.t
	fifos, err := filepath.Glob(filepath.Join(h.Fabric.dir, fmt.Sprintf("events.%d.%d.*", h.index, to.device)))
	require.NoError(t, err)
	for _, path := range fifos {
		// Opening both ends succeeds even if the context's process has been killed.
		fifo, err := os.OpenFile(path, os.O_RDWR|syscall.O_NONBLOCK, 0)
		if errors.Is(err, fs.ErrNotExist) { // The context has just been closed.
			continue
		}
		require.NoError(t, err)
		_, err = fifo.Write([]byte{byte(event), byte(to.number)})
		require.NoError(t, errors.Join(err, fifo.Close()))
	}
}
