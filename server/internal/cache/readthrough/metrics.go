package readthrough

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

type metrics struct {
	reads, originBytes, originErrors *prometheus.CounterVec
	noncurrentReads                  *prometheus.CounterVec
	originLatency                    prometheus.Histogram
	pending                          *pendingRequests
}

func newMetrics(r prometheus.Registerer) *metrics {
	f := promauto.With(r)
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return f.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, append([]string{"namespace"}, labels...))
	}
	pending := &pendingRequests{}
	r.MustRegister(pending)
	return &metrics{
		pending: pending,
		reads: counter("kvd_cache_reads_total",
			"Chunks sent to clients, by tier: memory, disk, peer (another node's cache) or origin. "+
				"Chunks that clients find in memory by themselves are not included.", "tier"),
		originBytes:  counter("kvd_origin_read_bytes_total", "Bytes read from the origin, including by warm-ups."),
		originErrors: counter("kvd_origin_errors_total", "Origin requests that failed after all retries."),
		noncurrentReads: counter("kvd_origin_noncurrent_reads_total",
			"Reads of tagged revisions that the origin served from a replaced or deleted version."),
		originLatency: f.NewHistogram(prometheus.HistogramOpts{
			Name: "kvd_origin_read_seconds", Help: "Latency of reading one chunk from an origin.",
			Buckets: prometheus.ExponentialBuckets(100e-6, 2, 20),
		}),
	}
}

// namespaceMetrics holds the Prometheus series of one namespace.
type namespaceMetrics struct {
	name                      string
	pending                   *pendingRequests
	reads                     [kvdv1.NumTiers]prometheus.Counter
	originBytes, originErrors prometheus.Counter
	noncurrentReads           prometheus.Counter
	originLatency             prometheus.Histogram
}

func (m *metrics) forNamespace(name string) *namespaceMetrics {
	n := &namespaceMetrics{
		name: name, pending: m.pending,
		originBytes: m.originBytes.WithLabelValues(name), originErrors: m.originErrors.WithLabelValues(name),
		originLatency:   m.originLatency,
		noncurrentReads: m.noncurrentReads.WithLabelValues(name),
	}
	for tier, label := range traffic.TierLabels {
		if label != "" {
			n.reads[tier] = m.reads.WithLabelValues(name, label)
		}
	}
	return n
}

func (n *namespaceMetrics) countRead(c *chunk) {
	if c.result.GetDelivery() == kvdv1.FetchResponse_DELIVERY_UNSPECIFIED || c.inIndex() {
		return
	}
	n.reads[c.result.GetTier()].Inc()
}

// countInline counts the chunks of values that go to a client over gRPC. The client reports the
// ones that it READs.
func countInline(counters *traffic.Counters, ns *kvdv1.NamespaceInfo, chunks []*chunk) {
	for _, c := range chunks {
		if c.inline != nil && !c.inIndex() {
			counters.AddRead(ns, c.result.GetTier(), traffic.GRPC, uint64(c.length))
		}
	}
}

// FillUsage sets the size of the disk tier of the namespace that u names.
func (s *Service) FillUsage(u *kvdv1.NamespaceUsage) {
	u.DiskTierBytes = uint64(s.cfg.Disk.Namespaces()[u.GetNamespaceId()].Bytes)
}
