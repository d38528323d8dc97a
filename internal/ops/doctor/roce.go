package doctor

import (
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

var addressFamilies = []string{"ipv4", "ipv6"}

func (s hostView) neighborLimits() map[string]int {
	limits := map[string]int{}
	for _, family := range addressFamilies {
		if limit, err := strconv.Atoi(s.text(path.Join("proc/sys/net", family, "neigh/default/gc_thresh3"))); err == nil {
			limits[family] = limit
		}
	}
	return limits
}

// trafficClasses returns the classes other than zero that NCCL and the kernel's connection manager use.
func (s hostView) trafficClasses() []TrafficClass {
	var classes []TrafficClass
	add := func(setting, text string) {
		if value, _ := strconv.Atoi(strings.TrimSpace(text)); value > 0 {
			classes = append(classes, TrafficClass{setting, value})
		}
	}
	add("NCCL_IB_TC", s.env("NCCL_IB_TC"))
	for line := range strings.Lines(s.text("etc/nccl.conf")) {
		if text, ok := strings.CutPrefix(line, "NCCL_IB_TC="); ok {
			add("NCCL_IB_TC in /etc/nccl.conf", text)
		}
	}
	files, _ := fs.Glob(s.root, "sys/kernel/config/rdma_cm/*/ports/*/default_roce_tos") // the pattern is valid
	for _, name := range files {
		add("/"+name, s.text(name))
	}
	return classes
}

// An ethernetPort is a port in use that reaches its peers by their IP addresses.
type ethernetPort struct {
	device string
	number int
	family string
	roce   bool
}

func ethernetPorts(v verbs.Report) []ethernetPort {
	var ports []ethernetPort
	for _, d := range v.Devices {
		for _, p := range d.Ports {
			if !p.Used || p.LinkLayer != "Ethernet" {
				continue
			}
			port := ethernetPort{device: d.Name, number: p.Number, family: "ipv4", roce: d.Transport != "iwarp"}
			if i := slices.IndexFunc(p.GIDs, func(g verbs.GID) bool { return g.Used }); i >= 0 && port.roce {
				if address, err := netip.ParseAddr(p.GIDs[i].Address); err == nil && address.Unmap().Is6() {
					port.family = "ipv6"
				}
			}
			ports = append(ports, port)
		}
	}
	return ports
}

// plannedHosts is the size of a cluster that the neighbor table of a host should allow in any case.
const plannedHosts = 256

// neighbors checks that Linux's neighbor table has room for the cluster. On flat networks it needs an entry
// for each other host and port, and one for the host's gRPC address. All interfaces share the table.
func (out *findings) neighbors(r *Report) {
	hosts := map[string]bool{}
	if r.Cluster != nil {
		for _, n := range r.Cluster.Nodes {
			host, _, _ := net.SplitHostPort(n.Address)
			hosts[host] = true
		}
	}
	ports := map[string]int{}
	for _, p := range ethernetPorts(r.RDMA) {
		ports[p.family]++
	}
	for _, family := range addressFamilies {
		limit, known := r.Host.NeighborLimits[family]
		perHost := ports[family] + 1
		wanted := max(len(hosts), plannedHosts) * perHost
		if !known || ports[family] == 0 || limit >= wanted {
			continue
		}
		// The table also holds the neighbors of other programs, so a nearly full one is a problem too.
		level := Notice
		if 10*len(hosts)*perHost > 9*limit {
			level = Problem
		}
		advice := fmt.Sprintf("unless the networks are routed, run sysctl -w net.%s.neigh.default.gc_thresh3=%d on each host",
			family, 2*wanted)
		out.add(level, "neighbors", advice,
			"the neighbor table has %d entries, so with %d RDMA ports on each host, connections fail beyond %d hosts",
			limit, ports[family], limit/perHost)
	}
}

// trafficClass checks the class of kvd's RoCE packets. A switch usually applies flow control to one
// class only, which the host's other programs then have too.
func (out *findings) trafficClass(r *Report, req Requirements) {
	for _, class := range usedTrafficClasses(r, req) {
		// The two lowest bits belong to ECN.
		matches := func(other TrafficClass) bool { return other.Value>>2 == class>>2 }
		switch others := r.Host.TrafficClasses; {
		case slices.ContainsFunc(others, matches):
		case len(others) > 0:
			out.add(Notice, "RoCE", fmt.Sprint("start the nodes with --rdma-traffic-class ", others[0].Value),
				"kvd's packets have traffic class %d, but %s is %d", class, others[0].Setting, others[0].Value)
		case class == 0:
			out.add(Notice, "RoCE", "if the switches have a class for RoCE, start the nodes with --rdma-traffic-class",
				"kvd's packets have traffic class 0, which usually has no flow control")
		}
	}
}

// usedTrafficClasses returns the classes that nodes have chosen for this host's RoCE ports, if any is known.
func usedTrafficClasses(r *Report, req Requirements) []int {
	var classes []int
	for _, port := range ethernetPorts(r.RDMA) {
		if !port.roce {
			continue
		}
		if req.TrafficClass != nil {
			classes = append(classes, *req.TrafficClass)
		}
		for _, rail := range r.Cluster.rails() {
			if rail.Device == port.device && rail.Port == port.number {
				classes = append(classes, rail.TrafficClass)
			}
		}
	}
	slices.Sort(classes)
	return slices.Compact(classes)
}

// rails returns the working rails to all nodes. c may be nil.
func (c *Cluster) rails() []rdma.Rail {
	if c == nil {
		return nil
	}
	var all []rdma.Rail
	for _, n := range c.Nodes {
		for _, p := range n.Paths {
			all = append(all, p.Rails...)
		}
	}
	return all
}
