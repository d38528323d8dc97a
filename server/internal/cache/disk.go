package cache

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// minCacheID is the lowest share ID of a cache node, a member without Raft replicas. A share ID is
// the input with which rendezvous hashing assigns chunks to a node. Servers use node IDs for that,
// which are all lower.
const minCacheID = 1 << 62

// ShareID returns the ID that a cache node asks to use in the rendezvous hashing that assigns
// chunks to nodes. The ID depends only on the host and the listen address, which distinguishes two
// nodes on one host. A node that loses its data directory or joins anew is therefore assigned the
// chunks that are already on its drives.
func ShareID(host, listenAddr string) uint64 {
	return xxh3.HashString(host+" "+listenAddr)>>2 | minCacheID
}

// DiskConfig configures the disk tier, the cache of chunks on the node's drives.
type DiskConfig struct {
	// Config holds the node's settings. Config.Dirs lists the directories that the operator has
	// named, and may be empty. OpenDisk sets Config.Owned.
	diskcache.Config
	// DataDir is the node's data directory, which holds the cached chunks if Dirs is empty.
	DataDir string
	// ShareID decides which chunks a cache node caches (see [ShareID]). It is zero on a server.
	ShareID uint64
	Members *membership.Manager
}

// OpenDisk opens the disk tier, the cache of chunks on the node's drives. A drive that does not
// work is reported by the health check instead of keeping the node from starting.
func OpenDisk(cfg DiskConfig) *diskcache.Cache {
	settings := cfg.Config
	settings.Dirs = cfg.ownDirs()
	settings.Owned = func() func(layout.KeyHash) bool { return OwnedChunks(cfg.Members) }
	return diskcache.Open(settings)
}

// ownDirs returns the directories of this node's disk tier, which no other node uses.
func (cfg DiskConfig) ownDirs() []string {
	if len(cfg.Dirs) == 0 {
		return []string{filepath.Join(cfg.DataDir, "cache")}
	}
	// Several nodes may be configured with the same directories, which are not locked, so each node
	// uses its own subdirectory. The subdirectory is named after the ID that is hashed to assign
	// chunks to the node. A replacement node inherits that ID, and therefore finds the chunks that
	// its predecessor cached. Server IDs repeat across clusters, so a server's subdirectory is also
	// named after the cluster's hash seed. The seed differs between clusters, but stays the same
	// when a cluster is restored from a backup of its metadata.
	nodes, _ := cfg.Members.Nodes()
	id := cmp.Or(meta.CacheShares(nodes)[cfg.Members.NodeID()].ID, cfg.Members.NodeID())
	name := fmt.Sprintf("%016x-%d", cfg.Members.Spec().GetHashSeed(), id)
	if cfg.ShareID != 0 && cfg.Members.Node(cfg.Members.NodeID()) == nil {
		// This cache node has been removed from the cluster's list of nodes, so the list cannot
		// supply the ID by which chunks are assigned to it. The node is about to rejoin with
		// cfg.ShareID as that ID, so use the subdirectory for cfg.ShareID.
		id = cfg.ShareID
	}
	if id >= minCacheID {
		name = fmt.Sprintf("cache-%016x", id)
	}
	var dirs []string
	for _, dir := range cfg.Dirs {
		dirs = append(dirs, filepath.Join(dir, name))
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// OwnedChunks returns a function that reports whether this node owns the chunk with a given
// placement hash. Only live nodes count, so while another node is down, this node owns some of its
// chunks.
func OwnedChunks(members *membership.Manager) func(layout.KeyHash) bool {
	nodes, _ := members.Nodes()
	shares := meta.CacheShares(nodes)
	self := shares[members.NodeID()]
	var live []meta.CacheShare
	for _, node := range nodes {
		if members.Alive(node.GetNodeId()) {
			live = append(live, shares[node.GetNodeId()])
		}
	}
	return func(h layout.KeyHash) bool {
		score := h.Score(self.ID, self.Weight)
		return !slices.ContainsFunc(live, func(s meta.CacheShare) bool { return h.Score(s.ID, s.Weight) > score })
	}
}
