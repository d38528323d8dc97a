package server

import (
	"cmp"
	"errors"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/origin"
)

// maxDriveBytes caps the cache capacity of one drive, to keep sums of capacities from overflowing.
const maxDriveBytes = math.MaxInt64 >> 13

// driveCapacity returns the limit on the bytes cached in a directory on a volume of the given size.
func (c *Config) driveCapacity(volume int64) int64 {
	if c.DiskCacheLimit != nil {
		return int64(min(c.DiskCacheLimit(), uint64(c.maxDriveCapacity(volume))))
	}
	return c.maxDriveCapacity(volume)
}

func (c *Config) maxDriveCapacity(volume int64) int64 {
	switch {
	case c.DiskCacheBytes != 0:
		return int64(min(c.DiskCacheBytes, uint64(volume), maxDriveBytes))
	case len(c.DiskCacheDirs) == 0:
		return min(volume/2, maxDriveBytes)
	}
	return min(volume/5*4, maxDriveBytes)
}

// DiskCacheCapacity returns the capacity in bytes that the cache on disk will have, so that memory
// can be planned for that cache's index. A volume of unknown size counts as very large, because too
// small an index would evict what is cached.
func (c *Config) DiskCacheCapacity() (total uint64) {
	for _, v := range c.volumes(c.DiskCacheDirs, maxDriveBytes) {
		total += uint64(c.driveCapacity(v.size))
	}
	return total
}

// capacity returns what the node tells the cluster about its size.
func (c *Config) capacity() *kvdv1.NodeCapacity {
	capacity := &kvdv1.NodeCapacity{
		ReadRequests: uint32(c.Memory.ReadRequests()),
		UploadParts:  uint32(c.Memory.UploadParts(origin.PartSize(0))),
	}
	counted := map[vfs.DeviceID]bool{}
	for _, v := range c.volumes(c.WriteDirs, 0) {
		if v.device == (vfs.DeviceID{}) || !counted[v.device] {
			capacity.WriteBytes += uint64(v.size)
		}
		counted[v.device] = true
	}
	return capacity
}

type volumeInfo struct {
	size   int64
	device vfs.DeviceID // zero if unknown
}

// volumes returns the volume of each of dirs, or of DataDir if there are none, in any order.
// A volume that fails or does not answer within a second has the size ifUnknown.
func (c *Config) volumes(dirs []string, ifUnknown int64) (volumes []volumeInfo) {
	if len(dirs) == 0 {
		dirs = []string{c.DataDir}
	}
	fsys := cmp.Or(c.FS, fsutil.Private)
	answers := make(chan volumeInfo, len(dirs))
	for _, dir := range dirs {
		go func() { answers <- volumeOf(fsys, dir, ifUnknown) }()
	}
	deadline := time.Now().Add(time.Second)
	for range dirs {
		select {
		case v := <-answers:
			volumes = append(volumes, v)
		case <-time.After(time.Until(deadline)):
			volumes = append(volumes, volumeInfo{size: ifUnknown})
		}
	}
	return volumes
}

// volumeOf returns the volume on which a directory is or will be. Its size is ifUnknown on error.
func volumeOf(fsys vfs.FS, dir string, ifUnknown int64) volumeInfo {
	usage, err := fsys.GetDiskUsage(dir)
	if parent := filepath.Dir(dir); errors.Is(err, fs.ErrNotExist) && parent != dir {
		return volumeOf(fsys, parent, ifUnknown)
	}
	if err != nil {
		return volumeInfo{size: ifUnknown}
	}
	v := volumeInfo{size: int64(min(usage.TotalBytes, maxDriveBytes))}
	if info, err := fsys.Stat(dir); err == nil {
		v.device = info.DeviceID()
	}
	return v
}

// logReserve returns the space in bytes that copies of written data must leave for the Raft logs.
func (c *Config) logReserve() uint64 {
	if c.isCache() {
		return 0
	}
	return cmp.Or(c.LogReserveBytes, uint64(c.Shards)*c.LogRetainBytes)
}

// hasWriteDir reports whether the node keeps all pieces outside the directory of its Raft log.
func (c *Config) hasWriteDir() bool {
	inDataDir := func(dir string) bool {
		relative, err := filepath.Rel(c.DataDir, dir)
		return err == nil && filepath.IsLocal(relative)
	}
	return len(c.WriteDirs) > 0 && !slices.ContainsFunc(c.WriteDirs, inDataDir)
}
