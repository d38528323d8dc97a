package traffic

import (
	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// CacheCounts counts what has happened in a namespace that evicts. Each event is counted by one
// node, so the sums over the nodes are the cluster's counts.
type CacheCounts struct {
	// Hits and Misses count the gets that clients have reported.
	Hits   uint64 `json:"hits"`
	Misses uint64 `json:"misses"`
	// Evictions counts the values that were removed to make room. It omits those that were lost.
	Evictions uint64 `json:"evictions"`
}

// CacheTotals holds a node's counts for one namespace, including those from before it restarted.
type CacheTotals struct {
	Namespace string `json:"namespace"`
	CacheCounts
}

// cacheMetrics start at zero in each process, as Prometheus expects.
type cacheMetrics struct {
	hits, misses, evictions, evictedMisses *prometheus.CounterVec
}

func newCacheMetrics() cacheMetrics {
	counter := func(name, help string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{"namespace"})
	}
	return cacheMetrics{
		hits: counter("kvd_namespace_hits_total",
			"Gets that returned a value, in a namespace that evicts. Each client reports them to one server."),
		misses: counter("kvd_namespace_misses_total",
			"Gets that found no value, in a namespace that evicts. Each client reports them to one server."),
		evictions: counter("kvd_namespace_evictions_total",
			"Values that this node removed from a namespace that evicts, to make room for others."),
		evictedMisses: counter("kvd_namespace_evicted_misses_total",
			"Keys that were requested again after their eviction. More room would have made these misses hits."),
	}
}

func (m cacheMetrics) vectors() []*prometheus.CounterVec {
	return []*prometheus.CounterVec{m.hits, m.misses, m.evictions, m.evictedMisses}
}

// AddCacheCounts adds to the counts of a namespace that evicts.
func (c *Counters) AddCacheCounts(ns *kvdv1.NamespaceInfo, added CacheCounts) {
	if added == (CacheCounts{}) {
		return
	}
	name := ns.GetName()
	c.cache.hits.WithLabelValues(name).Add(float64(added.Hits))
	c.cache.misses.WithLabelValues(name).Add(float64(added.Misses))
	c.cache.evictions.WithLabelValues(name).Add(float64(added.Evictions))
	c.cache.evictedMisses.WithLabelValues(name) // so that a query finds zero instead of no series
	c.totalsOf(ns.GetId(), name).addCacheCounts(added)
	c.cacheChanged.Notify()
}

// AddEvictedMisses counts keys that were requested again after they had been evicted.
func (c *Counters) AddEvictedMisses(ns *kvdv1.NamespaceInfo, keys int) {
	c.cache.evictedMisses.WithLabelValues(ns.GetName()).Add(float64(keys))
}

// CacheTotalsChanged returns a channel that has a value if the result of CacheTotals has grown since
// the last receive.
func (c *Counters) CacheTotalsChanged() <-chan struct{} { return c.cacheChanged }

// CacheTotals returns the totals that are not zero, by namespace ID.
func (c *Counters) CacheTotals() map[uint32]CacheTotals {
	all := map[uint32]CacheTotals{}
	for id, value := range c.totals.Range {
		t := value.(*totals)
		if counts := t.cacheCounts(); counts != (CacheCounts{}) {
			all[id.(uint32)] = CacheTotals{Namespace: t.namespace, CacheCounts: counts}
		}
	}
	return all
}

// RestoreCacheTotals adds an earlier process's CacheTotals to the totals, but not to the metrics.
func (c *Counters) RestoreCacheTotals(saved map[uint32]CacheTotals) {
	for id, t := range saved {
		c.totalsOf(id, t.Namespace).addCacheCounts(t.CacheCounts)
	}
}

func (t *totals) addCacheCounts(added CacheCounts) {
	t.hits.Add(added.Hits)
	t.misses.Add(added.Misses)
	t.evictions.Add(added.Evictions)
}

func (t *totals) cacheCounts() CacheCounts {
	return CacheCounts{Hits: t.hits.Load(), Misses: t.misses.Load(), Evictions: t.evictions.Load()}
}
