package cache

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// minCacheID is above all node IDs, which name the shares of servers.
const minCacheID = 1 << 62

// ShareID returns the ID of the share of chunks that a cache node asks for. It depends on neither the data
// directory nor the cluster, so a host keeps owning what is on its drives. Two nodes on one host differ in
// where they listen.
func ShareID(host, listenAddr string) uint64 {
	return xxh3.HashString(host+" "+listenAddr)>>2 | minCacheID
}

// DiskConfig configures the disk tier.
type DiskConfig struct {
	// Config holds the node's settings. Its Dirs, which may be empty, are those that the operator has
	// named. OpenDisk supplies Owned.
	diskcache.Config
	// DataDir holds the disk tier if Dirs is empty.
	DataDir string
	// ShareID is the result of [ShareID] on a cache node, and zero on a server.
	ShareID uint64
	Members *membership.Manager
}

// OpenDisk opens the disk tier. A drive that does not work is reported by the health check instead of
// keeping the node from starting.
func OpenDisk(cfg DiskConfig) *diskcache.Cache {
	settings := cfg.Config
	settings.Dirs = cfg.ownDirs()
	settings.Owned = func() func(layout.KeyHash) bool { return OwnedChunks(cfg.Members) }
	return diskcache.Open(settings)
}

// ownDirs returns the directories that only this node uses.
func (cfg DiskConfig) ownDirs() []string {
	if len(cfg.Dirs) == 0 {
		return []string{filepath.Join(cfg.DataDir, "cache")}
	}
	// The directories are not locked and may be shared by several nodes, so each node uses its own
	// subdirectory. A rebuilt node inherits its predecessor's, along with the chunks in it. So does a
	// server of a successor, which has the same hash seed, and a cache node of any cluster.
	nodes, _ := cfg.Members.Nodes()
	id := cmp.Or(meta.CacheShares(nodes)[cfg.Members.NodeID()].ID, cfg.Members.NodeID())
	name := fmt.Sprintf("%016x-%d", cfg.Members.Spec().GetHashSeed(), id)
	if cfg.ShareID != 0 && cfg.Members.Node(cfg.Members.NodeID()) == nil {
		id = cfg.ShareID // the node was forgotten, and is about to ask for this share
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

// OwnedChunks returns a function that reports whether this node owns a chunk. While another node
// is down, that includes a part of its share.
func OwnedChunks(members *membership.Manager) func(layout.KeyHash) bool {
	nodes, _ := members.Nodes()
	shares := meta.CacheShares(nodes)
	self := shares[members.NodeID()]
	var connected []meta.CacheShare
	for _, node := range nodes {
		if node.GetState() != kvdv1.NodeState_NODE_STATE_REMOVED && members.Connected(node.GetNodeId()) {
			connected = append(connected, shares[node.GetNodeId()])
		}
	}
	return func(h layout.KeyHash) bool {
		score := h.Score(self.ID, self.Weight)
		return !slices.ContainsFunc(connected, func(s meta.CacheShare) bool { return h.Score(s.ID, s.Weight) > score })
	}
}
