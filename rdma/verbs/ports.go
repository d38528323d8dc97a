package verbs

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// localPort is a port of this host. n and spec are set only if the port is usable.
type localPort struct {
	portInfo
	numaNode int
	n        *nic
	spec     railSpec
}

// listPorts returns the ports of the given devices in PCI order. The open function returns a
// device's nic, or nil if it is not in use.
func listPorts(views []deviceView, open func(device string) *nic) []localPort {
	views = slices.SortedFunc(slices.Values(views), func(a, b deviceView) int {
		// Software devices have no PCI address. Comparing lengths puts rxe2 before rxe10.
		return cmp.Or(
			cmp.Compare(a.info.PCIAddress, b.info.PCIAddress),
			cmp.Compare(len(a.info.Name), len(b.info.Name)),
			cmp.Compare(a.info.Name, b.info.Name))
	})
	var ports []localPort
	for _, v := range views {
		if v.info.Unusable != "" {
			continue
		}
		for _, port := range v.ports {
			ports = append(ports, newLocalPort(v.info, port, open(v.info.Name)))
		}
	}
	return ports[:min(len(ports), maxPorts)]
}

func newLocalPort(device ibv.DeviceInfo, port portView, n *nic) localPort {
	p := localPort{numaNode: device.NUMANode, portInfo: portInfo{
		device: device.Name, number: port.number, active: port.attr.State == ibv.PortActive,
		kind: kindExchange, link: port.attr.LinkLayer, speed: port.attr.BitsPerSecond,
	}}
	gids := rankGIDs(port.gids, port.attr.LinkLayer)
	if spec, ok := n.spec(port.number); ok {
		p.n = n
		p.spec = spec
		p.instance = n.instance
		gids = spec.gids
		if spec.pkeyIndex < len(spec.pkeys) {
			p.pkey = spec.pkeys[spec.pkeyIndex]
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
