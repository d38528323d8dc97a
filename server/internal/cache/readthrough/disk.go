package readthrough

import (
	"encoding/binary"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/diskcache"
)

// diskKey returns the key of a chunk in the disk cache. The disk cache also holds records of an
// object's size, version and metadata. For those, c.object has a key but an empty version.
func (st *store) diskKey(c *chunk) diskcache.Key {
	if c.evictable() {
		return st.evictableDiskKey(c.key, c.size)
	}
	k := diskcache.Key{
		Namespace: st.namespace, ID: c.key, Size: c.size,
		Placement: st.placement(c), Index: c.index,
	}
	// Mixing the stamp into the ID hides the chunks that were read under any other.
	binary.LittleEndian.PutUint32(k.ID[:], binary.LittleEndian.Uint32(k.ID[:])^c.stamp)
	if c.object.Version == "" {
		// This is a metadata record, not object data. It gets an index that no chunk has, because
		// the disk cache would otherwise mistake it for another version of the object's first
		// chunk.
		k.Index = -1
	}
	return k
}

// Drives returns the status of the node's cache drives.
func (s *Service) Drives() []*kvdv1.CacheDrive {
	var drives []*kvdv1.CacheDrive
	for _, d := range s.cfg.Disk.Drives() {
		drive := &kvdv1.CacheDrive{Dir: d.Dir, CapacityBytes: uint64(d.Capacity), UsedBytes: uint64(d.Bytes)}
		if d.Fault != nil {
			drive.Fault = string(d.Fault.Kind)
			drive.Cause = d.Fault.Error()
		}
		drives = append(drives, drive)
	}
	return drives
}

func registerDiskMetrics(r prometheus.Registerer, disk *diskcache.Cache) {
	f := promauto.With(r)
	stats := disk.Stats
	drives := disk.Drives
	counter := func(name, help string, value func() uint64) {
		f.NewCounterFunc(prometheus.CounterOpts{Name: name, Help: help}, func() float64 { return float64(value()) })
	}
	f.NewGaugeFunc(prometheus.GaugeOpts{Name: "kvd_cache_disk_faulty_drives", Help: "Cache drives that are out of use."},
		func() (faulty float64) {
			for _, d := range drives() {
				if d.Fault != nil {
					faulty++
				}
			}
			return faulty
		})
	counter("kvd_cache_disk_evictions_total", "Chunks evicted from the disk tier.",
		func() uint64 { return stats().Evictions })
	counter("kvd_cache_disk_corruptions_total", "Damaged chunks found in the disk tier and discarded.",
		func() uint64 { return stats().Corruptions })
	counter("kvd_cache_disk_abandoned_reads_total",
		"Reads of the disk tier that missed because the drive did not answer in time.",
		func() uint64 { return stats().AbandonedReads })
	counter("kvd_cache_disk_declined_writes_total",
		"Chunks not written to the disk tier because it is full of chunks that are in use.",
		func() uint64 { return stats().DeclinedWrites })
	counter("kvd_cache_disk_dropped_writes_total",
		"Chunks not written to the disk tier because the drive could not keep up or was out of use.",
		func() uint64 { return stats().DroppedWrites })
}
