package server

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/storage/diskcache"
)

// openDiskCache opens the disk tier of cache namespaces if the node has an origin.
func (n *Node) openDiskCache() error {
	if len(n.cfg.Origins) == 0 {
		return nil
	}
	dir := n.diskCacheDir()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return configError(fmt.Errorf("create the disk cache directory: %w; check --disk-cache-dir", err))
	}
	volume, err := vfs.Default.GetDiskUsage(dir)
	if err != nil {
		return fmt.Errorf("check the size of the disk cache's volume: %w", err)
	}
	n.diskCache, err = diskcache.Open(diskcache.Config{
		Dir: dir, Capacity: int64(min(cmp.Or(n.cfg.DiskCacheBytes, volume.TotalBytes/2), math.MaxInt64)),
		// Evict cached chunks well before the disk is so full that the node rejects replicated
		// writes.
		MinFree:    4 * int64(n.cfg.MinFreeDisk),
		MaxEntries: int(n.cfg.Memory.DiskCacheIndex() / diskcache.MemoryPerEntry), Logger: n.log,
	})
	return err
}

func (n *Node) diskCacheDir() string {
	if n.cfg.DiskCacheDir == "" {
		return filepath.Join(n.cfg.DataDir, "cache")
	}
	// DiskCacheDir is not locked and may be shared by several nodes, so each node uses its own
	// subdirectory.
	return filepath.Join(n.cfg.DiskCacheDir, fmt.Sprintf("%s-%d", n.ClusterID(), n.members.NodeID()))
}
