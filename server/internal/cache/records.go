package cache

import (
	"github.com/kvd-io/kvd/server/internal/cache/evictable"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// limitedUsage makes the evictor keep the records of all namespaces that evict within a fixed size, even if the
// disks have room for more.
type limitedUsage struct {
	evictable.Usage
	namespaces *meta.Namespaces
	limit      int64
}

// Room returns the room for the records of one namespace. The namespaces that have values get equal shares.
func (u limitedUsage) Room() int64 {
	var sharing int64
	for _, ns := range u.namespaces.List() {
		if ns.GetEvict() && u.Used(ns) > 0 {
			sharing++
		}
	}
	return min(u.Usage.Room(), u.limit/max(sharing, 1))
}

// evictableUsage returns what the evictor is told about the shards' size and room.
func (c *Config) evictableUsage() evictable.Usage {
	if c.EvictableRecordBytes == 0 {
		return c.Store.Quotas
	}
	return limitedUsage{Usage: c.Store.Quotas, namespaces: c.Cluster.Namespaces, limit: c.EvictableRecordBytes}
}
