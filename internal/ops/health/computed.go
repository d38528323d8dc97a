package health

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// checkComputedValues reports the nodes whose computed values are missing. Such a value has only one copy, so unlike
// any other, it depends on a single node.
func (c *checker) checkComputedValues() {
	if !slices.ContainsFunc(c.cluster.Nodes, func(n admin.NodeReport) bool { return n.Evicts }) {
		return
	}
	var absent []uint64
	for _, n := range c.cluster.Nodes {
		// Jobs can still read from a server that only this host cannot reach.
		isDown := c.isAway(n) || !c.members[n.NodeID].GetLive()
		if n.NodeID != 0 && n.Err != nil && isDown {
			absent = append(absent, n.NodeID)
		}
	}
	if len(absent) > 0 {
		c.add(Info, ComputedValuesMissing, absent, fmt.Sprintf(
			"the computed values on %s are missing, and will be computed again when jobs need them; "+
				"expect more misses in the namespaces that evict", formatNodes(absent)))
	}
}
