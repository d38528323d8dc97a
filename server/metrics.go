package server

import (
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/grpcapi/activity"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// maxScrapes limits concurrent requests to the metrics endpoint, because it is unauthenticated.
const maxScrapes = 4

// metrics holds a node's registry and the metrics that engine and Raft callbacks update. Each node
// has its own registry so that several can run in one process.
type metrics struct {
	registry  *prometheus.Registry
	handler   http.Handler
	activity  activity.Recorder
	logSync   prometheus.Histogram
	elections prometheus.Counter
}

func newMetrics() *metrics {
	m := &metrics{
		registry: prometheus.NewRegistry(),
		logSync: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "kvd_log_sync_seconds",
			Help:    "Latency of syncing one batch of Raft log writes, which can span several groups.",
			Buckets: prometheus.ExponentialBuckets(20e-6, 2, 18),
		}),
		elections: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "kvd_leader_changes_total", Help: "Leader changes observed by this node's replicas.",
		}),
	}
	m.registry.MustRegister(m.logSync, m.elections,
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	m.handler = promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes})
	return m
}

func (m *metrics) onSync(took time.Duration) { m.logSync.Observe(took.Seconds()) }

// MetricsHandler serves the node's metrics in the Prometheus text format.
func (n *Node) MetricsHandler() http.Handler { return n.metrics.handler }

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

	certificateExpiryDesc = statsDesc("kvd_certificate_expiry_timestamp_seconds",
		"Unix time at which the node's TLS certificate expires. Absent without TLS.")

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
type statsCollector struct {
	life       *lifecycle.State
	replicas   func() []*replica.Replica
	shards     uint32
	host       *raft.Host
	arena      *arena.Arena
	arenaLimit uint64
	engine     *engine.Engine
	disk       *datadir.DiskMonitor
	tls        *TLS // nil without TLS
}

// registerStats registers a statsCollector. Storage and the Raft host must be open.
func (n *Node) registerStats() {
	n.metrics.registry.MustRegister(&statsCollector{
		life:       n.life,
		replicas:   n.replicas.All,
		host:       n.host,
		shards:     n.members.Spec().GetShards(),
		arena:      n.arena,
		arenaLimit: n.cfg.ArenaBytes,
		engine:     n.engine,
		disk:       n.disk,
		tls:        n.creds.TLS,
	})
}

// Describe implements prometheus.Collector.
func (c *statsCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range statsDescs {
		ch <- d
	}
}

// Collect implements prometheus.Collector. It reports nothing once the node has stopped.
func (c *statsCollector) Collect(ch chan<- prometheus.Metric) {
	// Register this scrape as a request in flight, so that shutdown does not close storage while
	// the scrape reads it.
	if !c.life.Ready() || !c.life.Requests.Enter() {
		return
	}
	defer c.life.Requests.Leave()
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	counter := func(d *prometheus.Desc, v uint64) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v))
	}
	gauge(shardsDesc, float64(c.shards))
	for _, r := range c.replicas() {
		shard := strconv.FormatUint(uint64(r.Number), 10)
		gauge(shardIsLeaderDesc, boolToFloat(r.Raft.Status().Leading), shard)
	}

	if c.tls != nil {
		gauge(certificateExpiryDesc, float64(c.tls.Expiry().Unix()))
	}

	h := c.host.Stats()
	gauge(raftGroupsDesc, float64(h.Groups-h.Quiesced), "active")
	gauge(raftGroupsDesc, float64(h.Quiesced), "quiesced")

	a := c.arena.Stats()
	gauge(arenaLimitDesc, float64(c.arenaLimit))
	gauge(arenaUsedDesc, float64(a.UsedBytes))
	counter(arenaEvictionsDesc, a.Evictions)

	e := c.engine.Metrics()
	gauge(readOnlyDesc, boolToFloat(c.disk.ReadOnlyReason() != ""))
	gauge(diskAvailableDesc, float64(c.disk.Available()))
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
