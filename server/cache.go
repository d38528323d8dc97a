package server

import (
	"fmt"
	"math"
	"path/filepath"

	"github.com/kvd-io/kvd/storage/diskcache"
)

// openDiskCache opens the disk tier of cache namespaces if the node has an origin. A drive that
// does not work is reported by the health check instead of keeping the node from starting.
func (n *Node) openDiskCache() {
	if len(n.cfg.Origins) == 0 {
		return
	}
	n.diskCache = diskcache.Open(diskcache.Config{
		Dirs: n.diskCacheDirs(), Capacity: n.diskCacheCapacity,
		// Evict cached chunks well before the disk is so full that the node rejects replicated
		// writes.
		MinFree:    4 * int64(n.cfg.MinFreeDisk),
		MaxEntries: int(n.cfg.Memory.DiskCacheIndex() / diskcache.MemoryPerEntry),
		QueueBytes: int(n.cfg.Memory.DiskCacheQueue()), Logger: n.log,
	})
}

func (n *Node) diskCacheCapacity(volume int64) int64 {
	switch {
	case n.cfg.DiskCacheBytes != 0:
		return int64(min(n.cfg.DiskCacheBytes, math.MaxInt64>>8)) // the sum over all drives must not overflow
	case len(n.cfg.DiskCacheDirs) == 0:
		return volume / 2
	}
	return volume / 5 * 4
}

func (n *Node) diskCacheDirs() []string {
	if len(n.cfg.DiskCacheDirs) == 0 {
		return []string{filepath.Join(n.cfg.DataDir, "cache")}
	}
	// The directories are not locked and may be shared by several nodes, so each node uses its own
	// subdirectory.
	var dirs []string
	for _, dir := range n.cfg.DiskCacheDirs {
		dirs = append(dirs, filepath.Join(dir, fmt.Sprintf("%s-%d", n.ClusterID(), n.members.NodeID())))
	}
	return dirs
}
