package quota

import (
	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

var (
	memoryDesc = newDesc("kvd_namespace_memory_bytes", "Arena memory that the namespace uses on this node.")
	storedDesc = newDesc("kvd_namespace_stored_bytes", "Size of the keys and values in the shards that this node leads.")
	diskDesc   = newDesc("kvd_namespace_disk_tier_bytes", "Size of the namespace's disk tier on this node.")

	memoryQuotaDesc  = newDesc("kvd_namespace_quota_bytes", "Memory quota per node, or 0 if there is none.")
	storageQuotaDesc = newDesc("kvd_namespace_storage_quota_bytes", "Storage quota of the cluster, or 0 if there is none.")
)

func newDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc(name, help, []string{"namespace"}, nil)
}

// Cache knows how much disk space each namespace's cached objects use. readthrough.Service
// implements it.
type Cache interface {
	// FillUsage sets the fields of u that describe the cache, for the namespace that u names.
	FillUsage(u *kvdv1.NamespaceUsage)
}

// A Collector exports each namespace's usage and quotas as metrics.
type Collector struct {
	Manager *Manager
	Cache   Cache
}

// Describe implements prometheus.Collector.
func (Collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{memoryDesc, storedDesc, diskDesc, memoryQuotaDesc, storageQuotaDesc} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c Collector) Collect(ch chan<- prometheus.Metric) {
	m := c.Manager
	// Register this scrape as a request in flight, so that shutdown does not free the arena while
	// the scrape reads it.
	if !m.cfg.Life.Ready() || !m.cfg.Life.Requests.Enter() {
		return
	}
	defer m.cfg.Life.Requests.Leave()
	for _, ns := range m.cfg.Namespaces.List() {
		u := m.Usage(ns)
		c.Cache.FillUsage(u)
		for d, value := range map[*prometheus.Desc]uint64{
			memoryDesc: u.GetMemoryBytes(), storedDesc: u.GetStoredBytes(), diskDesc: u.GetDiskTierBytes(),
			memoryQuotaDesc: ns.GetMemoryQuotaBytes(), storageQuotaDesc: ns.GetStorageQuotaBytes(),
		} {
			ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(value), ns.GetName())
		}
	}
}
