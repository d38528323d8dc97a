package nemesis

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/jepsen/env"
)

func hostOf(node uint64) string { return fmt.Sprintf("n%d", node) }

// partition cuts both directions between two groups of nodes.
func partition(a, b []uint64) []env.Cut {
	var cuts []env.Cut
	for _, x := range a {
		for _, y := range b {
			cuts = append(cuts, env.Cut{From: hostOf(x), To: hostOf(y)}, env.Cut{From: hostOf(y), To: hostOf(x)})
		}
	}
	return cuts
}

// halves splits the nodes in two, with the smaller half first.
func halves(order []uint64) []env.Cut {
	k := len(order) / 2
	return partition(order[:k], order[k:])
}

// bridge splits the nodes in two, except that the last node reaches both sides.
func bridge(order []uint64) []env.Cut {
	last := len(order) - 1
	k := last / 2
	return partition(order[:k], order[k:last])
}

// ring arranges the nodes in a circle and lets each receive from a different majority: itself and
// the nodes that follow it.
func ring(order []uint64) []env.Cut {
	n := len(order)
	var cuts []env.Cut
	for i, to := range order {
		for d := n/2 + 1; d < n; d++ {
			cuts = append(cuts, env.Cut{From: hostOf(order[(i+d)%n]), To: hostOf(to)})
		}
	}
	return cuts
}

// oneWay drops a node's incoming packets in mode 1, and its outgoing packets otherwise.
func oneWay(node uint64, order []uint64, mode int) []env.Cut {
	var cuts []env.Cut
	for _, other := range others(node, order) {
		c := env.Cut{From: hostOf(node), To: hostOf(other)}
		if mode == 1 {
			c.From, c.To = c.To, c.From
		}
		cuts = append(cuts, c)
	}
	return cuts
}

// others returns the given list of node IDs with one node left out.
func others(node uint64, order []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(order), func(o uint64) bool { return o == node })
}

// fromClients cuts clients off from a node. Mode 0 blocks both directions, mode 1 only requests,
// and mode 2 only responses. The seed decides whether this affects the first client host or all of
// them.
func fromClients(node uint64, clients []string, mode int, seed uint64) []env.Cut {
	if seed%2 == 0 && len(clients) > 1 {
		clients = clients[:1]
	}
	var cuts []env.Cut
	for _, c := range clients {
		if mode != 2 {
			cuts = append(cuts, env.Cut{From: c, To: hostOf(node)})
		}
		if mode != 1 {
			cuts = append(cuts, env.Cut{From: hostOf(node), To: c})
		}
	}
	return cuts
}
