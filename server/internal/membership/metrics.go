package membership

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/server/internal/gossip"
)

var (
	membersDesc = prometheus.NewDesc("kvd_gossip_members",
		"Other nodes by gossip state: alive, suspect, dead or left.", []string{"state"}, nil)
	packetsDesc = prometheus.NewDesc("kvd_gossip_packets_total",
		"Gossip packets sent and received.", []string{"direction"}, nil)
	bytesDesc = prometheus.NewDesc("kvd_gossip_bytes_total",
		"Bytes of gossip packets sent and received.", []string{"direction"}, nil)
	streamsDesc = prometheus.NewDesc("kvd_gossip_streams_total",
		"Gossip TCP connections: in, out, or rejected at the connection limit.", []string{"direction"}, nil)
	rejectedDesc = prometheus.NewDesc("kvd_gossip_rejected_total",
		"Rejected gossip messages: wrong cluster (label), wrong key (key), invalid member (member) "+
			"or duplicate node (conflict).", []string{"reason"}, nil)
	healthDesc = prometheus.NewDesc("kvd_gossip_health_score",
		"Local gossip health score. It is 0 when healthy and rises as this node misses probe deadlines.", nil, nil)
)

// gossipCollector exports a gossip agent's statistics.
type gossipCollector struct{ agent *gossip.Gossip }

// Describe implements prometheus.Collector.
func (c gossipCollector) Describe(ch chan<- *prometheus.Desc) { prometheus.DescribeByCollect(c, ch) }

// Collect implements prometheus.Collector.
func (c gossipCollector) Collect(ch chan<- prometheus.Metric) {
	s := c.agent.Stats()
	gauge := func(d *prometheus.Desc, v int, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(v), labels...)
	}
	count := func(d *prometheus.Desc, v uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v), labels...)
	}
	gauge(membersDesc, s.Alive, "alive")
	gauge(membersDesc, s.Suspect, "suspect")
	gauge(membersDesc, s.Dead, "dead")
	gauge(membersDesc, s.Left, "left")
	count(packetsDesc, s.PacketsIn, "in")
	count(packetsDesc, s.PacketsOut, "out")
	count(bytesDesc, s.BytesIn, "in")
	count(bytesDesc, s.BytesOut, "out")
	count(streamsDesc, s.StreamsIn, "in")
	count(streamsDesc, s.StreamsOut, "out")
	count(streamsDesc, s.StreamsRefused, "rejected")
	count(rejectedDesc, s.RefusedLabel, "label")
	count(rejectedDesc, s.RefusedKey, "key")
	count(rejectedDesc, s.RefusedMember, "member")
	count(rejectedDesc, s.Conflicts, "conflict")
	gauge(healthDesc, s.Health)
}
