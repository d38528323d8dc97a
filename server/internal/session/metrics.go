package session

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/rdma/verbs"
)

var (
	sessionsDesc = prometheus.NewDesc("kvd_sessions",
		"Open client sessions.", nil, nil)
	connectionsDesc = prometheus.NewDesc("kvd_transport_connections",
		"Open transport connections.", []string{"transport"}, nil)
	readsDesc = prometheus.NewDesc("kvd_transport_reads_total",
		"Memory reads served by the node's CPU. Excludes shared memory and RDMA reads.", []string{"transport"}, nil)
	queriesDesc = prometheus.NewDesc("kvd_transport_queries_total",
		"Key lookups served by the node's CPU.", []string{"transport"}, nil)
	sentBytesDesc = prometheus.NewDesc("kvd_transport_sent_bytes_total",
		"Bytes that the node's CPU sent in response to memory reads and key lookups.", []string{"transport"}, nil)
	regionsDesc = prometheus.NewDesc("kvd_transport_regions",
		"Memory regions by registration state: registered, pending or failed.", []string{"transport", "state"}, nil)
	evictionsDesc = prometheus.NewDesc("kvd_transport_evictions_total",
		"Connections closed to stay within the queue pair limit.", []string{"transport"}, nil)
	queuePairsDesc = prometheus.NewDesc("kvd_rail_queue_pairs",
		"Active queue pairs on an RDMA port.", []string{"device", "port"}, nil)
)

type registrationMetrics struct {
	latency  *prometheus.HistogramVec
	failures *prometheus.CounterVec
}

func newRegistrationMetrics() registrationMetrics {
	return registrationMetrics{
		latency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "kvd_transport_registration_seconds",
			Help:    "Time to register one memory region with all devices of a transport.",
			Buckets: prometheus.ExponentialBuckets(10e-6, 4, 12),
		}, []string{"transport"}),
		failures: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_transport_registration_failures_total",
			Help: "Memory registrations that failed because of a device error or a system limit.",
		}, []string{"transport"}),
	}
}

func (m registrationMetrics) observe(transport string, elapsed time.Duration, err error) {
	m.latency.WithLabelValues(transport).Observe(elapsed.Seconds())
	if err != nil {
		m.failures.WithLabelValues(transport).Inc()
	}
}

// Describe implements prometheus.Collector.
func (m *Manager) Describe(ch chan<- *prometheus.Desc) {
	m.cfg.Exporter.metrics.latency.Describe(ch)
	m.cfg.Exporter.metrics.failures.Describe(ch)
	m.usage.reads.Describe(ch)
	m.usage.bytes.Describe(ch)
	m.loaders.Describe(ch)
	for _, d := range []*prometheus.Desc{
		sessionsDesc, connectionsDesc, readsDesc, queriesDesc, sentBytesDesc,
		regionsDesc, evictionsDesc, queuePairsDesc, clientsDesc,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector. It reports session and transport metrics while the node
// is ready.
func (m *Manager) Collect(ch chan<- prometheus.Metric) {
	if !m.cfg.Life.Ready() {
		return
	}
	gauge := func(d *prometheus.Desc, v int, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(v), labels...)
	}
	counter := func(d *prometheus.Desc, v uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v), labels...)
	}
	gauge(sessionsDesc, m.Count())
	m.collectUsage(ch)
	m.loaders.Collect(ch)
	e := m.cfg.Exporter
	e.metrics.latency.Collect(ch)
	e.metrics.failures.Collect(ch)
	for name, st := range e.Stats() {
		gauge(connectionsDesc, int(st.Connections), name)
		counter(readsDesc, st.Reads, name)
		counter(queriesDesc, st.Queries, name)
		counter(sentBytesDesc, st.Bytes, name)
	}
	for name, c := range e.regionCounts() {
		gauge(regionsDesc, c.registered, name, "registered")
		gauge(regionsDesc, c.pending, name, "pending")
		gauge(regionsDesc, c.failed, name, "failed")
	}
	for _, t := range e.targets {
		rails, ok := t.Target.(verbs.RailCounter)
		if !ok {
			continue
		}
		var evicted uint64
		for _, r := range rails.RailStats() {
			gauge(queuePairsDesc, int(r.QueuePairs), r.Device, strconv.Itoa(r.Port))
			evicted = r.Evicted // every RDMA port reports the same transport-wide total
		}
		counter(evictionsDesc, evicted, t.name)
	}
}
