package server

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxDriveBytes keeps sums of capacities from overflowing.
const maxDriveBytes = math.MaxInt64 >> 13

// openDiskCache opens the disk tier of cache namespaces if the node has a store. A drive that
// does not work is reported by the health check instead of keeping the node from starting.
func (n *Node) openDiskCache() {
	if len(n.cfg.Stores) == 0 {
		return
	}
	n.diskCache = diskcache.Open(diskcache.Config{
		Dirs: n.diskCacheDirs(), FS: n.cfg.DiskCacheFS, Capacity: n.cfg.driveCapacity,
		// Evict cached chunks well before the disk is so full that the node rejects replicated
		// writes.
		MinFree:    4 * int64(n.cfg.MinFreeDisk),
		Reserved:   n.pieces.Reserved,
		MaxEntries: int(n.cfg.Memory.DiskCacheIndex() / diskcache.MemoryPerEntry),
		QueueBytes: int(n.cfg.Memory.DiskCacheQueue()), Owned: n.ownedChunks, Logger: n.log,
	})
	n.registerCacheCapacity()
}

func (n *Node) diskCacheDirs() []string {
	if len(n.cfg.DiskCacheDirs) == 0 {
		return []string{filepath.Join(n.cfg.DataDir, "cache")}
	}
	// The directories are not locked and may be shared by several nodes, so each node uses its own
	// subdirectory. A rebuilt node inherits its predecessor's, along with the chunks in it. So does a
	// server of a successor, which has the same hash seed, and a cache node of any cluster.
	nodes, _ := n.members.Nodes()
	id := cmp.Or(meta.CacheShares(nodes)[n.members.NodeID()].ID, n.members.NodeID())
	name := fmt.Sprintf("%016x-%d", n.members.Spec().GetHashSeed(), id)
	if n.cfg.isCache() && n.members.Node(n.members.NodeID()) == nil {
		id = n.cfg.cacheID() // the node was forgotten, and is about to ask for this share
	}
	if id >= minCacheID {
		name = fmt.Sprintf("cache-%016x", id)
	}
	var dirs []string
	for _, dir := range n.cfg.DiskCacheDirs {
		dirs = append(dirs, filepath.Join(dir, name))
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// registerCacheCapacity sets the node's weight as an owner of chunks. Drives that are out of use
// still count, because a change of weight moves chunks between nodes.
func (n *Node) registerCacheCapacity() {
	if n.diskCache == nil {
		return
	}
	var total uint64
	for _, d := range n.diskCache.Drives() {
		if d.Capacity == 0 {
			return
		}
		total += uint64(d.Capacity)
	}
	n.members.SetCacheBytes(max(total, n.cfg.ArenaBytes))
}

// ownedChunks returns a function that reports whether this node owns a chunk. While another node
// is down, that includes a part of its share.
func (n *Node) ownedChunks() func(layout.KeyHash) bool {
	nodes, _ := n.members.Nodes()
	shares := meta.CacheShares(nodes)
	self := shares[n.members.NodeID()]
	var rivals []meta.CacheShare
	for _, node := range nodes {
		if node.GetState() != kvdv1.NodeState_NODE_STATE_REMOVED && n.members.Connected(node.GetNodeId()) {
			rivals = append(rivals, shares[node.GetNodeId()])
		}
	}
	return func(h layout.KeyHash) bool {
		score := h.Score(self.ID, self.Weight)
		return !slices.ContainsFunc(rivals, func(s meta.CacheShare) bool { return h.Score(s.ID, s.Weight) > score })
	}
}

// peerProviders returns the transports over which this node reads the memory of others: those that it
// serves itself, except shared memory.
func (n *Node) peerProviders() []rdma.Provider {
	var providers []rdma.Provider
	for _, p := range n.cfg.Providers {
		if byPointer, ok := p.(*tcp.Provider); ok {
			p = *byPointer
		}
		if overTCP, ok := p.(tcp.Provider); ok && overTCP.ServerTLS != nil && n.creds.TLS != nil {
			overTCP.ClientTLS = n.creds.TLS.PeerReadConfig(n.members.Hosts)
			p = overTCP
		}
		if p.Name() != "shm" {
			providers = append(providers, p)
		}
	}
	return providers
}

// driveCapacity returns the limit on the disk tier in a directory on a volume of the given size.
func (c *Config) driveCapacity(volume int64) int64 {
	switch {
	case c.DiskCacheBytes != 0:
		return int64(min(c.DiskCacheBytes, uint64(volume), maxDriveBytes))
	case len(c.DiskCacheDirs) == 0:
		return min(volume/2, maxDriveBytes)
	}
	return min(volume/5*4, maxDriveBytes)
}

// DiskCacheCapacity returns the capacity in bytes that the disk tier will have, so that memory can
// be planned for its index. A volume that does not answer within a second counts as very large.
func (c *Config) DiskCacheCapacity() (total uint64) {
	dirs := c.DiskCacheDirs
	if len(dirs) == 0 {
		dirs = []string{c.DataDir}
	}
	sizes := make(chan int64, len(dirs))
	for _, dir := range dirs {
		go func() { sizes <- volumeSize(dir) }()
	}
	deadline := time.Now().Add(time.Second)
	for range dirs {
		select {
		case size := <-sizes:
			total += uint64(c.driveCapacity(size))
		case <-time.After(time.Until(deadline)):
			total += uint64(c.driveCapacity(maxDriveBytes))
		}
	}
	return total
}

// volumeSize returns the size of the volume on which a directory is or will be, or zero on error.
func volumeSize(dir string) int64 {
	usage, err := vfs.Default.GetDiskUsage(dir)
	if parent := filepath.Dir(dir); errors.Is(err, fs.ErrNotExist) && parent != dir {
		return volumeSize(parent)
	}
	return int64(min(usage.TotalBytes, maxDriveBytes))
}
