package doctor

import (
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// diagnose derives findings from the collected facts, with problems first. It performs no I/O.
func diagnose(r *Report, req Requirements) []Finding {
	var out findings
	out.devices(r.Host, r.RDMA, req)
	if r.RDMA.Usable {
		out.ports(r.Host, r.RDMA)
		out.ordering(r.RDMA)
		out.memlock(r.RDMA, req)
		out.hugePages(r.Host, req)
		out.neighbors(r)
		out.trafficClass(r, req)
	}
	out.arena(r.Host, req)
	if r.Cluster != nil {
		out.cluster(r.Host, r.RDMA, r.Cluster, req)
	}
	if r.Network != nil {
		out.network(r.Network)
	}
	if r.Bench != nil {
		out.bench(r.Bench, req)
	}
	slices.SortStableFunc(out, func(a, b Finding) int { return rank[a.Level] - rank[b.Level] })
	return out
}

var rank = map[Level]int{Problem: 0, Notice: 1}

type findings []Finding

func (out *findings) add(level Level, area, advice, message string, args ...any) {
	*out = append(*out, Finding{Level: level, Area: area, Message: fmt.Sprintf(message, args...), Remedy: advice})
}

// hasDevice reports whether the kernel has an RDMA device, usable or not.
func hasDevice(h Host, v verbs.Report) bool { return len(h.Devices) > 0 || len(v.Devices) > 0 }

// devices reports why RDMA is unusable. It stops at the first cause, because later checks would
// only report its symptoms.
func (out *findings) devices(h Host, v verbs.Report, req Requirements) {
	if v.Usable {
		for _, p := range v.Problems {
			out.add(Problem, "devices",
				"correct the KVD_RDMA_* variables, the node's --rdma-* flags or the device configuration", "%s", p)
		}
		return
	}
	if !hasDevice(h, v) {
		out.noDevice(h, req)
		return
	}
	names := strings.Join(deviceNames(h, v), ", ")
	switch {
	case !builtWithVerbs(v):
		out.add(Problem, "libraries", verbs.BuildRemedy,
			"this host has %s, but this program cannot use it: %s", names, v.Build)
		return
	case missing(v, "libibverbs") != "":
		out.add(Problem, "libraries", "install rdma-core (Debian: libibverbs1 ibverbs-providers librdmacm1)",
			"this host has %s, but %s", names, missing(v, "libibverbs"))
		return
	}
	if out.deviceFiles(h, names) {
		return
	}
	out.add(Problem, "devices", "see the verdict for each device and port in kvctl doctor",
		"this host has %s, but RDMA is unavailable: %s", names, strings.TrimPrefix(v.Verdict, "not used: "))
}

func (out *findings) noDevice(h Host, req Requirements) {
	level := Notice
	if req.RequireRDMA {
		level = Problem
	}
	for _, a := range h.Adapters {
		if a.Device != "" {
			continue
		}
		advice := "load the adapter's RDMA driver and ib_uverbs"
		if m := rdmaVendors[a.Vendor]; m != "" {
			advice = fmt.Sprintf("modprobe %s ib_uverbs", m)
		}
		if h.Container != "" {
			advice += " on the host and expose the device to this container"
		}
		out.add(level, "devices", advice, "the adapter at PCI %s may support RDMA, but the kernel has no RDMA device for it",
			a.Address)
		return
	}
	advice := "to try software RDMA, run: rdma link add rxe0 type rxe netdev eth0"
	if h.Container != "" {
		advice = "to use RDMA, expose the host's device to this container (" + containerHint(h.Container) + ")"
	}
	out.add(level, "devices", advice, "this host has no RDMA device; reads use shm locally and tcp between hosts")
}

func containerHint(kind string) string {
	if kind == "kubernetes" {
		return "use an RDMA device plugin"
	}
	return "--device=/dev/infiniband"
}

// deviceFiles checks for missing or inaccessible device files and reports whether it found a
// problem.
func (out *findings) deviceFiles(h Host, names string) bool {
	var uverbs []DeviceFile
	for _, f := range h.DeviceFiles {
		if strings.Contains(f.Path, "uverbs") {
			uverbs = append(uverbs, f)
		}
	}
	if len(uverbs) == 0 {
		switch {
		case h.Container != "":
			out.add(Problem, "devices", "expose the devices to the container: "+containerHint(h.Container),
				"the kernel has %s, but this container has no /dev/infiniband/uverbs*", names)
		case !loaded(h, "ib_uverbs"):
			out.add(Problem, "devices", "run modprobe ib_uverbs and add the module to /etc/modules-load.d",
				"the kernel has %s, but the module ib_uverbs is not loaded: there is no /dev/infiniband/uverbs*", names)
		default:
			out.add(Problem, "devices", "start udev, or create the device files listed in /sys/class/infiniband_verbs",
				"the kernel has %s, but there is no /dev/infiniband/uverbs*", names)
		}
		return true
	}
	if slices.ContainsFunc(uverbs, func(f DeviceFile) bool { return f.Problem == "" }) {
		return false // one accessible device is enough
	}
	f := uverbs[0]
	out.add(Problem, "devices", "grant user "+fmt.Sprint(h.UID)+
		" read and write access with a udev rule or group membership; in a container, also check the device cgroup",
		"%s (%s) cannot be opened by user %d: %s", f.Path, f.Mode, h.UID, f.Problem)
	return true
}

func deviceNames(h Host, v verbs.Report) []string {
	names := slices.Clone(h.Devices)
	for _, d := range v.Devices {
		if !slices.Contains(names, d.Name) {
			names = append(names, d.Name)
		}
	}
	return names
}

// builtWithVerbs reports whether the binary has verbs support. A binary without that support
// reports every library as not found, with Problem set to v.Build.
func builtWithVerbs(v verbs.Report) bool {
	return slices.ContainsFunc(v.Libraries, func(l verbs.Library) bool { return l.Found || l.Problem != v.Build })
}

// missing returns why a library could not be loaded, or "" if it was.
func missing(v verbs.Report, prefix string) string {
	for _, l := range v.Libraries {
		if strings.HasPrefix(l.Name, prefix) && !l.Found {
			return l.Name + " was not found: " + l.Problem
		}
	}
	return ""
}

func loaded(h Host, module string) bool {
	return slices.ContainsFunc(h.Modules, func(m Module) bool { return m.Name == module && m.Loaded })
}

// jumboMTU is an interface MTU that fits a path MTU of 4096 plus headers.
const jumboMTU = 4200

// ports reports unused devices and configurations that limit performance.
func (out *findings) ports(h Host, v verbs.Report) {
	for _, d := range v.Devices {
		if !d.Used {
			out.unused(h, d)
			continue
		}
		if n := d.Limits.ReadsServed; n > 0 && n < 4 {
			out.add(Notice, "device "+d.Name, "no action needed; this is a device limit",
				"the device serves %d READs at a time per queue pair; full throughput needs 16", n)
		}
		if isRemoteNUMA(h, d.NUMANode) {
			out.add(Notice, "device "+d.Name,
				fmt.Sprintf("bind the process with numactl --cpunodebind=%d --membind=%d", d.NUMANode, d.NUMANode),
				"the device is on NUMA node %d, which is outside this process's CPU affinity", d.NUMANode)
		}
		for _, p := range d.Ports {
			if p.Used && p.LinkLayer == "Ethernet" {
				out.ethernet(h, d, p)
			}
		}
	}
	if len(h.CgroupRDMA) > 0 {
		out.add(Notice, "devices", "raise the cgroup's rdma.max if creating queue pairs or registering memory fails",
			"the cgroup limits RDMA: %s", strings.Join(h.CgroupRDMA, "; "))
	}
}

// unused reports why a device is not used. This is only a notice because it is often intentional.
func (out *findings) unused(h Host, d verbs.Device) {
	if d.Transport == "iwarp" && !slices.ContainsFunc(h.DeviceFiles, func(f DeviceFile) bool {
		return strings.HasSuffix(f.Path, "rdma_cm") && f.Problem == ""
	}) {
		out.add(Notice, "device "+d.Name, "run modprobe rdma_ucm and make /dev/infiniband/rdma_cm accessible",
			"this iWARP device needs /dev/infiniband/rdma_cm: %s", d.Verdict)
		return
	}
	out.add(Notice, "device "+d.Name, "no action needed if this is intended", "not used: %s", whyUnused(d))
}

// whyUnused returns the verdicts on a device and its ports.
func whyUnused(d verbs.Device) string {
	message := d.Verdict
	for _, p := range d.Ports {
		if p.Verdict != "" {
			message += fmt.Sprintf("; port %d: %s", p.Number, p.Verdict)
		}
	}
	return message
}

// isRemoteNUMA reports whether the NUMA node exists and the process cannot run on its CPUs.
func isRemoteNUMA(h Host, node int) bool {
	return slices.ContainsFunc(h.NUMA, func(n NUMANode) bool { return n.ID == node && !n.Allowed })
}

func (out *findings) ethernet(h Host, d verbs.Device, p verbs.Port) {
	area := fmt.Sprintf("device %s port %d", d.Name, p.Number)
	for _, g := range p.GIDs {
		if !g.Used {
			continue
		}
		if d.Transport != "iwarp" && g.Rank > 1 {
			out.add(Notice, area, "give the interface "+g.Netdev+" an IP address, or select another GID with KVD_RDMA_GID_INDEX",
				"the selected GID is not a routable RoCE v2 GID: %s (%s)", g.Address, g.Verdict)
		}
		mtu := interfaceMTU(h, g.Netdev)
		if d.Transport != "iwarp" && p.MTU > 0 && p.MTU < min(p.MaxMTU, 4096) && mtu > 0 && mtu < jumboMTU {
			out.add(Notice, area, fmt.Sprintf("set the MTU of %s and of the switches to %d or more (ip link set %s mtu 9000)",
				g.Netdev, jumboMTU, g.Netdev),
				"the path MTU is %d, because the MTU of %s is %d", p.MTU, g.Netdev, mtu)
		}
		return
	}
}

func interfaceMTU(h Host, name string) int {
	for _, i := range h.Interfaces {
		if i.Name == name {
			return i.MTU
		}
	}
	return 0
}

// memlock compares the memlock limit with the amount of memory that a node would pin.
func (out *findings) memlock(v verbs.Report, req Requirements) {
	soft := v.Memlock.Soft
	used, iwarp := 0, false
	for _, d := range v.Devices {
		if d.Used {
			used++
			iwarp = iwarp || d.Transport == "iwarp"
		}
	}
	if soft < 0 || (v.Memlock.Exempt && !iwarp) || used == 0 {
		return
	}
	advice := "raise the limit with ulimit -l or systemd's LimitMEMLOCK (for the container runtime in Kubernetes), " +
		"or grant CAP_IPC_LOCK"
	need := req.ArenaBytes * uint64(used)
	switch {
	case req.ArenaBytes == 0 && soft < 16<<20:
		out.add(Notice, "memory", advice,
			"RLIMIT_MEMLOCK is %s, enough for a few client connections but not for a node; reads need an extra copy",
			humanize.IBytes(uint64(soft)))
	case need > uint64(soft):
		out.add(Problem, "memory", advice, "RLIMIT_MEMLOCK is %s, but %s are needed (arena size %s, device count %d)",
			humanize.IBytes(uint64(soft)), humanize.IBytes(need), humanize.IBytes(req.ArenaBytes), used)
	}
}

func (out *findings) arena(h Host, req Requirements) {
	if h.MemoryBytes > 0 && req.ArenaBytes > h.MemoryBytes {
		out.add(Problem, "memory", "give the node a smaller --memory",
			"an arena of %s does not fit in this host's %s of memory",
			humanize.IBytes(req.ArenaBytes), humanize.IBytes(h.MemoryBytes))
	}
}

// maxDevicePages is the most pages that some devices can register. With pages of 4 KiB, it is 4
// GiB.
const maxDevicePages = 1 << 20

// hugePages reports a host on which registered memory would have small pages.
func (out *findings) hugePages(h Host, req Requirements) {
	var reserved uint64
	for _, p := range h.HugePages {
		if p.Bytes == rdma.ReservedPageSize {
			reserved = p.Total * p.Bytes // a running node has taken the free ones
		}
	}
	if !h.SmallPages || (reserved > 0 && reserved >= req.ArenaBytes) {
		return
	}
	maxSmallPageBytes := maxDevicePages * h.PageBytes
	level := Notice
	if req.ArenaBytes > reserved+maxSmallPageBytes {
		level = Problem
	}
	advice := "reserve enough in /sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages (in Kubernetes, request " +
		"hugepages-2Mi); before Linux 6.1, you can instead write advise to /sys/kernel/mm/transparent_hugepage/shmem_enabled"
	out.add(level, "memory", advice, "the kernel forms no huge pages in shared memory, and %s are reserved; "+
		"pages of %s slow down RDMA, and some devices take only %s of them",
		humanize.IBytes(reserved), humanize.IBytes(h.PageBytes), humanize.IBytes(maxSmallPageBytes))
}

// ordering reports the devices through which a node cannot serve reads.
func (out *findings) ordering(v verbs.Report) {
	var names []string
	for _, d := range v.Devices {
		if d.RelaxedOnly {
			names = append(names, d.Name)
		}
	}
	if len(names) == 0 {
		return
	}
	advice := "give the node another RDMA device, or accept tcp by leaving verbs out of its --transports"
	out.add(Problem, "devices", advice,
		"a node on this host cannot serve RDMA reads through %s, which can register memory only with relaxed ordering; "+
			"a node needs strict ordering to keep reads linearizable, but clients are not affected", strings.Join(names, ", "))
}

// isBenign reports whether a probe's reason code means success or an inapplicable transport.
func isBenign(reason string) bool {
	return slices.Contains([]string{"none", "not_served", "another_host", "two_sided"}, reason)
}

func (out *findings) cluster(h Host, v verbs.Report, c *Cluster, req Requirements) {
	if c.Error != "" {
		advice := "check that the nodes are running and that --endpoints and --ca are correct"
		switch {
		case c.Denied:
			advice = "select a namespace that your token can read (--namespace), " +
				"or pass another token (--token-file) or the cluster's CA (--ca)"
		case len(c.Endpoints) == 0:
			advice = "pass --endpoints, or set KVD_ENDPOINTS"
		}
		advice += "; kvctl doctor --local checks this host without a cluster"
		out.add(Problem, "cluster", advice, "failed to connect to the cluster: %s", c.Error)
	}
	if c.Token && !c.TLS && slices.ContainsFunc(c.Nodes, func(n Node) bool { return !loopback(n.Address) }) {
		out.add(Problem, "cluster", "enable TLS to protect the token from eavesdropping", "the token is sent without TLS")
	}
	for _, n := range c.Nodes {
		out.node(h, v, n, req)
	}
}

func (out *findings) node(h Host, v verbs.Report, n Node, req Requirements) {
	area := fmt.Sprintf("node %d", n.ID)
	if n.Error != "" {
		out.add(Problem, area, "check that the node is running and reachable at "+n.Address, "%s", n.Error)
		return
	}
	before := len(*out)
	chosen := slices.IndexFunc(n.Paths, func(p Path) bool { return p.Transport == n.Transport })
	for i, p := range n.Paths {
		switch {
		case p.RailError != "":
			out.add(Problem, area, remedy(p, h), "%d rails work, but others failed: %s",
				len(p.Rails), strings.ReplaceAll(p.RailError, "\n", "; "))
		case isBenign(p.Reason):
		case p.Reason == "unsupported" && p.Transport == "verbs" && !hasDevice(h, v) && !req.RequireRDMA:
			// The missing device was already reported for the host.
		case chosen >= 0 && i > chosen && p.Transport != "grpc":
			out.add(Notice, area, remedy(p, h), "transport %s is unavailable as a fallback for %s: %s",
				p.Transport, n.Transport, p.Detail)
		default:
			out.add(Problem, area, remedy(p, h), "transport %s failed: %s", p.Transport, p.Detail)
		}
	}
	// The probe prefers shared memory for a node on this host, unlike a client that requires RDMA.
	hasRDMA := slices.ContainsFunc(n.Paths, func(p Path) bool { return p.Transport == "verbs" && p.Usable })
	if req.RequireRDMA && !hasRDMA && len(*out) == before {
		out.add(Problem, area, "give the node an RDMA device and include verbs in its --transports",
			"reads use %s (%s), but RDMA is required", n.Transport, n.Reason)
	}
	if n.Transport == "grpc" && len(*out) == before &&
		!slices.ContainsFunc(n.Paths, func(p Path) bool { return p.Reason == "two_sided" }) {
		out.add(Notice, area, "enable another transport on the node (--transports) or the client (--transport auto)",
			"reads use gRPC, the slowest transport: %s", n.Reason)
	}
	out.speed(area, n, chosen)
}

// speed adds a finding if the transport that the client selected is slower than one of its
// fallbacks. Few READs are timed, so differences under 50% are ignored.
func (out *findings) speed(area string, n Node, chosen int) {
	if chosen < 0 || !n.Paths[chosen].Usable {
		return
	}
	selected := n.Paths[chosen]
	for _, p := range n.Paths[chosen+1:] {
		if p.Usable && p.Transport != "grpc" && p.P50*3 < selected.P50*2 {
			out.add(Notice, area,
				"measure again on an idle host, or use --transport "+p.Transport+" (software RDMA is no faster than tcp)",
				"median READ latency over %s is %s, but %s is faster at %s",
				selected.Transport, selected.P50, p.Transport, p.P50)
			return
		}
	}
}

// remedy returns advice for a failed transport probe.
func remedy(p Path, h Host) string {
	switch {
	case p.Reason == "plaintext":
		return "enable the tcp transport with TLS on the node, or allow plaintext reads on a trusted network"
	case p.Reason == "exhausted":
		return "raise the node, device or memlock limit named in the error"
	case p.Reason == "denied":
		return "check the namespace and the token's permissions"
	case p.Transport == "shm" && p.Reason == "unsupported":
		return "mount the node's --shm-dir into this container, or use --transport tcp"
	case p.Transport == "shm":
		// Check for a rejected user before the "revoked" case, because the shm transport reports
		// both with the reason code "revoked".
		return fmt.Sprintf("add user %d to the node's --shm-uids and make its --shm-dir accessible to this process", h.UID)
	case p.Reason == "revoked":
		return "the node revoked the connection; retry and check its log"
	case p.Transport == "tcp":
		return "check the node's --tcp-listen and --tcp-advertise addresses and the firewall"
	case p.Transport == "verbs" && p.Reason == "unsupported":
		return "check this host's RDMA devices, which kvctl doctor lists"
	case p.Transport == "verbs":
		return "check that both ports are active with the same VLAN, MTU and partition, and ping between the GID addresses"
	}
	return "see the node's log"
}

func loopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}
