package kvstore

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
)

type metrics struct {
	logSync   prometheus.Histogram
	elections prometheus.Counter
}

func newMetrics(registry prometheus.Registerer) *metrics {
	m := &metrics{
		logSync: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_log_sync_seconds",
			Help:    "Latency of syncing one batch of Raft log writes, which can span several groups.",
			Buckets: prometheus.ExponentialBuckets(20e-6, 2, 18),
		}),
		elections: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_leader_changes_total", Help: "Leader changes observed by this node's replicas.",
		}),
	}
	registry.MustRegister(m.logSync, m.elections)
	return m
}

var (
	shardsDesc        = statsDesc("kvd_shards", "Data shards in the whole cluster.")
	shardIsLeaderDesc = statsDesc("kvd_shard_is_leader",
		"1 if this node is the shard's leader, otherwise 0.", "shard")

	raftGroupsDesc = statsDesc("kvd_raft_groups",
		"Local Raft groups by state: active, or quiesced (idle, without per-group heartbeats).", "state")

	arenaLimitDesc = statsDesc("kvd_arena_limit_bytes",
		"Size limit of the arena, the memory that clients read directly.")
	arenaUsedDesc = statsDesc("kvd_arena_used_bytes",
		"Size of the arena pages in use for objects and index tables.")
	arenaEvictionsDesc = statsDesc("kvd_arena_evictions_total", "Objects evicted from the arena to free memory.")

	readOnlyDesc = statsDesc("kvd_read_only",
		"1 if the node rejects writes because disk space is low, otherwise 0.")
	diskAvailableDesc = statsDesc("kvd_disk_available_bytes",
		"Free disk space available for new replicas, after the reserve derived from --min-free-disk.")
	logBytesDesc   = statsDesc("kvd_log_bytes", "Size of the Raft log on disk.")
	stateBytesDesc = statsDesc("kvd_state_bytes", "Size of the applied state on disk.")
	valueBytesDesc = statsDesc("kvd_value_log_bytes",
		"Size of the value log on disk, which holds the large values of both the Raft log and the state.")
)

// statsDescs lists the metrics of statsCollector.
var statsDescs []*prometheus.Desc

func statsDesc(name, help string, labels ...string) *prometheus.Desc {
	d := prometheus.NewDesc(name, help, labels, nil)
	statsDescs = append(statsDescs, d)
	return d
}

// statsCollector exports the statistics of the Raft and storage packages as metrics, so that those
// packages need not import Prometheus.
type statsCollector struct{ store *Store }

// Describe implements prometheus.Collector.
func (c statsCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range statsDescs {
		ch <- d
	}
}

// Collect implements prometheus.Collector. It reports nothing once the node has stopped.
func (c statsCollector) Collect(ch chan<- prometheus.Metric) {
	s := c.store
	// Register this scrape as a request in flight, so that shutdown does not close storage while
	// the scrape reads it.
	if !s.cfg.Life.Ready() || !s.cfg.Life.Requests.Enter() {
		return
	}
	defer s.cfg.Life.Requests.Leave()
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	counter := func(d *prometheus.Desc, v uint64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v))
	}
	gauge(shardsDesc, float64(s.cluster.Members.Spec().GetShards()))
	for _, r := range s.Replicas.All() {
		shard := strconv.FormatUint(uint64(r.Number), 10)
		gauge(shardIsLeaderDesc, boolToFloat(r.Raft.Status().Leading), shard)
	}

	h := s.Host.Stats()
	gauge(raftGroupsDesc, float64(h.Groups-h.Quiesced), "active")
	gauge(raftGroupsDesc, float64(h.Quiesced), "quiesced")

	a := s.Arena.Stats()
	gauge(arenaLimitDesc, float64(s.cfg.Arena.LimitBytes))
	gauge(arenaUsedDesc, float64(a.UsedBytes))
	counter(arenaEvictionsDesc, a.Evictions)

	e := s.Engine.Metrics()
	gauge(readOnlyDesc, boolToFloat(s.cluster.Disk.ReadOnlyReason() != ""))
	gauge(diskAvailableDesc, float64(s.cluster.Disk.Available()))
	gauge(logBytesDesc, float64(e.LogBytes))
	gauge(stateBytesDesc, float64(e.StateBytes))
	gauge(valueBytesDesc, float64(e.ValueBytes))
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
