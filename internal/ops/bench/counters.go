package bench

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
