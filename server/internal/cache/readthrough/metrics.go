package readthrough

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

var tierLabels = [...]string{
	kvdv1.Tier_TIER_MEMORY: "memory",
	kvdv1.Tier_TIER_DISK:   "disk",
	kvdv1.Tier_TIER_PEER:   "peer",
	kvdv1.Tier_TIER_ORIGIN: "origin",
}

type metrics struct {
	reads, readBytes, inlineBytes, originBytes, originErrors *prometheus.CounterVec
	noncurrentReads                                          *prometheus.CounterVec
	originLatency                                            prometheus.Histogram
	pending                                                  *pendingRequests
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
		readBytes: counter("kvd_cache_read_bytes_total", "Total size of the chunks counted by kvd_cache_reads_total.",
			"tier"),
		inlineBytes: counter("kvd_cache_grpc_bytes_total",
			"The part of kvd_cache_read_bytes_total that gRPC carried instead of one-sided READs."),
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
	reads, readBytes          [len(tierLabels)]prometheus.Counter
	inlineBytes               prometheus.Counter
	originBytes, originErrors prometheus.Counter
	noncurrentReads           prometheus.Counter
	originLatency             prometheus.Histogram
	// served counts the same bytes as the readBytes metric. Unlike the metric, it restarts from
	// zero if the namespace is dropped and created again.
	served [len(tierLabels)]atomic.Uint64
	// indexHitBytes is the part of the arena's hits that were reads of listings instead of data.
	indexHitBytes atomic.Uint64
}

func (m *metrics) forNamespace(name string) *namespaceMetrics {
	n := &namespaceMetrics{
		name: name, pending: m.pending, inlineBytes: m.inlineBytes.WithLabelValues(name),
		originBytes: m.originBytes.WithLabelValues(name), originErrors: m.originErrors.WithLabelValues(name),
		originLatency:   m.originLatency,
		noncurrentReads: m.noncurrentReads.WithLabelValues(name),
	}
	for tier, label := range tierLabels {
		if label != "" {
			n.reads[tier] = m.reads.WithLabelValues(name, label)
			n.readBytes[tier] = m.readBytes.WithLabelValues(name, label)
		}
	}
	return n
}

func (n *namespaceMetrics) countRead(c *chunk) {
	if c.result.GetDelivery() == kvdv1.FetchResponse_DELIVERY_UNSPECIFIED || c.inIndex() {
		return
	}
	tier := c.result.GetTier()
	n.reads[tier].Inc()
	n.readBytes[tier].Add(float64(c.length))
	n.served[tier].Add(uint64(c.length))
	if c.inline != nil {
		n.inlineBytes.Add(float64(c.length))
	}
}

// FillUsage sets three fields of u for a cache namespace: the size of its disk tier, the bytes
// served from the origin and the bytes that were not found in memory. The last two count only data
// sent to clients, so they exclude warm-ups. It also takes the reads of listings out of u's hits.
func (s *Service) FillUsage(u *kvdv1.NamespaceUsage) {
	u.DiskTierBytes = uint64(s.cfg.Disk.Namespaces()[u.GetNamespaceId()].Bytes)
	s.mu.Lock()
	defer s.mu.Unlock()
	if st := s.mu.stores[u.GetNamespaceId()]; st != nil {
		u.HitBytes -= min(u.HitBytes, st.counts.indexHitBytes.Load())
		u.OriginBytes = st.counts.served[kvdv1.Tier_TIER_ORIGIN].Load()
		u.MissBytes = st.counts.served[kvdv1.Tier_TIER_DISK].Load() + u.OriginBytes
	}
}
