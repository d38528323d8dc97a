package meta

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Partners
//
// The first copy of a large written value goes to a node on the writer's host, and the second to
// that node's partner. A checkpoint has pieces on all hosts, so if second copies were placed at
// random, almost any two node failures would lose a piece. With fixed partners, only the failure of
// a node and its partner does (Cidon et al., "Copysets", USENIX ATC 2013).
//
// Partners should be in different zones, but a few small servers cannot take the copies of many GPU
// hosts. Cache nodes therefore pair with cache nodes and servers with servers, one to one, and as
// few pairs as that allows share a zone, a rack or a host.
//
// Until its upload, a piece stays with the pair that received it, so each new pair is another
// combination of failures that loses data. A function of the current nodes alone cannot both keep
// the pairs stable and separate them as far as possible. The pairs are therefore stored in the
// registry, and each change of the registry repairs them (repairPairs):
//
//  1. The nodes that have joined, or lost the other node of their pair, pair with each other.
//  2. A new pair exchanges nodes with another pair if that separates them better. The two pairs
//     that result are new in turn.
//
// Failure domains are nested. So if no exchange helps, then a domain that contains a pair has a
// node of every other pair too, and no pairing could have fewer pairs inside it. One node changes
// that optimum by at most one pair per level, which bounds the number of exchanges.
//
// [Partners] derives the exceptions from the pairs: the odd node of a role, nodes that have nobody
// of their role on another host, and servers with drives to spare.

// SharedDomains returns how many of zone, rack and host two nodes have in common.
func SharedDomains(a, b *kvdv1.NodeRecord) int {
	switch {
	case SameHost(a, b):
		return 3
	case a.GetZone() != b.GetZone():
		return 0
	case a.GetRack() != b.GetRack():
		return 1
	}
	return 2
}

// SameHost reports whether two nodes are known to be on one host.
func SameHost(a, b *kvdv1.NodeRecord) bool {
	return a == b ||
		(a.GetHost() != "" && a.GetHost() == b.GetHost() && a.GetRack() == b.GetRack() && a.GetZone() == b.GetZone())
}

// Leaving reports whether a node is being decommissioned or drained, so that its data must move to
// other nodes.
func Leaving(n *kvdv1.NodeRecord) bool {
	return n.GetState() == Decommissioning || (n.GetState() == Draining && !n.GetLeadersOnly())
}

// needsPartner reports whether a node has joined and is to stay.
func needsPartner(n *kvdv1.NodeRecord) bool {
	return n.GetState() != Joining && n.GetState() != Removed && n.GetReplacedBy() == 0 && !Leaving(n)
}

// A pair is two nodes of one role. The second is nil for the odd node of that role.
type pair [2]*kvdv1.NodeRecord

// cost is higher the more likely the two nodes are to fail together. The values make one pair
// within a zone better than two, and two within a rack better than one within a host.
func (p pair) cost() int {
	if p[0] == nil || p[1] == nil {
		return 0
	}
	return [...]int{0, 3, 4, 9}[SharedDomains(p[0], p[1])]
}

// newPair returns the pair of a and b, of which one may be nil, in order of their IDs.
func newPair(a, b *kvdv1.NodeRecord) pair {
	if a == nil || (b != nil && b.GetNodeId() < a.GetNodeId()) {
		return pair{b, a}
	}
	return pair{a, b}
}

// byRole returns the servers and the cache nodes that need partners.
func byRole(nodes []*kvdv1.NodeRecord) (servers, caches []*kvdv1.NodeRecord) {
	for _, n := range nodes {
		switch {
		case !needsPartner(n):
		case IsCache(n):
			caches = append(caches, n)
		default:
			servers = append(servers, n)
		}
	}
	return servers, caches
}

// pairUp divides nodes of one role into pairs. It starts from those that the records name.
func pairUp(nodes []*kvdv1.NodeRecord) []pair {
	byID := map[uint64]*kvdv1.NodeRecord{}
	for _, n := range nodes {
		byID[n.GetNodeId()] = n
	}
	var pairs []pair
	var unpaired []*kvdv1.NodeRecord
	for _, n := range nodes {
		switch other := byID[n.GetPairedWith()]; {
		case other.GetPairedWith() != n.GetNodeId():
			unpaired = append(unpaired, n)
		case n.GetNodeId() < other.GetNodeId():
			pairs = append(pairs, pair{n, other})
		}
	}

	// Pairing the two halves of this order leaves little to exchange.
	slices.SortFunc(unpaired, func(a, b *kvdv1.NodeRecord) int {
		return cmp.Or(cmp.Compare(a.GetZone(), b.GetZone()), cmp.Compare(a.GetRack(), b.GetRack()),
			cmp.Compare(a.GetHost(), b.GetHost()), cmp.Compare(a.GetNodeId(), b.GetNodeId()))
	})
	if len(unpaired)%2 == 1 {
		unpaired = append(unpaired, nil)
	}
	var unchecked []int // the indexes of the new pairs
	half := len(unpaired) / 2
	for i := range half {
		unchecked = append(unchecked, len(pairs))
		pairs = append(pairs, newPair(unpaired[i], unpaired[i+half]))
	}

	// Every exchange lowers the total cost, so this loop ends.
	for len(unchecked) > 0 {
		i := unchecked[0]
		unchecked = unchecked[1:]
		if j, ok := exchange(pairs, i); ok {
			unchecked = append(unchecked, i, j)
		}
	}
	return pairs
}

// exchange makes the exchange of nodes between pairs[i] and another pair that lowers their cost the
// most, and returns the index of that pair. It returns false if none lowers the cost.
func exchange(pairs []pair, i int) (other int, ok bool) {
	p := pairs[i]
	var best [2]pair
	bestGain := 0
	for j, q := range pairs {
		if j == i {
			continue
		}
		for side := range q {
			first := newPair(p[0], q[side])
			second := newPair(p[1], q[1-side])
			if gain := p.cost() + q.cost() - first.cost() - second.cost(); gain > bestGain {
				best = [2]pair{first, second}
				bestGain = gain
				other = j
			}
		}
	}
	if bestGain == 0 {
		return 0, false
	}
	pairs[i], pairs[other] = best[0], best[1]
	return other, true
}

// repairPairs replaces those of the records whose PairedWith must change, and returns the new
// records. It is part of the state machine, and so deterministic.
func repairPairs(nodes []*kvdv1.NodeRecord) (changed []*kvdv1.NodeRecord) {
	servers, caches := byRole(nodes)
	pairedWith := map[uint64]uint64{}
	for _, p := range append(pairUp(servers), pairUp(caches)...) {
		if p[1] != nil {
			pairedWith[p[0].GetNodeId()] = p[1].GetNodeId()
			pairedWith[p[1].GetNodeId()] = p[0].GetNodeId()
		}
	}
	for i, n := range nodes {
		if want := pairedWith[n.GetNodeId()]; n.GetPairedWith() != want {
			nodes[i] = proto.CloneOf(n)
			nodes[i].PairedWith = want
			changed = append(changed, nodes[i])
		}
	}
	return changed
}

// Partners returns, by node ID, the node that should store the second copy of what is written to
// each node. It omits the nodes that are joining or leaving, and a node that is alone. The records
// must be sorted by node ID.
func Partners(nodes []*kvdv1.NodeRecord) map[uint64]*kvdv1.NodeRecord {
	servers, caches := byRole(nodes)
	partners := partnersInRole(servers)
	maps.Copy(partners, partnersInRole(caches))

	// Another host matters more than the role, or than an even load.
	all := slices.Concat(servers, caches)
	for _, n := range all {
		current := partners[n.GetNodeId()]
		if current != nil && !SameHost(n, current) {
			continue
		}
		if other := substitute(n, all); other != nil && (current == nil || !SameHost(n, other)) {
			partners[n.GetNodeId()] = other
		}
	}

	// A server whose pieces cannot fill its log's drive takes one cache node's copies out of their zone.
	for _, server := range servers {
		if !server.GetHasWriteDir() {
			continue
		}
		exposed := slices.DeleteFunc(slices.Clone(caches), func(n *kvdv1.NodeRecord) bool {
			return partners[n.GetNodeId()].GetZone() != n.GetZone() || server.GetZone() == n.GetZone()
		})
		if len(exposed) > 0 {
			n := slices.MinFunc(exposed, func(a, b *kvdv1.NodeRecord) int { return compareHashes(server, a, b) })
			partners[n.GetNodeId()] = server
		}
	}
	return partners
}

// partnersInRole returns the partners that follow from the pairs among the nodes of one role. The
// odd node forms a cycle with the pair that suits it best, so that every node is still the partner
// of exactly one other.
func partnersInRole(nodes []*kvdv1.NodeRecord) map[uint64]*kvdv1.NodeRecord {
	partners := map[uint64]*kvdv1.NodeRecord{}
	var odd *kvdv1.NodeRecord
	var pairs []pair
	for _, p := range pairUp(nodes) {
		if p[1] == nil {
			odd = p[0]
			continue
		}
		pairs = append(pairs, p)
		partners[p[0].GetNodeId()] = p[1]
		partners[p[1].GetNodeId()] = p[0]
	}
	if odd == nil || len(pairs) == 0 {
		return partners
	}
	added := func(p pair) int { return pair{p[0], odd}.cost() + pair{odd, p[1]}.cost() - p.cost() }
	best := slices.MinFunc(pairs, func(p, q pair) int {
		return cmp.Or(cmp.Compare(added(p), added(q)), cmp.Compare(p[0].GetNodeId(), q[0].GetNodeId()))
	})
	partners[best[0].GetNodeId()] = odd
	partners[odd.GetNodeId()] = best[1]
	return partners
}

// substitute returns the best partner for n among all nodes, or nil if there is no other node.
func substitute(n *kvdv1.NodeRecord, all []*kvdv1.NodeRecord) *kvdv1.NodeRecord {
	others := slices.DeleteFunc(slices.Clone(all), func(other *kvdv1.NodeRecord) bool { return other == n })
	if len(others) == 0 {
		return nil
	}
	unsuitability := func(other *kvdv1.NodeRecord) int {
		switch {
		case SameHost(n, other):
			return 2
		case IsCache(n) != IsCache(other):
			return 1
		}
		return 0
	}
	return slices.MinFunc(others, func(a, b *kvdv1.NodeRecord) int {
		return cmp.Or(cmp.Compare(unsuitability(a), unsuitability(b)),
			cmp.Compare(SharedDomains(n, a), SharedDomains(n, b)), compareHashes(n, a, b))
	})
}

// compareHashes orders a and b by rendezvous hashing, so that what n chooses rarely changes when
// other nodes come and go.
func compareHashes(n, a, b *kvdv1.NodeRecord) int {
	hash := func(other *kvdv1.NodeRecord) uint64 {
		return layout.ValueSum(binary.BigEndian.AppendUint64(nodeKey(n.GetNodeId()), other.GetNodeId()))
	}
	return cmp.Compare(hash(a), hash(b))
}

// CountPairs describes the distinct pairs of a node and its partner.
func CountPairs(nodes []*kvdv1.NodeRecord) *kvdv1.PairCounts {
	partners := Partners(nodes)
	pairs := map[pair]bool{}
	for _, n := range nodes {
		if partner := partners[n.GetNodeId()]; partner != nil {
			pairs[newPair(n, partner)] = true
		}
	}
	counts := &kvdv1.PairCounts{Total: uint32(len(pairs))}
	for p := range pairs {
		if SharedDomains(p[0], p[1]) > 0 {
			counts.SameZone++
		}
		if SameHost(p[0], p[1]) {
			counts.SameHost++
		}
	}
	return counts
}
