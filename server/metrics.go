package server

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/grpcapi/activity"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// maxScrapes limits concurrent requests to the metrics endpoint, because it is unauthenticated.
const maxScrapes = 4

// metrics holds the registry in which a node's components register their metrics.
type metrics struct {
	registry *registry
	scrapes  chan struct{} // a semaphore
	activity activity.Recorder
	traffic  *traffic.Counters
}

// newMetrics returns a registry with the metrics of the process. t is nil if the node does not use
// TLS.
func newMetrics(t *TLS) *metrics {
	m := &metrics{registry: &registry{Registry: prometheus.NewRegistry()}, traffic: traffic.NewCounters()}
	m.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	m.registry.MustRegister(certificateCollector{t}, m.traffic)
	m.scrapes = make(chan struct{}, maxScrapes)
	return m
}

// ServeMetrics serves the node's metrics in the Prometheus text format. Anyone may read them, but only those who
// may use a namespace learn its URL; see hideURLs.
func (n *Node) ServeMetrics(w http.ResponseWriter, r *http.Request, visible []*kvdv1.NamespaceInfo) {
	select {
	case n.metrics.scrapes <- struct{}{}:
		defer func() { <-n.metrics.scrapes }()
	default:
		http.Error(w, "too many concurrent requests for the metrics; try again", http.StatusServiceUnavailable)
		return
	}
	gather := func() ([]*dto.MetricFamily, error) {
		families, err := n.metrics.registry.Gather()
		return hideURLs(families, n.cluster.Namespaces.List(), visible), err
	}
	promhttp.HandlerFor(prometheus.GathererFunc(gather), promhttp.HandlerOpts{}).ServeHTTP(w, r)
}

// hideURLs replaces the URL in the label of each namespace that is not visible. The label becomes the name
// that an operator has given the namespace, or else its ID, as in "#7". A namespace that has just been
// dropped has neither, so its series are left out.
func hideURLs(families []*dto.MetricFamily, all, visible []*kvdv1.NamespaceInfo) []*dto.MetricFamily {
	labels := map[string]string{}
	for _, ns := range all {
		labels[ns.GetName()] = cmp.Or(ns.GetAlias(), fmt.Sprint("#", ns.GetId()))
	}
	for _, ns := range visible {
		labels[ns.GetName()] = ns.GetName()
	}
	hasURL := func(l *dto.LabelPair) bool { return l.GetName() == "namespace" && objecturl.Is(l.GetValue()) }
	var shown []*dto.MetricFamily
	for _, f := range families {
		var series []*dto.Metric
		for _, m := range f.GetMetric() {
			if i := slices.IndexFunc(m.GetLabel(), hasURL); i >= 0 {
				label, exists := labels[m.Label[i].GetValue()]
				if !exists {
					continue
				}
				m.Label = slices.Clone(m.Label) // it belongs to the collector
				m.Label[i] = &dto.LabelPair{Name: m.Label[i].Name, Value: &label}
			}
			series = append(series, m)
		}
		if len(series) > 0 {
			f.Metric = series
			shown = append(shown, f)
		}
	}
	return shown
}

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
