package membership

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
)

var (
	membersDesc = prometheus.NewDesc("kvd_gossip_members",
		"Other nodes by gossip state: alive, suspect, dead or left.", []string{"state"}, nil)
	rejectedDesc = prometheus.NewDesc("kvd_gossip_rejected_total",
		"Rejected gossip messages: wrong cluster (label), wrong key (key), invalid member (member) "+
			"or duplicate node (conflict). Also connections beyond the limit (limit).", []string{"reason"}, nil)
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
	count(rejectedDesc, s.StreamsRefused, "limit")
	count(rejectedDesc, s.RefusedLabel, "label")
	count(rejectedDesc, s.RefusedKey, "key")
	count(rejectedDesc, s.RefusedMember, "member")
	count(rejectedDesc, s.Conflicts, "conflict")
}
