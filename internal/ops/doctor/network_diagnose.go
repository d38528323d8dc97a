package doctor

import (
	"fmt"
	"slices"
	"strings"
)

const (
	transportShm   = "shm"
	transportVerbs = "verbs"
	transportTCP   = "tcp"
)

// expectedShare is the fraction of its link speed that a healthy RDMA path reaches. Packet headers
// alone cost up to a tenth.
const expectedShare = 0.75

// A cause explains why a path falls short.
type cause struct {
	level   Level
	message string
	remedy  string
}

func problem(message, remedy string) cause { return cause{Problem, message, remedy} }

func notice(message, remedy string) cause { return cause{Notice, message, remedy} }

// network adds the findings for the measurements. Paths with the same cause share one
// finding, so that a large cluster yields a short list.
func (out *findings) network(r *Network) {
	var causes []cause
	paths := map[cause][]*Measurement{}
	for i := range r.Results {
		result := &r.Results[i]
		for _, c := range r.explain(result) {
			if paths[c] == nil {
				causes = append(causes, c)
			}
			paths[c] = append(paths[c], result)
		}
	}
	for _, c := range causes {
		out.add(c.level, describePaths(paths[c]), c.remedy, "%s", c.message)
	}
	if r.SkippedNodes > 0 {
		out.add(Notice, "network", "name the nodes to measure with kvctl bench --nodes",
			"to save time, the paths to %d of the nodes were not measured", r.SkippedNodes)
	}
}

// explain returns what the user should know about one measurement.
func (r *Network) explain(result *Measurement) []cause {
	if result.Error != "" {
		return []cause{r.explainFailure(result)}
	}
	var causes []cause
	if result.Transport == transportShm || result.Transport == transportTCP {
		causes = append(causes, r.explainTransport(result))
	}
	if result.DataBytes == 0 {
		message := "bandwidth was not measured, because the namespace has no memory on the node"
		return append(causes, notice(message, "use -n with a namespace that holds data on this node"))
	}
	if result.Counters.sum(linkErrorCounters) > 0 {
		return append(causes, problem("the link corrupted packets or went down during the measurement",
			"check the cable, transceiver and switch port"))
	}
	share, known := result.linkShare()
	switch {
	case len(result.Rails) == 0:
	case r.anyPort(result, func(p Port) bool { return p.Software }):
		causes = append(causes, notice("the device is emulated in software, so the CPU limits its speed",
			"use it for testing only; TCP is faster"))
	case known && share < expectedShare:
		c := r.explainShortfall(result)
		c.message = fmt.Sprintf("bandwidth is below %.0f%% of the link speed; likely cause: %s", 100*expectedShare, c.message)
		causes = append(causes, c)
	case result.BufferError != "":
		causes = append(causes, notice(unregisteredMessage, unregisteredRemedy))
	}
	return causes
}

const (
	unregisteredMessage = "the client could not register its buffers, so it copies all data"
	unregisteredRemedy  = "raise the memlock limit (ulimit -l) of the client"
)

func (r *Network) explainFailure(result *Measurement) cause {
	if result.Port != "" &&
		r.any(func(o *Measurement) bool { return o.NodeID == result.NodeID && len(o.Rails) > 0 && o.Error == "" }) {
		return problem("the rail does not work, although another rail reaches the node",
			"check the link state, address, route and MTU at both ends; see the error under NETWORK")
	}
	return problem("READs failed", "see the error under NETWORK, and run kvctl cluster health")
}

// explainTransport describes a path that does not use RDMA.
func (r *Network) explainTransport(result *Measurement) cause {
	switch {
	case result.Transport == transportShm:
		return notice(
			"the node is on this host, so clients read it through shared memory; no network was measured",
			"run kvctl bench on another host to measure the network")
	case len(r.Ports) > 0:
		return problem("clients read over TCP although this host has an RDMA device",
			"kvctl doctor shows under CLUSTER why RDMA is not used")
	case result.Counters.sum(retransmissionCounters) > 0:
		return notice("measured over TCP, not RDMA, and TCP on this host saw lost or reordered segments",
			"if the bandwidth is too low, check the switch for drops")
	}
	return notice("measured over TCP, not RDMA; one connection is limited by a CPU core at each end",
		"several client processes together reach more; kvctl doctor shows whether this host can use RDMA")
}

// explainShortfall returns the most likely reason why an RDMA path is slow. It prefers direct
// evidence to comparisons with other paths.
func (r *Network) explainShortfall(result *Measurement) cause {
	railSpeed := result.LinkBitsPerSecond / uint64(len(result.Rails))
	switch {
	case result.BufferError != "":
		return problem(unregisteredMessage, unregisteredRemedy)
	case result.Counters.receivedBytes() > result.ReceivedBytes*5/4:
		return notice("other traffic shares the port", "measure again while no job runs on this host")
	case result.Counters.sum(retransmissionCounters) > 0:
		return problem("packets were lost and retransmitted",
			"on RoCE, check that the nodes' --rdma-traffic-class selects the lossless queue and that PFC "+
				"or ECN is enabled on every switch")
	case result.Counters.sum(congestionCounters) > 0:
		return problem("the network is congested", "look for an oversubscribed uplink, or for rails that cross the spine")
	case r.anyPort(result, func(p Port) bool { return p.PCIeBitsPerSecond > 0 && p.PCIeBitsPerSecond < railSpeed*9/10 }):
		return problem("the device's PCIe link is slower than its port",
			"compare LnkSta with LnkCap in lspci -vv, and check the slot")
	case r.anyPort(result, func(p Port) bool { return p.MTU < 1024 }):
		return problem("the port's MTU is small", "raise the MTU of the interface and the switches to at least 4200")
	case result.Port == "" && r.portsReachLinkSpeed(result):
		return notice("each rail reaches its speed alone, so one process or this host's memory limits their sum",
			"a job with one process per GPU uses the rails in parallel")
	case r.any(func(o *Measurement) bool { return o.Port == result.Port && fast(o) }):
		return problem("the node or its link, because the same path is fast to other nodes",
			"run kvctl doctor --local on the node, and check its PCIe link, huge pages and load")
	case r.any(func(o *Measurement) bool { return o.NodeID == result.NodeID && fast(o) }):
		return problem("this rail, because other rails are fast to the same node",
			"check the rail's switch, and the NUMA node of its devices")
	}
	return problem("a host setting, because no counter shows a network fault",
		"check IOMMU passthrough, PCIe ACS and relaxed ordering on both hosts and the pause counters in ethtool -S, "+
			"and compare with ib_read_bw")
}

func fast(r *Measurement) bool {
	share, _ := r.linkShare()
	return share >= expectedShare
}

func (r *Network) any(match func(*Measurement) bool) bool {
	return slices.ContainsFunc(r.Results, func(result Measurement) bool { return match(&result) })
}

// anyPort reports whether a local port of the result's rails matches.
func (r *Network) anyPort(result *Measurement, match func(Port) bool) bool {
	for _, rail := range result.Rails {
		for _, p := range r.Ports {
			if p.Device == rail.Device && p.Number == rail.Port && match(p) {
				return true
			}
		}
	}
	return false
}

// portsReachLinkSpeed reports whether each of the result's rails was fast when measured alone.
func (r *Network) portsReachLinkSpeed(result *Measurement) bool {
	for _, rail := range result.Rails {
		port := portName(rail.Device, rail.Port)
		if !r.any(func(o *Measurement) bool { return o.NodeID == result.NodeID && o.Port == port && fast(o) }) {
			return false
		}
	}
	return true
}

// describePaths names the nodes and ports of some results, such as "nodes 1, 2 via mlx5_0:1".
func describePaths(results []*Measurement) string {
	var nodes, ports []string
	for _, r := range results {
		if id := fmt.Sprint(r.NodeID); !slices.Contains(nodes, id) {
			nodes = append(nodes, id)
		}
		if r.Port != "" && !slices.Contains(ports, r.Port) {
			ports = append(ports, r.Port)
		}
	}
	const maxListed = 8
	text := "nodes " + strings.Join(nodes, ", ")
	switch {
	case len(nodes) == 1:
		text = "node " + nodes[0]
	case len(nodes) > maxListed:
		text = fmt.Sprintf("%d nodes", len(nodes))
	}
	if len(ports) > 0 {
		text += " via " + strings.Join(ports, ", ")
	}
	return text
}
