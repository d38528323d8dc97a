package bench

import (
	"io/fs"
	"net"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/rdma/verbs"
)

// system reads facts about the network from /sys and /proc. Whatever it cannot read counts as
// unknown, because drivers and containers expose different files.
type system struct{ root fs.FS }

const devicesDir = "sys/class/infiniband"

func (s system) text(name string) string {
	b, _ := fs.ReadFile(s.root, name)
	return strings.TrimSpace(string(b))
}

// ports returns the ports that the report marks as used.
func (s system) ports(report verbs.Report) []Port {
	var ports []Port
	for _, d := range report.Devices {
		for _, p := range d.Ports {
			if p.Used {
				ports = append(ports, Port{
					Device: d.Name, Number: p.Number, MTU: p.MTU,
					Software: s.isSoftware(d.Name), PCIeBitsPerSecond: s.pcieSpeed(d.Name),
				})
			}
		}
	}
	return ports
}

// isSoftware reports whether the kernel emulates the device on top of a network interface.
func (s system) isSoftware(device string) bool {
	description := s.text(path.Join(devicesDir, device, "node_desc"))
	return description == "rxe" || strings.HasPrefix(description, "Software iWARP")
}

// pcieSpeed returns the capacity of a device's PCIe link in bits per second, or zero.
func (s system) pcieSpeed(device string) uint64 {
	dir := path.Join(devicesDir, device, "device")
	speed, _, _ := strings.Cut(s.text(dir+"/current_link_speed"), " ") // such as "16.0 GT/s PCIe"
	gigatransfers, _ := strconv.ParseFloat(speed, 64)
	lanes, _ := strconv.ParseFloat(s.text(dir+"/current_link_width"), 64)
	const payloadShare = 0.85 // after line coding and packet headers
	return uint64(gigatransfers * 1e9 * lanes * payloadShare)
}

// linkSpeed returns the nominal speed of a measured path in bits per second, or zero.
func (s system) linkSpeed(r *Result) uint64 {
	if r.Transport == transportTCP {
		megabits, _ := strconv.ParseUint(s.text(path.Join("sys/class/net", interfaceTo(r.Address), "speed")), 10, 64)
		return megabits * 1e6
	}
	var total uint64
	for _, rail := range r.Rails {
		total += rail.BitsPerSecond
	}
	return total
}

// interfaceTo returns the name of the network interface that routes to addr, or "".
func interfaceTo(addr string) string {
	c, err := net.Dial("udp", addr) // chooses a route without sending anything
	if err != nil {
		return ""
	}
	defer func() { _ = c.Close() }()
	local := c.LocalAddr().(*net.UDPAddr).IP
	interfaces, _ := net.Interfaces()
	for _, candidate := range interfaces {
		addrs, _ := candidate.Addrs()
		for _, a := range addrs {
			if prefix, ok := a.(*net.IPNet); ok && prefix.IP.Equal(local) {
				return candidate.Name
			}
		}
	}
	return ""
}

// counters returns the current counters of the ports or the protocol that a path uses.
func (s system) counters(r *Result) Counters {
	if r.Transport == transportTCP {
		return s.tcpCounters()
	}
	all := Counters{}
	for _, rail := range r.Rails {
		for _, group := range []string{"counters", "hw_counters"} {
			dir := path.Join(devicesDir, rail.Device, "ports", strconv.Itoa(rail.Port), group)
			files, _ := fs.ReadDir(s.root, dir)
			for _, f := range files {
				if n, err := strconv.ParseUint(s.text(path.Join(dir, f.Name())), 10, 64); err == nil {
					all[f.Name()] += n
				}
			}
		}
	}
	return all
}

// tcpCounters returns the counters of this network namespace that show lost segments. The sender
// is the node, so its losses appear here as segments that arrive out of order.
func (s system) tcpCounters() Counters {
	all := Counters{}
	for _, file := range []string{"proc/net/snmp", "proc/net/netstat"} {
		// Each line of names is followed by a line of values.
		for pair := range slices.Chunk(strings.Split(s.text(file), "\n"), 2) {
			names := strings.Fields(pair[0])
			values := strings.Fields(pair[len(pair)-1])
			for i, name := range names[:min(len(names), len(values))] {
				if name == "RetransSegs" || name == "TCPOFOQueue" || name == "InCEPkts" {
					all[name], _ = strconv.ParseUint(values[i], 10, 64)
				}
			}
		}
	}
	return all
}
