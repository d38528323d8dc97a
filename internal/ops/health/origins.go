package health

import (
	"fmt"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// checkOrigins reports the origins that nodes cannot use. The cluster is only degraded even if no node
// can, because cached data and other namespaces remain available.
func (c *checker) checkOrigins() {
	type group struct {
		fault *kvdv1.OriginFault // the one that has lasted longest
		nodes []uint64
	}
	groups := map[string]*group{} // by namespace
	for _, n := range c.cluster.Nodes {
		for _, f := range n.Status.GetOriginFaults() {
			if f.GetPartial() {
				c.add(Degraded, OriginFailing, []uint64{n.NodeID},
					fmt.Sprintf("%s refuses requests of node %d, so saving or restoring there would fail: %s",
						f.GetOrigin(), n.NodeID, f.GetCause()))
				continue
			}
			g := groups[f.GetNamespace()]
			if g == nil {
				g = &group{fault: f}
				groups[f.GetNamespace()] = g
			}
			if f.GetDurationMs() > g.fault.GetDurationMs() {
				g.fault = f
			}
			g.nodes = append(g.nodes, n.NodeID)
		}
	}
	for _, namespace := range slices.Sorted(maps.Keys(groups)) {
		g := groups[namespace]
		slices.Sort(g.nodes)
		effect := "clients turn to other nodes"
		if len(g.nodes) == c.report.Reachable {
			effect = "only cached objects can be read"
		}
		c.add(Degraded, OriginFailing, g.nodes,
			fmt.Sprintf("origin %s has been failing on %s for %s, so %s: %s",
				g.fault.GetOrigin(), formatNodes(g.nodes),
				formatDuration(time.Duration(g.fault.GetDurationMs())*time.Millisecond), effect, g.fault.GetCause()))
	}
}
