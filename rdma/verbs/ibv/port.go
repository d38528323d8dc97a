package ibv

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// LinkLayer is a port's link type.
type LinkLayer uint8

const (
	LinkUnspecified LinkLayer = iota // IBV_LINK_LAYER_UNSPECIFIED; reported by some iWARP devices
	LinkInfiniBand                   // IBV_LINK_LAYER_INFINIBAND
	LinkEthernet                     // IBV_LINK_LAYER_ETHERNET
)

func (l LinkLayer) String() string {
	switch l {
	case LinkInfiniBand:
		return "InfiniBand"
	case LinkEthernet:
		return "Ethernet"
	}
	return "unspecified"
}

// PortState mirrors enum ibv_port_state. Only active ports carry traffic.
type PortState uint8

const (
	PortNop         PortState = iota // IBV_PORT_NOP
	PortDown                         // IBV_PORT_DOWN
	PortInit                         // IBV_PORT_INIT
	PortArmed                        // IBV_PORT_ARMED
	PortActive                       // IBV_PORT_ACTIVE
	PortActiveDefer                  // IBV_PORT_ACTIVE_DEFER
)

func (s PortState) String() string {
	names := [...]string{"nop", "down", "init", "armed", "active", "active defer"}
	if int(s) < len(names) {
		return names[s]
	}
	return fmt.Sprintf("state %d", int(s))
}

// MTU mirrors enum ibv_mtu.
type MTU uint8

const (
	MTU256  MTU = 1 + iota // IBV_MTU_256
	MTU512                 // IBV_MTU_512
	MTU1024                // IBV_MTU_1024
	MTU2048                // IBV_MTU_2048
	MTU4096                // IBV_MTU_4096
)

// Bytes returns the MTU in bytes, or 0 if m is invalid.
func (m MTU) Bytes() int {
	if m < MTU256 || m > MTU4096 {
		return 0
	}
	return 128 << m
}

func (m MTU) String() string { return strconv.Itoa(m.Bytes()) }

// MTUOf returns the largest MTU of at most n bytes, or 0 if there is none.
func MTUOf(n int) MTU {
	var best MTU
	for m := MTU256; m <= MTU4096; m++ {
		if m.Bytes() <= n {
			best = m
		}
	}
	return best
}

// PortAttr is the state of one port.
type PortAttr struct {
	State       PortState
	PhysState   string
	LinkLayer   LinkLayer
	MaxMTU      MTU
	ActiveMTU   MTU
	LID, SMLID  uint16 // LIDs of the port and its subnet manager; 0 unless InfiniBand
	LMC         uint8
	SMSL        uint8
	GIDTableLen int
	PKeyTblLen  int
	MaxMsgSize  uint32 // bytes
	// BitsPerSecond is the active rate, or 0 if unknown.
	BitsPerSecond uint64
	ActiveWidth   int // link width in lanes
	// GRHRequired is true if every packet needs a global routing header.
	GRHRequired bool
}

// QueryPort returns the state of a port. Ports are numbered from 1.
func (c *Context) QueryPort(port int) (PortAttr, error) {
	raw, errno := cQueryPort(c.handle(), port)
	if errno != 0 {
		return PortAttr{}, callError(errno, "ibv_query_port", "%s port %d", c.name, port)
	}
	a := raw.attr()
	if a.BitsPerSecond == 0 {
		if b, err := os.ReadFile(c.portFile(port, "rate")); err == nil {
			a.BitsPerSecond = parseRate(string(b))
		}
	}
	return a, nil
}

func (c *Context) portFile(port int, elem ...string) string {
	return filepath.Join(append([]string{sysfsDevices, c.name, "ports", strconv.Itoa(port)}, elem...)...)
}

// rawPort mirrors kvd_port.
type rawPort struct {
	maxMsgSize  uint32
	activeSpeed uint32 // encoded speed per lane; decoded by laneBits
	gidTblLen   int32
	pkeyTblLen  uint16
	lid, smLID  uint16
	state       uint8
	maxMTU      uint8
	activeMTU   uint8
	lmc         uint8
	smSL        uint8
	activeWidth uint8 // encoded link width; decoded by widthLanes
	physState   uint8
	linkLayer   uint8
	flags       uint8
	_           uint8
}

func (r rawPort) attr() PortAttr {
	lanes := widthLanes(r.activeWidth)
	laneRate := laneBits(r.activeSpeed)
	return PortAttr{
		State:         PortState(r.state),
		PhysState:     physStateName(r.physState),
		LinkLayer:     LinkLayer(min(r.linkLayer, 3) % 3),
		MaxMTU:        MTU(r.maxMTU),
		ActiveMTU:     MTU(r.activeMTU),
		LID:           r.lid,
		SMLID:         r.smLID,
		LMC:           r.lmc,
		SMSL:          r.smSL,
		GIDTableLen:   int(r.gidTblLen),
		PKeyTblLen:    int(r.pkeyTblLen),
		MaxMsgSize:    r.maxMsgSize,
		BitsPerSecond: uint64(lanes) * laneRate,
		ActiveWidth:   lanes,
		GRHRequired:   r.flags&portGRHRequired != 0,
	}
}

const portGRHRequired = 1 // IBV_QPF_GRH_REQUIRED

func widthLanes(code uint8) int {
	switch code {
	case 1:
		return 1
	case 2:
		return 4
	case 4:
		return 8
	case 8:
		return 12
	case 16:
		return 2
	}
	return 0
}

// laneBits converts an InfiniBand speed code to bits per second per lane, or 0 if it is unknown.
func laneBits(code uint32) uint64 {
	const mega = 1_000_000
	switch code {
	case 1:
		return 2500 * mega // SDR
	case 2:
		return 5000 * mega // DDR
	case 4, 8:
		return 10000 * mega // QDR, FDR10
	case 16:
		return 14000 * mega // FDR, rounded as in the kernel
	case 32:
		return 25000 * mega // EDR
	case 64:
		return 50000 * mega // HDR
	case 128:
		return 100000 * mega // NDR
	case 256:
		return 200000 * mega // XDR
	}
	return 0
}

// parseRate converts a sysfs rate such as "100 Gb/sec (4X EDR)" to bits per second.
func parseRate(s string) uint64 {
	f := strings.Fields(s)
	if len(f) < 2 || f[1] != "Gb/sec" {
		return 0
	}
	g, err := strconv.ParseFloat(f[0], 64)
	if err != nil || !(g > 0 && g < 1e6) { // also rejects NaN
		return 0
	}
	return uint64(g * 1e9)
}

func physStateName(s uint8) string {
	names := [...]string{
		1: "sleep", 2: "polling", 3: "disabled", 4: "training", 5: "link up", 6: "error recovery", 7: "phy test",
	}
	if int(s) < len(names) && s > 0 {
		return names[s]
	}
	return fmt.Sprintf("state %d", s)
}

// GID is a global identifier: the 128-bit address of an RDMA port, in network byte order.
type GID [16]byte

// IsZero reports whether g is the invalid all-zero GID.
func (g GID) IsZero() bool { return g == GID{} }

// Addr returns g as an IP address, unmapping IPv4 addresses.
func (g GID) Addr() netip.Addr { return netip.AddrFrom16(g).Unmap() }

// LinkLocal reports whether g is a link-local address.
func (g GID) LinkLocal() bool { return netip.AddrFrom16(g).Unmap().IsLinkLocalUnicast() }

func (g GID) String() string { return g.Addr().String() }

// GIDType is the protocol associated with a GID.
type GIDType uint8

const (
	GIDTypeIB     GIDType = iota // IBV_GID_TYPE_IB; also reported by iWARP devices
	GIDTypeRoCEv1                // IBV_GID_TYPE_ROCE_V1
	GIDTypeRoCEv2                // IBV_GID_TYPE_ROCE_V2
)

// GIDTypeUnknown means that the library or kernel is too old to report the type.
const GIDTypeUnknown GIDType = 3

func (t GIDType) String() string {
	switch t {
	case GIDTypeIB:
		return "IB"
	case GIDTypeRoCEv1:
		return "RoCE v1"
	case GIDTypeRoCEv2:
		return "RoCE v2"
	}
	return "unknown"
}

// GIDEntry is one entry of a port's GID table.
type GIDEntry struct {
	Index   int
	GID     GID
	Type    GIDType
	Netdev  string // network interface it belongs to, "" for none
	Ifindex int    // 0 if none or unknown
	// PrefixBits is the length of the subnet prefix within the 128-bit GID, such as 120 for an IPv4
	// /24, or 0 if unknown. Only Context.GIDs sets it.
	PrefixBits int
	// Local reports whether the GID is an IP address of this network namespace. A shared device also
	// lists those of other namespaces. Only Context.GIDs sets it.
	Local bool
}

// GIDs returns the non-zero entries of a port's GID table.
func (c *Context) GIDs(port int) ([]GIDEntry, error) {
	a, err := c.QueryPort(port)
	if err != nil {
		return nil, err
	}
	h := c.handle()
	var out []GIDEntry
	for i := range a.GIDTableLen {
		e, ok, err := c.gid(h, port, i, a.LinkLayer)
		if err != nil {
			return nil, err
		}
		if ok {
			out = append(out, e)
		}
	}
	setPrefixes(out, a.LinkLayer)
	return out, nil
}

// setPrefixes fills in PrefixBits and Local. On RoCE, they come from the matching IP address.
func setPrefixes(gids []GIDEntry, link LinkLayer) {
	if link == LinkInfiniBand {
		for i := range gids {
			gids[i].PrefixBits = 64
		}
		return
	}
	addrs, _ := net.InterfaceAddrs() // on error, the prefixes stay unknown
	for _, addr := range addrs {
		prefix, err := netip.ParsePrefix(addr.String())
		if err != nil {
			continue
		}
		for i := range gids {
			if gids[i].GID.Addr() == prefix.Addr() {
				gids[i].PrefixBits = prefix.Bits() + 128 - prefix.Addr().BitLen()
				gids[i].Local = true
			}
		}
	}
}

func (c *Context) gid(h uintptr, port, index int, link LinkLayer) (GIDEntry, bool, error) {
	e := GIDEntry{Index: index}
	errno := cQueryGID(h, port, &e)
	// The errno for an empty entry depends on the kernel version.
	if errno == syscall.ENODATA || errno == syscall.ENOENT || errno == syscall.EINVAL {
		return e, false, nil
	}
	if errno != 0 {
		return e, false, callError(errno, "ibv_query_gid", "%s port %d index %d", c.name, port, index)
	}
	if e.GID.IsZero() {
		return e, false, nil
	}
	idx := strconv.Itoa(index)
	if e.Type == GIDTypeUnknown {
		if b, err := os.ReadFile(c.portFile(port, "gid_attrs", "types", idx)); err == nil {
			e.Type = parseGIDType(string(b), link)
		} else if link == LinkInfiniBand {
			e.Type = GIDTypeIB
		}
	}
	if b, err := os.ReadFile(c.portFile(port, "gid_attrs", "ndevs", idx)); err == nil {
		e.Netdev = strings.TrimSpace(string(b))
	}
	if e.Ifindex == 0 {
		e.Ifindex = ifindexOf(e.Netdev)
	} else if e.Netdev == "" {
		e.Netdev = ifnameOf(e.Ifindex)
	}
	return e, true, nil
}

// parseGIDType parses a sysfs GID type, using the link layer to disambiguate "IB/RoCE v1".
func parseGIDType(s string, link LinkLayer) GIDType {
	switch strings.TrimSpace(s) {
	case "RoCE v2":
		return GIDTypeRoCEv2
	case "IB/RoCE v1":
		if link == LinkEthernet {
			return GIDTypeRoCEv1
		}
		return GIDTypeIB
	}
	return GIDTypeUnknown
}

// PKeys returns a port's partition key table. An empty entry is zero. Bit 15 of a key is set if the
// port is a full member of that partition.
func (c *Context) PKeys(port int) ([]uint16, error) {
	a, err := c.QueryPort(port)
	if err != nil {
		return nil, err
	}
	h := c.handle()
	out := make([]uint16, a.PKeyTblLen)
	for i := range out {
		k, errno := cQueryPKey(h, port, i)
		if errno != 0 {
			return nil, callError(errno, "ibv_query_pkey", "%s port %d index %d", c.name, port, i)
		}
		out[i] = k
	}
	return out, nil
}
