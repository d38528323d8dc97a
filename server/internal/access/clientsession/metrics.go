package clientsession

import (
	"github.com/prometheus/client_golang/prometheus"
)

var (
	sessionsDesc = prometheus.NewDesc("kvd_sessions",
		"Open client sessions.", nil, nil)
	readsDesc = prometheus.NewDesc("kvd_transport_reads_total",
		"Memory reads served by the node's CPU. Excludes shared memory and RDMA reads.", []string{"transport"}, nil)
	queriesDesc = prometheus.NewDesc("kvd_transport_queries_total",
		"Key lookups served by the node's CPU.", []string{"transport"}, nil)
	regionsDesc = prometheus.NewDesc("kvd_transport_regions",
		"Memory regions by registration state: registered, pending or failed.", []string{"transport", "state"}, nil)
	refusalsDesc = prometheus.NewDesc("kvd_transport_refusals_total",
		"Queue pairs refused because a device had reached --rdma-max-queue-pairs.", []string{"transport"}, nil)
)

// Describe implements prometheus.Collector.
func (m *Manager) Describe(ch chan<- *prometheus.Desc) {
	m.loaders.Describe(ch)
	for _, d := range []*prometheus.Desc{
		sessionsDesc, readsDesc, queriesDesc,
		regionsDesc, refusalsDesc, clientsDesc,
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
	for name, st := range e.Stats() {
		counter(readsDesc, st.Reads, name)
		counter(queriesDesc, st.Queries, name)
		counter(refusalsDesc, st.Refused, name)
	}
	for name, c := range e.regionCounts() {
		gauge(regionsDesc, c.registered, name, "registered")
		gauge(regionsDesc, c.pending, name, "pending")
		gauge(regionsDesc, c.failed, name, "failed")
	}
}
