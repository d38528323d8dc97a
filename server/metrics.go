package server

import (
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/kvd-io/kvd/server/internal/grpcapi/activity"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// maxScrapes limits concurrent requests to the metrics endpoint, because it is unauthenticated.
const maxScrapes = 4

// metrics holds the registry in which a node's components register their metrics.
type metrics struct {
	registry *registry
	handler  http.Handler
	activity activity.Recorder
	traffic  *traffic.Counters
}

// newMetrics returns a registry with the metrics of the process. t is nil if the node does not use
// TLS.
func newMetrics(t *TLS) *metrics {
	m := &metrics{registry: &registry{Registry: prometheus.NewRegistry()}, traffic: traffic.NewCounters()}
	m.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	m.registry.MustRegister(certificateCollector{t}, m.traffic)
	m.handler = promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes})
	return m
}

// MetricsHandler serves the node's metrics in the Prometheus text format.
func (n *Node) MetricsHandler() http.Handler { return n.metrics.handler }

var certificateExpiryDesc = prometheus.NewDesc("kvd_certificate_expiry_timestamp_seconds",
	"Unix time at which the node's TLS certificate expires. Absent without TLS.", nil, nil)

// certificateCollector exports when the node's certificate expires, if it has one.
type certificateCollector struct{ tls *TLS }

// Describe implements prometheus.Collector.
func (certificateCollector) Describe(ch chan<- *prometheus.Desc) { ch <- certificateExpiryDesc }

// Collect implements prometheus.Collector.
func (c certificateCollector) Collect(ch chan<- prometheus.Metric) {
	if c.tls != nil {
		ch <- prometheus.MustNewConstMetric(certificateExpiryDesc, prometheus.GaugeValue, float64(c.tls.Expiry().Unix()))
	}
}
