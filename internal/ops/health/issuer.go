package health

import "fmt"

// checkIssuer reports the nodes that would not learn of a new key for the tokens of service accounts.
func (c *checker) checkIssuer() {
	var nodes []uint64
	var fault string
	for _, n := range c.cluster.Nodes {
		if f := n.Status.GetIssuerFault(); f != "" {
			nodes = append(nodes, n.NodeID)
			fault = f
		}
	}
	if len(nodes) > 0 {
		c.add(Degraded, IssuerUnreachable, nodes, fmt.Sprintf(
			"%s cannot fetch the keys of Kubernetes, so only service accounts with a known key are accepted: %s; "+
				"check --auth-kubernetes and the way to the API server", formatNodes(nodes), fault))
	}
}
