package health

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// checkReadsWithoutQuorum reports what nodes serve from state that they cannot confirm.
func (c *checker) checkReadsWithoutQuorum() {
	var namespaces []string
	var unconfirmed []uint64
	var deadlines []int64
	for _, n := range c.cluster.Nodes {
		namespaces = append(namespaces, n.Status.GetReadWithoutQuorum()...)
		if deadline := n.Status.GetTokensTrustedUntilUnixMs(); deadline != 0 {
			unconfirmed = append(unconfirmed, n.NodeID)
			deadlines = append(deadlines, deadline)
		}
	}
	// Both are consequences of a problem that has its own reason, or of a short election.
	if len(namespaces) > 0 {
		slices.Sort(namespaces)
		c.add(Info, ReadWithoutQuorum, nil, fmt.Sprintf(
			"clients that reach no quorum read %s at the newest revisions and tags that the nodes know; "+
				"tags and new revisions wait for a quorum", strings.Join(slices.Compact(namespaces), ", ")))
	}
	if len(unconfirmed) > 0 {
		c.add(Info, ReadWithoutQuorum, unconfirmed, fmt.Sprintf(
			"no revocation can reach %s, which will not accept tokens after %s; restore the servers' quorum before then",
			formatNodes(unconfirmed), time.UnixMilli(slices.Min(deadlines)).UTC().Format(time.RFC3339)))
	}
}
