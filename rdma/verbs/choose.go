package verbs

import (
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// deviceView is a snapshot of a device's attributes and ports.
type deviceView struct {
	info  ibv.DeviceInfo
	err   error // error opening or querying the device
	attr  ibv.DeviceAttr
	ports []portView
}

// markClosed records that the device is no longer open.
func (v *deviceView) markClosed(why error) {
	v.err = why
	for i := range v.ports {
		v.ports[i].attr.State = ibv.PortDown
		v.ports[i].gids = nil
	}
}

// isRoCE reports whether the device's port uses RoCE.
func (v deviceView) isRoCE(port portView) bool {
	return v.info.Transport != ibv.TransportIWARP && port.attr.LinkLayer != ibv.LinkInfiniBand
}

type portView struct {
	number int
	attr   ibv.PortAttr
	gids   []ibv.GIDEntry // populated entries, in index order
	pkeys  []uint16       // empty unless the link is InfiniBand
	err    error
}

// railSpec describes a usable rail: one port of one device and its candidate GIDs, best first.
type railSpec struct {
	device    string
	port      int
	gids      []ibv.GIDEntry // GIDs that connections may use; never empty
	present   []ibv.GIDEntry // all GIDs of the port, including those excluded from gids
	pkeys     []uint16
	pkeyIndex int
	link      ibv.LinkLayer
	speed     uint64 // bits per second; 0 if unknown
	// grhRequired is true if every packet needs a global routing header.
	grhRequired bool
}

// A port slower than 1/slowFraction of the fastest port is skipped unless its device is configured
// by name. Such ports usually serve management, and memory would be registered with them in vain.
const slowFraction = 4

// maxGIDChoices is the maximum number of candidate GIDs per port.
const maxGIDChoices = 4

// gidRank returns how suitable a GID (port address) is, and a description. Rank 1 is best and 0 is
// unusable.
func gidRank(e ibv.GIDEntry, link ibv.LinkLayer) (rank int, why string) {
	addr := e.GID.Addr()
	switch {
	case e.GID.IsZero() || addr.IsUnspecified():
		return 0, "zero GID: never used"
	case addr.IsMulticast():
		return 0, "multicast: never used"
	case link == ibv.LinkInfiniBand:
		return 1, "InfiniBand"
	}
	local := e.GID.LinkLocal()
	switch {
	case addr.IsLoopback():
		return 6, "loopback: reaches this host only"
	case e.Type == ibv.GIDTypeRoCEv2 && !local:
		return 1, "RoCE v2, routable"
	case e.Type == ibv.GIDTypeRoCEv2:
		return 2, "RoCE v2, link-local"
	case e.Type == ibv.GIDTypeRoCEv1 && !local:
		return 3, "RoCE v1"
	case e.Type == ibv.GIDTypeRoCEv1:
		return 4, "RoCE v1, link-local"
	}
	return 5, "GID type not reported by the library or kernel"
}

// rankGIDs returns the usable GIDs, sorted by rank and then by index.
func rankGIDs(gids []ibv.GIDEntry, link ibv.LinkLayer) []ibv.GIDEntry {
	out := make([]ibv.GIDEntry, 0, len(gids))
	for _, e := range gids {
		if r, _ := gidRank(e, link); r > 0 {
			out = append(out, e)
		}
	}
	sort.SliceStable(out, func(i, j int) bool {
		a, _ := gidRank(out[i], link)
		b, _ := gidRank(out[j], link)
		if a != b {
			return a < b
		}
		return out[i].Index < out[j].Index
	})
	return out
}

// byAddress filters and reorders ranked RoCE GIDs according to Provider.GIDAddresses and
// Provider.PreferAddress.
func (p Provider) byAddress(ranked []ibv.GIDEntry) []ibv.GIDEntry {
	out := make([]ibv.GIDEntry, 0, len(ranked))
	for _, e := range ranked {
		if len(p.GIDAddresses) == 0 || slices.Contains(p.GIDAddresses, e.GID.Addr().Unmap()) {
			out = append(out, e)
		}
	}
	sort.SliceStable(out, func(i, j int) bool { return p.prefers(out[i]) && !p.prefers(out[j]) })
	return out
}

func (p Provider) prefers(e ibv.GIDEntry) bool {
	return p.PreferAddress.IsValid() && e.GID.Addr().Unmap() == p.PreferAddress.Unmap()
}

// pkeyIndex finds a partition key in a port's table, preferring full membership (bit 15).
func pkeyIndex(table []uint16, want uint16) (int, bool) {
	if want == 0 {
		return 0, true
	}
	limited := -1
	for i, k := range table {
		if k&0x7fff != want&0x7fff || k == 0 {
			continue
		}
		if k&0x8000 != 0 {
			return i, true
		}
		if limited < 0 {
			limited = i
		}
	}
	return limited, limited >= 0
}

// choice is the result of port selection.
type choice struct {
	rails       []railSpec
	states      []rdma.Port
	devices     []Device // in the same order as the input of choose
	missing     []string // describes the entries of Provider.Devices that match no device
	settingsErr error    // see ErrSettings
}

// choose selects the ports to use. It is a pure function.
func choose(p Provider, views []deviceView, cmErr error) choice {
	c := choice{settingsErr: p.checkSettings(views)}
	s := selector{p: p, cmErr: cmErr, onlyLocal: hasLocalGID(views)}
	// Only a port that works can make another one too slow, so find the fastest first.
	var fastest uint64
	for _, v := range views {
		if state, _ := s.deviceState(v); state != rdma.PortUsed {
			continue
		}
		for _, port := range v.ports {
			if spec, state, _ := s.selectPort(v, port); state == rdma.PortUsed {
				fastest = max(fastest, spec.speed)
			}
		}
	}
	s.fastest = fastest
	for _, v := range views {
		c.addDevice(s, v)
	}
	for _, pattern := range p.Devices {
		only := Provider{Devices: []string{pattern}}
		matches := func(v deviceView) bool {
			ok, _ := only.allows(v.info.Name)
			return ok
		}
		if !slices.ContainsFunc(views, matches) {
			reason := "does not exist: this host has " + deviceNames(views)
			c.missing = append(c.missing, fmt.Sprintf("device %q %s", pattern, reason))
			c.states = append(c.states, rdma.Port{Device: pattern, State: rdma.PortUnavailable, Reason: reason})
		}
	}
	return c
}

func (c *choice) addDevice(s selector, v deviceView) {
	d := describe(v)
	if state, reason := s.deviceState(v); state != rdma.PortUsed {
		d.Verdict = reason
		c.states = append(c.states, rdma.Port{Device: d.Name, State: state, Reason: reason})
		c.devices = append(c.devices, d)
		return
	}
	d.Verdict = "no port can be used"
	for i, port := range v.ports {
		spec, state, reason := s.selectPort(v, port)
		c.states = append(c.states, rdma.Port{Device: d.Name, Number: port.number, State: state, Reason: reason})
		if state != rdma.PortUsed {
			d.Ports[i].Verdict = reason
			continue
		}
		c.rails = append(c.rails, spec)
		d.Ports[i].mark(spec.gids[0])
		d.Used = true
		d.Verdict = "used"
	}
	c.devices = append(c.devices, d)
}

// checkSettings returns ErrSettings if a setting rules out all ports by what cannot change while
// the process runs. The state of a link, its addresses and its partitions can.
func (p Provider) checkSettings(views []deviceView) error {
	if len(views) == 0 {
		return nil // the same settings may serve hosts with and without devices
	}
	listed := Provider{Devices: p.Devices}
	if len(p.Devices) > 0 && !slices.ContainsFunc(views, func(v deviceView) bool { return listed.wants(v.info) }) {
		return fmt.Errorf("%w: no suitable device matches %s; this host has %s",
			ErrSettings, strings.Join(p.Devices, ", "), deviceNames(views))
	}
	var wanted, hasPort, hasInfiniBand, hasEthernet bool
	tableSize := 0 // of the longest GID table of a RoCE port
	for _, v := range views {
		if !p.wants(v.info) {
			continue
		}
		if v.err != nil || slices.ContainsFunc(v.ports, func(p portView) bool { return p.err != nil }) {
			return nil // its ports might match
		}
		wanted = true
		for _, port := range v.ports {
			if p.Port != 0 && p.Port != port.number {
				continue
			}
			hasPort = true
			hasInfiniBand = hasInfiniBand || port.attr.LinkLayer == ibv.LinkInfiniBand
			hasEthernet = hasEthernet || port.attr.LinkLayer != ibv.LinkInfiniBand
			if v.isRoCE(port) {
				tableSize = max(tableSize, port.attr.GIDTableLen)
			}
		}
	}
	var problem string
	switch {
	case !wanted:
		return nil
	case p.Port != 0 && !hasPort:
		problem = fmt.Sprintf("no device has a port %d", p.Port)
	case p.PKey != 0 && !hasInfiniBand:
		problem = fmt.Sprintf("P_Key %#04x is configured, but no port is InfiniBand", p.PKey)
	case len(p.GIDAddresses) > 0 && !hasEthernet:
		problem = fmt.Sprintf("the addresses %v are configured, but no port is RoCE or iWARP", p.GIDAddresses)
	case len(p.GIDIndexes) > 0 && tableSize == 0:
		problem = fmt.Sprintf("GID index %d is configured, but no port is RoCE", p.GIDIndexes[0])
	case len(p.GIDIndexes) > 0 && slices.Min(p.GIDIndexes) >= tableSize:
		problem = fmt.Sprintf("GID index %d is out of range (table size %d)", p.GIDIndexes[0], tableSize)
	default:
		return nil
	}
	return fmt.Errorf("%w: %s; correct or remove the setting", ErrSettings, problem)
}

func deviceNames(views []deviceView) string {
	if len(views) == 0 {
		return "no RDMA device"
	}
	names := make([]string, len(views))
	for i, v := range views {
		names[i] = v.info.Name
		if v.info.Unusable != "" {
			names[i] += " (" + v.info.Unusable + ")"
		}
	}
	return strings.Join(names, ", ")
}

// hasLocalGID reports whether any RoCE port has an address of this network namespace.
func hasLocalGID(views []deviceView) bool {
	for _, v := range views {
		for _, port := range v.ports {
			if v.isRoCE(port) && slices.ContainsFunc(port.gids, func(e ibv.GIDEntry) bool { return e.Local }) {
				return true
			}
		}
	}
	return false
}

// A selector decides on single devices and ports.
type selector struct {
	p       Provider
	cmErr   error  // why rdma_cm is unavailable
	fastest uint64 // bits per second of the fastest usable port
	// onlyLocal rules out the GIDs of other network namespaces. A container that shares a device lists
	// those of its neighbors, whose addresses it must not send from, and which vanish with them.
	onlyLocal bool
}

// deviceState returns PortUsed if the device's ports are to be considered.
func (s selector) deviceState(v deviceView) (state rdma.PortState, reason string) {
	allowed, why := s.p.allows(v.info.Name)
	switch {
	case !allowed:
		return rdma.PortExcluded, why
	case v.info.Unusable != "":
		return rdma.PortExcluded, "skipped: " + v.info.Unusable
	case v.info.Transport == ibv.TransportIWARP && s.cmErr != nil:
		return rdma.PortUnavailable, "iWARP requires rdma_cm: " + s.cmErr.Error()
	case v.err != nil:
		return rdma.PortUnavailable, "cannot be opened: " + v.err.Error()
	}
	return rdma.PortUsed, ""
}

// selectPort decides on a port. The spec is valid only if the state is PortUsed.
func (s selector) selectPort(v deviceView, port portView) (spec railSpec, state rdma.PortState, reason string) {
	spec = railSpec{
		device:      v.info.Name,
		port:        port.number,
		present:     port.gids,
		pkeys:       port.pkeys,
		link:        port.attr.LinkLayer,
		speed:       port.attr.BitsPerSecond,
		grhRequired: port.attr.GRHRequired,
	}
	isSlow := spec.speed > 0 && spec.speed < s.fastest/slowFraction
	switch {
	case s.p.Port != 0 && s.p.Port != port.number:
		return spec, rdma.PortExcluded, fmt.Sprintf("skipped: only port %d is configured", s.p.Port)
	case port.err != nil:
		return spec, rdma.PortUnavailable, port.err.Error()
	case port.attr.State != ibv.PortActive:
		return spec, rdma.PortUnavailable, fmt.Sprintf(
			"state is %s (%s), want active; bring up its link or network interface", port.attr.State, port.attr.PhysState)
	case isSlow && !s.p.listsByName(v.info.Name):
		return spec, rdma.PortExcluded, fmt.Sprintf(
			"skipped: %s is much slower than the fastest port (%s); configure the device by name to use it",
			rateText(spec.speed), rateText(s.fastest))
	}
	if spec.link == ibv.LinkInfiniBand {
		var found bool
		if spec.pkeyIndex, found = pkeyIndex(port.pkeys, s.p.PKey); !found {
			return spec, rdma.PortUnavailable, fmt.Sprintf(
				"P_Key %#04x is not in the port's partition key table, which has %s", s.p.PKey, pkeyList(port.pkeys))
		}
	}
	gids, err := s.selectGIDs(v, port)
	if err != nil {
		return spec, rdma.PortUnavailable, err.Error()
	}
	spec.gids = gids[:min(len(gids), maxGIDChoices)]
	return spec, rdma.PortUsed, ""
}

// selectGIDs returns the GIDs that a port may use, best first. There is at least one.
func (s selector) selectGIDs(v deviceView, port portView) ([]ibv.GIDEntry, error) {
	ranked := rankGIDs(port.gids, port.attr.LinkLayer)
	if v.info.Transport == ibv.TransportIWARP {
		ranked = port.gids // derived from the MAC address; rdma_cm uses IP addresses instead
	}
	// A GID that the settings name is used whichever namespace it belongs to.
	isConfigured := len(s.p.GIDIndexes) > 0 || len(s.p.GIDAddresses) > 0
	if v.isRoCE(port) && s.onlyLocal && !isConfigured {
		ranked = slices.DeleteFunc(ranked, func(e ibv.GIDEntry) bool { return !e.Local })
	}
	if len(ranked) == 0 {
		return nil, errors.New("no usable GID; assign an IP address to its network interface")
	}
	if !v.isRoCE(port) {
		return ranked, nil
	}
	gids := s.p.byAddress(ranked)
	if len(gids) == 0 {
		return nil, fmt.Errorf("no GID matches the configured addresses %v; available GIDs: %s",
			s.p.GIDAddresses, gidList(ranked))
	}
	if len(s.p.GIDIndexes) == 0 {
		return gids, nil
	}
	var listed []ibv.GIDEntry
	for _, index := range s.p.GIDIndexes {
		if i := slices.IndexFunc(gids, func(e ibv.GIDEntry) bool { return e.Index == index }); i >= 0 {
			listed = append(listed, gids[i])
		}
	}
	if len(listed) == 0 {
		return nil, fmt.Errorf("GID index %d is not usable; available GIDs: %s", s.p.GIDIndexes[0], gidList(gids))
	}
	return listed, nil
}

func gidList(gids []ibv.GIDEntry) string {
	if len(gids) == 0 {
		return "none"
	}
	parts := make([]string, len(gids))
	for i, e := range gids {
		parts[i] = fmt.Sprintf("%d (%s, %s)", e.Index, e.GID, e.Type)
	}
	return strings.Join(parts, ", ")
}

func pkeyList(keys []uint16) string {
	var parts []string
	for _, k := range keys {
		if k != 0 {
			parts = append(parts, fmt.Sprintf("%#04x", k))
		}
	}
	if len(parts) == 0 {
		return "none"
	}
	return strings.Join(parts, ", ")
}

func rateText(bits uint64) string {
	if bits == 0 {
		return "an unknown rate"
	}
	return fmt.Sprintf("%g Gb/s", float64(bits)/1e9)
}
