package placement

import "cmp"

// spread measures how a replica set is distributed over failure domains.
type spread struct {
	zones, racks, hosts             int // number of distinct domains
	zonePairs, rackPairs, hostPairs int // pairs of replicas that share a domain
}

// compare returns a negative number if spread a is worse than spread b. Both must describe the same
// number of replicas.
func (a spread) compare(b spread) int {
	// More distinct zones, then racks, then hosts are better, and then fewer pairs that share one.
	return cmp.Or(a.zones-b.zones, a.racks-b.racks, a.hosts-b.hosts,
		b.zonePairs-a.zonePairs, b.rackPairs-a.rackPairs, b.hostPairs-a.hostPairs)
}

// spreadOf returns the spread over failure domains that a set of node indexes would have after one
// change. The "without" argument is the node to remove, and "with" is the node to add. Either may
// be -1 for none.
func (s *state) spreadOf(set []int, without, with int) spread {
	var out spread
	// member returns set[i], or -1 if that node is being removed. Index len(set) is the added node.
	member := func(i int) int {
		switch {
		case i == len(set):
			return with
		case set[i] == without:
			return -1
		}
		return set[i]
	}
	for i := 0; i <= len(set); i++ {
		n := member(i)
		if n < 0 {
			continue
		}
		// These variables say whether n is the first member of the set in its zone, rack and host.
		zone := true
		rack := true
		host := true
		for j := 0; j < i; j++ {
			m := member(j)
			if m < 0 {
				continue
			}
			a, b := &s.nodes[n], &s.nodes[m]
			if a.zone == b.zone {
				zone = false
				out.zonePairs++
			}
			if a.rack == b.rack {
				rack = false
				out.rackPairs++
			}
			if a.host == b.host {
				host = false
				out.hostPairs++
			}
		}
		if zone {
			out.zones++
		}
		if rack {
			out.racks++
		}
		if host {
			out.hosts++
		}
	}
	return out
}
