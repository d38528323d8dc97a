package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// checkRDMA reports the hosts that have an RDMA device, but whose reads do not use it.
func (c *checker) checkRDMA() {
	type client struct {
		name  string
		level Verdict
	}
	faults := map[string][]uint64{}
	var smallPages, idlePorts []uint64
	var firstIdle string
	listed := map[client]int{} // index into report.Reasons
	for _, n := range c.cluster.Nodes {
		status := n.Status.GetRdma()
		if fault := status.GetFault(); fault != "" {
			faults[fault] = append(faults[fault], n.NodeID)
		}
		if ports := status.GetIdlePorts(); len(ports) > 0 {
			idlePorts = append(idlePorts, n.NodeID)
			firstIdle = cmp.Or(firstIdle, fmt.Sprintf("node %d has %d, such as %s", n.NodeID, len(ports), ports[0]))
		}
		if status.GetSmallPages() {
			smallPages = append(smallPages, n.NodeID)
		}
		for _, cl := range status.GetClients() {
			level, cause := Degraded, cl.GetFault()+"; run kvctl doctor on the client's host"
			if !status.GetHasDevice() {
				level, cause = Info, "the node has no RDMA device"
			}
			key := client{cl.GetName(), level}
			if i, ok := listed[key]; ok {
				c.report.Reasons[i].Nodes = slices.Compact(append(c.report.Reasons[i].Nodes, n.NodeID))
				continue
			}
			listed[key] = len(c.report.Reasons)
			c.add(level, ClientWithoutRDMA, []uint64{n.NodeID}, fmt.Sprintf(
				"client %q has an RDMA device, but does not use it to read from node %d: %s", key.name, n.NodeID, cause))
		}
	}
	for _, fault := range slices.Sorted(maps.Keys(faults)) {
		c.add(Degraded, RDMAUnused, faults[fault], fmt.Sprintf(
			"reads from %s do not use the host's RDMA device: %s; run kvctl doctor --local there, "+
				"or accept this by leaving verbs out of --transports", formatNodes(faults[fault]), fault))
	}
	if len(idlePorts) > 0 {
		c.add(Info, IdlePorts, idlePorts, fmt.Sprintf(
			"some active RDMA ports of %s carry no reads; %s", formatNodes(idlePorts), firstIdle))
	}
	if len(smallPages) > 0 {
		c.add(Info, SmallPages, smallPages, fmt.Sprintf(
			"registered memory on %s has small pages, of which some RDMA devices take only a million; "+
				"reserve huge pages, or see docs/operating/rdma.md for other ways", formatNodes(smallPages)))
	}
}
