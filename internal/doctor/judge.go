package doctor

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/rdma/verbs"
)

// diagnose derives findings from the collected facts, with problems first. It performs no I/O.
func judge(h Host, v verbs.Report, c *Cluster, w Wish) []Finding {
	var j judgement
	j.devices(h, v, w)
	if v.Usable {
		j.ports(h, v)
		j.memory(h, v, w)
	}
	j.hugePages(h, w)
	if c != nil {
		j.cluster(h, v, c, w)
	}
	slices.SortStableFunc(j, func(a, b Finding) int {
		return rank(a.Level) - rank(b.Level)
	})
	return j
}

func rank(l Level) int {
	if l == Problem {
		return 0
	}
	return 1
}

type judgement []Finding

func (j *judgement) add(level Level, area, do, what string, args ...any) {
	*j = append(*j, Finding{Level: level, Area: area, What: fmt.Sprintf(what, args...), Do: do})
}

// hasDevice reports whether the kernel has an RDMA device, usable or not.
func hasDevice(h Host, v verbs.Report) bool { return len(h.Devices) > 0 || len(v.Devices) > 0 }

// devices reports why RDMA is unusable. It stops at the first cause, because later checks would
// only report its symptoms.
func (j *judgement) devices(h Host, v verbs.Report, w Wish) {
	if v.Usable {
		for _, p := range v.Problems {
			j.add(Problem, "devices", "correct the --rdma-* flags or the device configuration", "%s", p)
		}
		return
	}
	if !hasDevice(h, v) {
		j.noDevice(h, w)
		return
	}
	names := strings.Join(deviceNames(h, v), ", ")
	switch {
	case !builtWithVerbs(v):
		j.add(Problem, "libraries", "install the rdma-core headers (Debian: libibverbs-dev librdmacm-dev) and run make build with cgo enabled",
			"this host has %s, but this program cannot use it: %s", names, v.Build)
		return
	case missing(v, "libibverbs") != "":
		j.add(Problem, "libraries", "install rdma-core (Debian: libibverbs1 ibverbs-providers librdmacm1)",
			"this host has %s, but %s", names, missing(v, "libibverbs"))
		return
	}
	if j.deviceFiles(h, names) {
		return
	}
	j.add(Problem, "devices", "see the verdict for each device and port in kvctl doctor", "this host has %s, but RDMA is unavailable: %s", names, strings.TrimPrefix(v.Verdict, "not used: "))
}

func (j *judgement) noDevice(h Host, w Wish) {
	level := Notice
	if w.RequireRDMA {
		level = Problem
	}
	for _, a := range h.Adapters {
		if a.Device != "" {
			continue
		}
		do := "load the adapter's RDMA driver and ib_uverbs"
		if m := rdmaVendors[a.Vendor]; m != "" {
			do = fmt.Sprintf("modprobe %s ib_uverbs", m)
		}
		if h.Container != "" {
			do += " on the host and expose the device to this container"
		}
		j.add(level, "devices", do, "the adapter at PCI %s may support RDMA, but the kernel has no RDMA device for it", a.Address)
		return
	}
	do := "to try software RDMA, run: rdma link add rxe0 type rxe netdev eth0"
	if h.Container != "" {
		do = "to use RDMA, expose the host's device to this container (" + containerHint(h.Container) + ")"
	}
	j.add(level, "devices", do, "this host has no RDMA device; reads use shm locally and tcp between hosts")
}

func containerHint(kind string) string {
	if kind == "kubernetes" {
		return "use an RDMA device plugin"
	}
	return "--device=/dev/infiniband"
}

// deviceFiles checks for missing or inaccessible device files and reports whether it found a
// problem.
func (j *judgement) deviceFiles(h Host, names string) bool {
	var uverbs []DeviceFile
	for _, f := range h.DeviceFiles {
		if strings.Contains(f.Path, "uverbs") {
			uverbs = append(uverbs, f)
		}
	}
	if len(uverbs) == 0 {
		switch {
		case h.Container != "":
			j.add(Problem, "devices", "expose the devices to the container: "+containerHint(h.Container), "the kernel has %s, but this container has no /dev/infiniband/uverbs*", names)
		case !loaded(h, "ib_uverbs"):
			j.add(Problem, "devices", "run modprobe ib_uverbs and add the module to /etc/modules-load.d", "the kernel has %s, but the module ib_uverbs is not loaded: there is no /dev/infiniband/uverbs*", names)
		default:
			j.add(Problem, "devices", "start udev, or create the device files listed in /sys/class/infiniband_verbs", "the kernel has %s, but there is no /dev/infiniband/uverbs*", names)
		}
		return true
	}
	for _, f := range uverbs {
		if f.Problem == "" {
			return false // one accessible device is enough
		}
	}
	f := uverbs[0]
	j.add(Problem, "devices", "grant user "+fmt.Sprint(h.UID)+" read and write access with a udev rule or group membership; in a container, also check the device cgroup",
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

// builtWithVerbs reports whether the binary has verbs support. Without it, every library reports
// the build note as its problem.
func builtWithVerbs(v verbs.Report) bool {
	for _, l := range v.Libraries {
		if l.Found || l.Problem != v.Build {
			return true
		}
	}
	return false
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
func (j *judgement) ports(h Host, v verbs.Report) {
	for _, d := range v.Devices {
		if !d.Used {
			j.unused(h, d)
			continue
		}
		if n := d.Limits.ReadsServed; n > 0 && n < 4 {
			j.add(Notice, "device "+d.Name, "none; this is a device limit", "the device serves %d READs at a time per queue pair; full throughput needs 16", n)
		}
		if far(h, d.NUMANode) {
			j.add(Notice, "device "+d.Name, fmt.Sprintf("bind the process with numactl --cpunodebind=%d --membind=%d", d.NUMANode, d.NUMANode),
				"the device is on NUMA node %d, which is outside this process's CPU affinity", d.NUMANode)
		}
		for _, p := range d.Ports {
			if p.Used && p.LinkLayer == "Ethernet" {
				j.ethernet(h, d, p)
			}
		}
	}
	if len(h.CgroupRDMA) > 0 {
		j.add(Notice, "devices", "raise the cgroup's rdma.max if creating queue pairs or registering memory fails", "the cgroup limits RDMA: %s", strings.Join(h.CgroupRDMA, "; "))
	}
}

// unused reports why a device is not used. This is only a notice because it is often intentional.
func (j *judgement) unused(h Host, d verbs.Device) {
	if d.Transport == "iwarp" && !slices.ContainsFunc(h.DeviceFiles, func(f DeviceFile) bool { return strings.HasSuffix(f.Path, "rdma_cm") && f.Problem == "" }) {
		j.add(Notice, "device "+d.Name, "run modprobe rdma_ucm and make /dev/infiniband/rdma_cm accessible", "this iWARP device needs /dev/infiniband/rdma_cm: %s", d.Verdict)
		return
	}
	what := d.Verdict
	for _, p := range d.Ports {
		if p.Verdict != "" {
			what += fmt.Sprintf("; port %d: %s", p.Number, p.Verdict)
		}
	}
	j.add(Notice, "device "+d.Name, "none needed if this is intended", "not used: %s", what)
}

// isRemoteNUMA reports whether the NUMA node exists and the process cannot run on its CPUs.
func far(h Host, node int) bool {
	for _, n := range h.NUMA {
		if n.ID == node {
			return !n.Allowed
		}
	}
	return false
}

func (j *judgement) ethernet(h Host, d verbs.Device, p verbs.Port) {
	area := fmt.Sprintf("device %s port %d", d.Name, p.Number)
	for _, g := range p.GIDs {
		if !g.Used {
			continue
		}
		if d.Transport != "iwarp" && g.Rank > 1 {
			j.add(Notice, area, "give the interface "+g.Netdev+" an IP address, or select another GID with --rdma-gid-index",
				"the selected GID is not a routable RoCE v2 GID: %s (%s)", g.Address, g.Verdict)
		}
		mtu := interfaceMTU(h, g.Netdev)
		if d.Transport != "iwarp" && p.MTU > 0 && p.MTU < min(p.MaxMTU, 4096) && mtu > 0 && mtu < jumboMTU {
			j.add(Notice, area, fmt.Sprintf("set the MTU of %s and of the switches to %d or more (ip link set %s mtu 9000)", g.Netdev, jumboMTU, g.Netdev),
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

// memory compares the memlock limit with the amount of memory that a node would pin.
func (j *judgement) memory(h Host, v verbs.Report, w Wish) {
	soft := v.Memlock.Soft
	used, iwarp := 0, false
	for _, d := range v.Devices {
		if d.Used {
			used++
			iwarp = iwarp || d.Transport == "iwarp"
		}
	}
	if soft < 0 || h.IPCLock && !iwarp || used == 0 {
		return
	}
	do := "raise the limit with ulimit -l or systemd's LimitMEMLOCK (for the container runtime in Kubernetes), or grant CAP_IPC_LOCK"
	need := w.ArenaBytes * uint64(used)
	switch {
	case w.ArenaBytes == 0 && soft < 16<<20:
		j.add(Notice, "memory", do, "RLIMIT_MEMLOCK is %s, enough for a few client connections but not for a node", humanize.IBytes(uint64(soft)))
	case need > uint64(soft):
		j.add(Problem, "memory", do, "RLIMIT_MEMLOCK is %s, but %s are needed (arena size %s, device count %d)", humanize.IBytes(uint64(soft)), humanize.IBytes(need), humanize.IBytes(w.ArenaBytes), used)
	}
}

func (j *judgement) hugePages(h Host, w Wish) {
	if !w.HugePages {
		return
	}
	for _, p := range h.HugePages {
		if p.Free > 0 {
			return
		}
	}
	j.add(Notice, "memory", "reserve huge pages with sysctl vm.nr_hugepages=N, or request hugepages-2Mi in Kubernetes", "huge pages were requested but none is free; regular pages will be used")
}

// isBenign reports whether a probe's reason code means success or an inapplicable transport.
func farReason(reason string) bool {
	return slices.Contains([]string{"none", "not_served", "another_host", "two_sided"}, reason)
}

func (j *judgement) cluster(h Host, v verbs.Report, c *Cluster, w Wish) {
	if c.Error != "" {
		do := "check that the nodes are running and that --endpoints and --ca are correct; use --local to skip the cluster"
		if c.Denied {
			do = "pass a token with read permission (--token-file) or the cluster's CA (--ca); use --local to skip the cluster"
		}
		j.add(Problem, "cluster", do, "failed to connect to the cluster: %s", c.Error)
	}
	if c.Token && !c.TLS && slices.ContainsFunc(c.Nodes, func(n Node) bool { return !loopback(n.Address) }) {
		j.add(Problem, "cluster", "enable TLS to protect the token from eavesdropping", "the token is sent without TLS")
	}
	for _, n := range c.Nodes {
		j.node(h, v, n, w)
	}
}

func (j *judgement) node(h Host, v verbs.Report, n Node, w Wish) {
	area := fmt.Sprintf("node %d", n.ID)
	if n.Error != "" {
		j.add(Problem, area, "check that the node is running and reachable at "+n.Address, "%s", n.Error)
		return
	}
	before := len(*j)
	chosen := slices.IndexFunc(n.Paths, func(p Path) bool { return p.Transport == n.Transport })
	for i, p := range n.Paths {
		switch {
		case farReason(p.Reason):
		case p.Reason == "unsupported" && p.Transport == "verbs" && !hasDevice(h, v) && !w.RequireRDMA:
			// The missing device was already reported for the host.
		case chosen >= 0 && i > chosen && p.Transport != "grpc":
			j.add(Notice, area, remedy(p, h), "transport %s is unavailable as a fallback for %s: %s", p.Transport, n.Transport, p.Detail)
		default:
			j.add(Problem, area, remedy(p, h), "transport %s failed: %s", p.Transport, p.Detail)
		}
	}
	if w.RequireRDMA && n.Transport != "verbs" && len(*j) == before {
		j.add(Problem, area, "give the node an RDMA device and include verbs in its --transports", "reads use %s (%s), but RDMA is required", n.Transport, n.Reason)
	}
	if n.Transport == "grpc" && len(*j) == before && !slices.ContainsFunc(n.Paths, func(p Path) bool { return p.Reason == "two_sided" }) {
		j.add(Notice, area, "enable another transport on the node (--transports) or the client (--transport auto)", "reads use gRPC, the slowest transport: %s", n.Reason)
	}
	j.speed(area, n, chosen)
}

// speed reports a selected transport that is slower than a fallback. The sample is small, so
// differences under 50% are ignored.
func (j *judgement) speed(area string, n Node, chosen int) {
	if chosen < 0 || !n.Paths[chosen].Usable {
		return
	}
	is := n.Paths[chosen]
	for _, p := range n.Paths[chosen+1:] {
		if p.Usable && p.Transport != "grpc" && p.P50NS*3 < is.P50NS*2 {
			j.add(Notice, area, "measure again on an idle host, or use --transport "+p.Transport+" (software RDMA is no faster than tcp)",
				"median READ latency over %s is %s, but over %s only %s", is.Transport, time.Duration(is.P50NS), p.Transport, time.Duration(p.P50NS))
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
	case p.Transport == "shm":
		// This case precedes "revoked" because shm reports a rejected user with that reason.
		return fmt.Sprintf("add user %d to the node's --shm-uids and make its --shm-dir accessible to this process", h.UID)
	case p.Reason == "revoked":
		return "the node revoked the connection; retry and check its log"
	case p.Transport == "tcp":
		return "check the node's --tcp-listen and --tcp-advertise addresses and the firewall"
	case p.Transport == "verbs" && p.Reason == "unsupported":
		return "check this host's RDMA devices, listed below"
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
	return host == "localhost" || ip != nil && ip.IsLoopback()
}
