package verbs

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// portInfo describes one of a host's ports. Hosts list all their ports in PCI order, including
// those that they do not use, so that a port keeps its position when another is down or excluded.
type portInfo struct {
	device   string
	number   int
	deviceID uint32 // see domainNIC.id; valid only for a node's usable port
	state    rdma.PortState
	active   bool // the link is up
	kind     kind
	link     ibv.LinkLayer
	speed    uint64    // bits per second; 0 if unknown
	pkey     uint16    // partition key of a node's queue pairs; 0 unless the link is InfiniBand
	gids     []wireGID // best first; empty for rdma_cm
}

func (p portInfo) usable() bool { return p.state == rdma.PortUsed }

func (p portInfo) String() string { return fmt.Sprintf("%s port %d", p.device, p.number) }

func sameFabric(a, b portInfo) bool { return a.kind == b.kind && a.link == b.link }

// affinity ranks the evidence that two ports are on the same rail. Lower is stronger.
//
// Addresses count only if a netmask puts them in one subnet. A long common prefix means nothing:
// depending on the site, the rail is the second, third or fourth byte of an address.
type affinity int

const (
	sameSubnetAndPosition affinity = iota
	sameSubnetOnly
	samePositionOnly
	unrelated
)

// A portPair is a candidate for a rail: a port of the client and a port of the node.
type portPair struct {
	client, node int // indexes into the hosts' lists of ports
	affinity     affinity
	speed        uint64    // of the slower port
	gids         []gidPair // best first; empty for rdma_cm
	// spare marks a pair that is slower than the others or probably on different rails. It is
	// tried only after failures.
	spare bool
}

// pairPorts returns all pairs of usable, compatible ports, best first. The pairs that are not spare
// have no port in common. Among equally good pairs, those with the lowest rank come first.
func pairPorts(client, node []portInfo, rank func(client, node int) uint64) []portPair {
	usable := func(p portPair) bool {
		c, n := client[p.client], node[p.node]
		return c.usable() && n.usable() && (c.kind == kindCM || len(p.gids) > 0)
	}
	byRank := func(a, b portPair) int { return cmp.Compare(rank(a.client, a.node), rank(b.client, b.node)) }
	var pairs []portPair
	for c := range client {
		for n := range node {
			if sameFabric(client[c], node[n]) {
				pairs = append(pairs, newPortPair(client, node, c, n))
			}
		}
	}
	slices.SortFunc(pairs, func(a, b portPair) int {
		return cmp.Or(cmp.Compare(a.affinity, b.affinity), trueFirst(usable(a), usable(b)), byRank(a, b))
	})

	// Match the ports one to one. Unusable ports take part, so that their partners stay idle
	// instead of being matched across rails.
	clientMatched := make([]bool, len(client))
	nodeMatched := make([]bool, len(node))
	for i, p := range pairs {
		if p.affinity == unrelated || clientMatched[p.client] || nodeMatched[p.node] {
			pairs[i].spare = true
			continue
		}
		clientMatched[p.client] = true
		nodeMatched[p.node] = true
	}
	pairs = slices.DeleteFunc(pairs, func(p portPair) bool { return !usable(p) })

	// A striped batch takes as long as its slowest rail.
	var fastest uint64
	for _, p := range pairs {
		if !p.spare {
			fastest = max(fastest, p.speed)
		}
	}
	for i, p := range pairs {
		pairs[i].spare = p.spare || p.speed < fastest
	}
	slices.SortStableFunc(pairs, func(a, b portPair) int {
		if a.spare || b.spare {
			return trueFirst(!a.spare, !b.spare)
		}
		return byRank(a, b)
	})
	return pairs
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

func newPortPair(client, node []portInfo, c, n int) portPair {
	p := portPair{
		client: c, node: n, speed: min(client[c].speed, node[n].speed),
		gids: gidPairs(client[c].gids, node[n].gids),
	}
	subnet := len(p.gids) > 0 && sameSubnet(p.gids[0].client, p.gids[0].node)
	// A port that is down may have lost its addresses. Assume that it will get matching ones.
	noAddress := len(client[c].gids) == 0 || len(node[n].gids) == 0
	position := samePosition(client, node, c, n)
	switch {
	case position && (subnet || noAddress):
		p.affinity = sameSubnetAndPosition
	case subnet:
		p.affinity = sameSubnetOnly
	case position:
		p.affinity = samePositionOnly
	default:
		p.affinity = unrelated
	}
	return p
}

// samePosition reports whether client[c] and node[n] have the same position among comparable ports
// of their hosts. Cables follow the PCI order on identical hosts, which NCCL also relies on.
func samePosition(client, node []portInfo, c, n int) bool {
	port := client[c]
	among := func(keep func(portInfo) bool) (cs, ns []int) {
		matches := func(p portInfo) bool { return sameFabric(p, port) && keep(p) }
		return indexesOf(client, matches), indexesOf(node, matches)
	}
	cs, ns := among(func(portInfo) bool { return true })
	if !sameLayout(client, node, cs, ns) {
		cs, ns = among(func(p portInfo) bool { return p.active && p.speed == port.speed })
	}
	if len(cs) != len(ns) {
		// The difference may be due to ports that are down, whose speed is unknown.
		cs, ns = among(func(p portInfo) bool { return !p.active || p.speed == port.speed })
	}
	i := slices.Index(cs, c)
	j := slices.Index(ns, n)
	if i < 0 || j < 0 {
		return false
	}
	// If one host has more ports, several of them share a position.
	positions := min(len(cs), len(ns))
	return i%positions == j%positions
}

// sameLayout reports whether the given ports of two hosts have the same speeds in the same order.
// It tolerates ports that are down, and one link that runs below its normal speed.
func sameLayout(client, node []portInfo, cs, ns []int) bool {
	if len(cs) != len(ns) {
		return false
	}
	different := 0
	for i := range cs {
		c, n := client[cs[i]], node[ns[i]]
		if c.active && n.active && c.speed != n.speed {
			different++
		}
	}
	return different <= 1
}

func indexesOf(ports []portInfo, keep func(portInfo) bool) []int {
	var indexes []int
	for i, p := range ports {
		if keep(p) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// gidPair holds the addresses of the two ends of a rail.
type gidPair struct{ client, node wireGID }

// gidPairs returns up to maxGIDChoices compatible pairs: first those within one subnet, then in the
// node's order of preference, then in the client's.
func gidPairs(client, node []wireGID) []gidPair {
	var pairs []gidPair
	for _, n := range node {
		for _, c := range client {
			if compatible(c, n) {
				pairs = append(pairs, gidPair{client: c, node: n})
			}
		}
	}
	slices.SortStableFunc(pairs, func(a, b gidPair) int {
		return trueFirst(sameSubnet(a.client, a.node), sameSubnet(b.client, b.node))
	})
	return pairs[:min(len(pairs), maxGIDChoices)]
}

// compatible reports whether two GIDs have the same protocol, address family and scope.
func compatible(a, b wireGID) bool {
	return a.typ == b.typ && a.gid.Addr().Is4() == b.gid.Addr().Is4() && a.gid.LinkLocal() == b.gid.LinkLocal()
}

// sameSubnet reports whether two GIDs are known to be in one subnet. Link-local addresses are not,
// because every link has the same prefix.
func sameSubnet(a, b wireGID) bool {
	if a.prefixBits == 0 || b.prefixBits == 0 || a.gid.LinkLocal() {
		return false
	}
	return commonBits(a.gid, b.gid) >= int(max(a.prefixBits, b.prefixBits))
}

// describePorts formats the usable ports of a host for error messages.
func describePorts(ports []portInfo) string {
	var parts []string
	for _, p := range ports {
		if !p.usable() {
			continue
		}
		details := []string{fmt.Sprintf("%s via %s", p.link, p.kind)}
		for _, g := range p.gids {
			details = append(details, fmt.Sprintf("%s %s", g.typ, g.gid))
		}
		parts = append(parts, fmt.Sprintf("%s (%s)", p, strings.Join(details, ", ")))
	}
	if len(parts) == 0 {
		return "none"
	}
	return strings.Join(parts, "; ")
}
