// Package promstats exports the counters of a client to Prometheus, for package clientprom and kvd's own programs.
package promstats

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

var (
	gets = desc("gets_total",
		"Completed gets, including those that found no key, by transport and consistency.", "transport", "consistency")
	hits   = desc("hits_total", "Gets that returned a value, if the namespace evicts.")
	misses = desc("misses_total", "Gets that found no value, if the namespace evicts.")
	chunks = desc("chunk_reads_total",
		"Chunks read, by source: memory, disk, peer or origin.", "source")
	readBytes     = desc("read_bytes_total", "Bytes of values read, by transport.", "transport")
	fallbacks     = desc("fallbacks_total", "Gets served over gRPC instead of by READs, by reason.", "reason")
	pathFallbacks = desc("transport_fallbacks_total",
		"Times a preferred transport could not be used for a node, by transport and reason.", "transport", "reason")
	writes       = desc("writes_total", "Acknowledged writes.")
	writeRetries = desc("write_retries_total", "Retried write attempts.")
	unknown      = desc("unknown_outcomes_total", "Writes that failed with an unknown outcome.")
	peer         = desc("peer_transport",
		"Transport used to read from each node; the value is always 1.", "node", "address", "transport")
	connected = desc("peer_connected", "Whether the client has an open session with the node.", "node")

	all = []*prometheus.Desc{
		gets, hits, misses, chunks, readBytes, fallbacks, pathFallbacks, writes, writeRetries, unknown, peer, connected,
	}
)

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("kvd_client_"+name, help, labels, nil)
}

// Collector returns a Prometheus collector of the counters that stats returns.
func Collector(stats func() kvd.Stats) prometheus.Collector { return collector{stats} }

type collector struct {
	stats func() kvd.Stats
}

// Describe implements prometheus.Collector.
func (collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range all {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c collector) Collect(ch chan<- prometheus.Metric) {
	s := c.stats()
	count := func(d *prometheus.Desc, n uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), labels...)
	}
	for _, g := range s.Gets {
		count(gets, g.Count, g.Transport, g.Consistency.String())
	}
	count(hits, s.Hits)
	count(misses, s.Misses)
	for transport, n := range s.Bytes {
		count(readBytes, n, transport)
	}
	count(chunks, s.Chunks.Resident+s.Chunks.Memory, "memory")
	count(chunks, s.Chunks.Disk, "disk")
	count(chunks, s.Chunks.Peer, "peer")
	count(chunks, s.Chunks.Origin, "origin")
	for reason, n := range s.Fallbacks {
		count(fallbacks, n, reason)
	}
	for _, f := range s.TransportFallbacks {
		count(pathFallbacks, f.Count, f.Transport, f.Reason)
	}
	count(writes, s.Writes)
	count(writeRetries, s.WriteRetries)
	count(unknown, s.UnknownOutcomes)
	for _, p := range s.Peers {
		if p.Idle {
			continue
		}
		node := strconv.FormatUint(p.NodeID, 10)
		is := 0.0
		if p.Connected {
			is = 1
		}
		ch <- prometheus.MustNewConstMetric(connected, prometheus.GaugeValue, is, node)
		if p.Transport != "" { // empty until the first connection attempt finishes
			ch <- prometheus.MustNewConstMetric(peer, prometheus.GaugeValue, 1, node, p.Address, p.Transport)
		}
	}
}
