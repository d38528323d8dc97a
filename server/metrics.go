package server

import (
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvd-io/kvd/raft"
)

// metrics of one node, in a registry of its own.
type metrics struct {
	registry  *prometheus.Registry
	logSync   prometheus.Histogram
	elections prometheus.Counter
}

func newMetrics() *metrics {
	m := &metrics{
		registry: prometheus.NewRegistry(),
		logSync: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "kvd_log_sync_seconds", Help: "Duration of one synced write of the Raft log, all ready groups together.",
			Buckets: prometheus.ExponentialBuckets(20e-6, 2, 18),
		}),
		elections: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_leader_changes_total", Help: "Changes of leader that this node saw in its groups.",
		}),
	}
	m.registry.MustRegister(m.logSync, m.elections,
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return m
}

func (m *metrics) onSync(took time.Duration) { m.logSync.Observe(took.Seconds()) }

// MetricsHandler serves the node's metrics in the Prometheus text format.
func (n *Node) MetricsHandler() http.Handler {
	return promhttp.HandlerFor(n.metrics.registry, promhttp.HandlerOpts{})
}

// nodeCollector reads what the node's parts count themselves, when asked.
type nodeCollector struct {
	node *Node

	term, leader, applied, commit, keys       *prometheus.Desc
	arenaLimit, arenaRegistered, arenaUsed    *prometheus.Desc
	arenaObjects, arenaEvictions, arenaNoRoom *prometheus.Desc
	readOnly                                  *prometheus.Desc
	logBytes, stateBytes                      *prometheus.Desc
	groups, messages, heartbeats              *prometheus.Desc
}

func newNodeCollector(n *Node) *nodeCollector {
	d := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, labels, nil)
	}
	return &nodeCollector{
		node:    n,
		term:    d("kvd_shard_term", "Raft term of the shard's replica here.", "shard"),
		leader:  d("kvd_shard_leader", "1 where this node leads the shard.", "shard"),
		applied: d("kvd_shard_applied_index", "Raft index applied here.", "shard"),
		commit:  d("kvd_shard_commit_index", "Raft index known to be committed here.", "shard"),
		keys:    d("kvd_shard_keys", "Keys of the shard, resident or not.", "shard"),

		arenaLimit:      d("kvd_arena_limit_bytes", "Cap of registered memory."),
		arenaRegistered: d("kvd_arena_registered_bytes", "Bytes of all chunks."),
		arenaUsed:       d("kvd_arena_used_bytes", "Bytes of slabs and tables that hold something."),
		arenaObjects:    d("kvd_arena_objects", "Objects in memory."),
		arenaEvictions:  d("kvd_arena_evictions_total", "Objects evicted for others."),
		arenaNoRoom:     d("kvd_arena_no_room_total", "Values that found no room in memory."),

		readOnly:   d("kvd_read_only", "1 while writes are refused for lack of disk."),
		logBytes:   d("kvd_log_bytes", "Bytes of the Raft log on disk."),
		stateBytes: d("kvd_state_bytes", "Bytes of the applied state on disk."),
		groups:     d("kvd_raft_groups", "Raft groups with a replica on this node, by state: active, or quiesced, which have nothing to do and no heartbeats of their own.", "state"),
		messages:   d("kvd_raft_messages_total", "Raft messages sent to other nodes."),
		heartbeats: d("kvd_node_heartbeats_total", "Heartbeats sent to other nodes, each for all groups."),
	}
}

// Describe implements prometheus.Collector.
func (c *nodeCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		c.term, c.leader, c.applied, c.commit, c.keys, c.arenaLimit, c.arenaRegistered, c.arenaUsed, c.arenaObjects,
		c.arenaEvictions, c.arenaNoRoom, c.readOnly, c.logBytes, c.stateBytes,
		c.groups, c.messages, c.heartbeats,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *nodeCollector) Collect(ch chan<- prometheus.Metric) {
	n := c.node
	if !n.life.Ready() {
		return
	}
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	count := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, v, labels...)
	}
	flag := func(b bool) float64 {
		if b {
			return 1
		}
		return 0
	}
	for _, sh := range n.replicas.All() {
		number := sh.Number
		label := strconv.FormatUint(uint64(number), 10)
		st := n.host.Group(raft.GroupID(number)).Status()
		gauge(c.term, float64(st.Term), label)
		gauge(c.leader, flag(st.Leading), label)
		gauge(c.applied, float64(st.Applied), label)
		gauge(c.commit, float64(st.Commit), label)
		if meta, err := sh.Store.Meta(); err == nil {
			gauge(c.keys, float64(meta.Keys), label)
		}
	}
	r := n.host.Stats()
	gauge(c.groups, float64(r.Groups-r.Quiesced), "active")
	gauge(c.groups, float64(r.Quiesced), "quiesced")
	count(c.messages, float64(r.MessagesOut))
	count(c.heartbeats, float64(r.NodeHeartbeatsOut))
	a := n.arena.Stats()
	gauge(c.arenaLimit, float64(n.cfg.ArenaBytes))
	gauge(c.arenaRegistered, float64(a.RegisteredBytes))
	gauge(c.arenaUsed, float64(a.UsedBytes))
	gauge(c.arenaObjects, float64(a.Objects))
	count(c.arenaEvictions, float64(a.Evictions))
	count(c.arenaNoRoom, float64(a.NonResident))
	gauge(c.readOnly, flag(n.disk.ReadOnlyReason() != ""))
	em := n.engine.Metrics()
	gauge(c.logBytes, float64(em.LogBytes))
	gauge(c.stateBytes, float64(em.StateBytes))
}
