package doctor

import (
	"net"
	"path"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/rdma/verbs"
)

// Counters maps the kernel's names of counters to their values.
type Counters map[string]uint64

// The counters that indicate each kind of trouble, from the InfiniBand port counters, the drivers
// mlx5, bnxt_re, irdma and rxe, and TCP.
var (
	retransmissionCounters = []string{
		"local_ack_timeout_err", "packet_seq_err", "implied_nak_seq_err", "out_of_sequence", "roce_adp_retrans",
		"to_retransmits", "seq_err_naks_rcvd", "oos_drop_count",
		"completer_retry_err", "rcvd_seq_err", "out_of_seq_request",
		"RetransSegs", "TCPOFOQueue",
	}
	congestionCounters = []string{
		"port_xmit_wait", "port_xmit_discards",
		"np_ecn_marked_roce_packets", "rp_cnp_handled", "rx_ecn_marked_pkts", "RxECNMrkd", "cnpHandled",
		"InCEPkts",
	}
	linkErrorCounters = []string{
		"symbol_error", "port_rcv_errors", "link_error_recovery", "link_downed", "local_link_integrity_errors",
		"rx_icrc_encapsulated",
	}
)

// since returns the counters that have increased, and by how much.
func (c Counters) since(before Counters) Counters {
	increase := Counters{}
	for name, now := range c {
		if was, ok := before[name]; ok && now > was {
			increase[name] = now - was
		}
	}
	return increase
}

func (c Counters) sum(names []string) (total uint64) {
	for _, name := range names {
		total += c[name]
	}
	return total
}

// receivedBytes returns the traffic that the ports received, which they count in 4-byte words.
func (c Counters) receivedBytes() uint64 { return 4 * c["port_rcv_data"] }

const devicesDir = "sys/class/infiniband"

// ports returns the ports that the report marks as used.
func (s hostView) ports(report verbs.Report) []Port {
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
func (s hostView) isSoftware(device string) bool {
	description := s.text(path.Join(devicesDir, device, "node_desc"))
	return description == "rxe" || strings.HasPrefix(description, "Software iWARP")
}

// pcieSpeed returns the capacity of a device's PCIe link in bits per second, or zero.
func (s hostView) pcieSpeed(device string) uint64 {
	dir := path.Join(devicesDir, device, "device")
	speed, _, _ := strings.Cut(s.text(dir+"/current_link_speed"), " ") // such as "16.0 GT/s PCIe"
	gigatransfers, _ := strconv.ParseFloat(speed, 64)
	lanes, _ := strconv.ParseFloat(s.text(dir+"/current_link_width"), 64)
	const payloadShare = 0.85 // after line coding and packet headers
	return uint64(gigatransfers * 1e9 * lanes * payloadShare)
}

// linkSpeed returns the nominal speed of a measured path in bits per second, or zero.
func (s hostView) linkSpeed(r *Measurement) uint64 {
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
func (s hostView) counters(r *Measurement) Counters {
	if r.Transport == transportTCP {
		return s.tcpCounters()
	}
	all := Counters{}
	for _, rail := range r.Rails {
		for _, group := range []string{"counters", "hw_counters"} {
			dir := path.Join(devicesDir, rail.Device, "ports", strconv.Itoa(rail.Port), group)
			for _, name := range s.names(dir) {
				if n, err := strconv.ParseUint(s.text(path.Join(dir, name)), 10, 64); err == nil {
					all[name] += n
				}
			}
		}
	}
	return all
}

// tcpCounters returns the counters of this network namespace that show lost segments. The sender
// is the node, so its losses appear here as segments that arrive out of order.
func (s hostView) tcpCounters() Counters {
	self, err := s.process()
	if err != nil {
		return nil
	}
	snmp, _ := self.Snmp()
	netstat, _ := self.Netstat()
	all := Counters{}
	for name, value := range map[string]*float64{
		"RetransSegs": snmp.RetransSegs, "TCPOFOQueue": netstat.TCPOFOQueue, "InCEPkts": netstat.InCEPkts,
	} {
		if value != nil {
			all[name] = uint64(*value)
		}
	}
	return all
}
