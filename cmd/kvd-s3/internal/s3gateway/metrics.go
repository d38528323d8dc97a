package s3gateway

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	requests    *prometheus.CounterVec
	duration    *prometheus.HistogramVec
	inFlight    prometheus.Gauge
	sent        prometheus.Counter
	received    prometheus.Counter
	interrupted prometheus.Counter
}

func newMetrics(registry prometheus.Registerer) *metrics {
	f := promauto.With(registry)
	counter := func(name, help string) prometheus.Counter {
		return f.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	return &metrics{
		requests: f.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_s3_requests_total", Help: "Finished requests by operation and HTTP status.",
		}, []string{"operation", "status"}),
		duration: f.NewHistogramVec(prometheus.HistogramOpts{
			Name: "kvd_s3_request_duration_seconds", Help: "Time from a request's headers to the end of its response.",
			Buckets: prometheus.ExponentialBuckets(100e-6, 4, 11),
		}, []string{"operation"}),
		inFlight: f.NewGauge(prometheus.GaugeOpts{Name: "kvd_s3_requests_in_flight", Help: "Requests in progress."}),
		sent:     counter("kvd_s3_sent_bytes_total", "Object data sent to clients."),
		received: counter("kvd_s3_received_bytes_total", "Object data received from clients."),
		interrupted: counter("kvd_s3_interrupted_responses_total",
			"Responses cut short because a read from the cluster failed."),
	}
}

func (m *metrics) finished(operation string, status int, elapsed time.Duration) {
	m.inFlight.Dec()
	m.requests.WithLabelValues(operation, strconv.Itoa(status)).Inc()
	m.duration.WithLabelValues(operation).Observe(elapsed.Seconds())
}
