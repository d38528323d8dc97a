package verbs

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// localPort is a port of this host. n and spec are set only if the port is usable.
type localPort struct {
	portInfo
	numaNode int
	n        *nic
	spec     railSpec
}

// A portSet is an immutable snapshot of the host's ports.
type portSet struct {
	ports  []localPort // in PCI order
	states []rdma.Port
	rails  []railSpec
}

// newPortSet combines a choice with the views that it was made from, and the devices' nics.
func newPortSet(c choice, views []deviceView, nics []*nic) *portSet {
	order := make([]int, len(views))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(i, j int) int {
		a, b := views[i].info, views[j].info
		// Software devices have no PCI address. Comparing lengths puts rxe2 before rxe10.
		return cmp.Or(
			cmp.Compare(a.PCIAddress, b.PCIAddress),
			cmp.Compare(len(a.Name), len(b.Name)),
			cmp.Compare(a.Name, b.Name))
	})
	s := &portSet{states: c.states, rails: c.rails}
	for _, i := range order {
		if views[i].info.Unusable != "" {
			continue
		}
		for _, port := range views[i].ports {
			s.ports = append(s.ports, newLocalPort(c, views[i].info, port, nics[i]))
		}
	}
	s.ports = s.ports[:min(len(s.ports), maxPorts)]
	return s
}

func (s *portSet) hasUnavailable() bool {
	return slices.ContainsFunc(s.states, func(p rdma.Port) bool { return p.State == rdma.PortUnavailable })
}

// uses reports whether a port of the device is usable.
func (s *portSet) uses(n *nic) bool {
	return slices.ContainsFunc(s.ports, func(p localPort) bool { return p.n == n })
}

// allows reports whether a rail may keep its port and address.
func (s *portSet) allows(path pathParams) bool {
	return slices.ContainsFunc(s.rails, func(r railSpec) bool {
		isSameGID := func(g ibv.GIDEntry) bool { return g.Index == path.gid.Index && g.GID == path.gid.GID }
		return r.device == path.spec.device && r.port == path.spec.port && slices.ContainsFunc(r.present, isSameGID)
	})
}

var errPortLost = fmt.Errorf("%w: verbs: the port went down or lost its address", rdma.ErrConnLost)

func newLocalPort(c choice, device ibv.DeviceInfo, port portView, n *nic) localPort {
	p := localPort{numaNode: device.NUMANode, portInfo: portInfo{
		device: device.Name, number: port.number, active: port.attr.State == ibv.PortActive,
		kind: kindExchange, link: port.attr.LinkLayer, speed: port.attr.BitsPerSecond,
	}}
	for _, s := range c.states {
		if s.Device == p.device && (s.Number == 0 || s.Number == p.number) {
			p.state = s.State
		}
	}
	gids := rankGIDs(port.gids, port.attr.LinkLayer)
	if p.usable() {
		i := slices.IndexFunc(c.rails, func(s railSpec) bool { return s.device == p.device && s.port == p.number })
		p.n = n
		p.spec = c.rails[i]
		gids = p.spec.gids
		if p.spec.pkeyIndex < len(p.spec.pkeys) {
			p.pkey = p.spec.pkeys[p.spec.pkeyIndex]
		}
	}
	if device.Transport == ibv.TransportIWARP {
		p.kind = kindCM
		return p
	}
	for _, e := range gids[:min(len(gids), maxGIDChoices)] {
		p.gids = append(p.gids, wireGID{typ: e.Type, gid: e.GID, prefixBits: uint8(e.PrefixBits)})
	}
	return p
}

func infosOf(ports []localPort) []portInfo {
	infos := make([]portInfo, len(ports))
	for i, p := range ports {
		infos[i] = p.portInfo
	}
	return infos
}

// pathParams holds what one end of a rail needs to address the other.
type pathParams struct {
	spec   railSpec
	gid    ibv.GIDEntry // local address
	fabric fabric
}

// entry returns the port's candidate GID that equals g. The zero g, which rdma_cm uses, selects the
// first.
func (s railSpec) entry(g wireGID) (ibv.GIDEntry, bool) {
	for _, e := range s.gids {
		if g.gid.IsZero() || (e.GID == g.gid && e.Type == g.typ) {
			return e, true
		}
	}
	return ibv.GIDEntry{}, false
}
