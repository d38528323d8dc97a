// Package cache serves the objects of origins, such as buckets, from the memory and drives of all
// nodes. Cached data can be fetched again, so only the listings of origins are replicated through
// Raft.
//
//   - Package readthrough keeps the chunks that this node owns, and fetches misses from the origin.
//   - Package chunks reads chunks from other nodes.
//   - Package catalog stores each namespace's revisions, which are immutable listings of its
//     origin.
//   - Package evictable keeps the values of namespaces that evict in the same memory and drives.
//   - Package jobs runs the jobs that list and warm.
package cache

import (
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cache/evictable"
	"github.com/kvd-io/kvd/server/internal/cache/jobs"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/kvstore"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// Config configures a Cache. All fields are required.
type Config struct {
	Cluster *cluster.Cluster
	Store   *kvstore.Store
	Limiter *admission.Limiter
	// Disk is the disk tier. The Cache closes it.
	Disk *diskcache.Cache
	// Archive stores the indexes of each origin's object listings in a bucket, so that they survive
	// the loss of the cluster.
	Archive catalog.Archive

	Stores []origin.Store
	// Requesters is nil unless the node reads origins with the credentials of its clients.
	Requesters *origin.Requesters
	// Providers lists the transports over which this node reads the memory of others, best first.
	Providers []rdma.Provider
	// Local means that the node is the local cache.
	Local bool
	// ChunkGrace is how long the cluster keeps the chunks of a partly written index of an origin's
	// objects, unless the writer renews them.
	ChunkGrace time.Duration
	Memory     memory.Budget
	ArenaBytes uint64

	FS      vfs.FS
	DataDir string

	Life    *lifecycle.State
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
	// OriginConnections limits the connections to all origins. Zero means no limit.
	OriginConnections int
	// EvictableRecordBytes limits the records of all namespaces that evict. Zero means no limit.
	EvictableRecordBytes int64
}

// A Cache holds the components that make up a node's cache. They are created in two steps, [Open]
// and [Cache.OpenServices].
type Cache struct {
	cfg Config

	// Open sets these fields.
	Disk        *diskcache.Cache
	Chunks      *chunks.Reader
	Catalogs    *catalog.Store
	ReadThrough *readthrough.Service
	Evictable   *evictable.Service

	// OpenServices sets these fields.
	Server    *readthrough.Server
	Revisions *jobs.Service
}

// Open creates the components that the rest of the node builds on. The caller must call
// OpenServices before the node serves requests.
func Open(cfg Config) *Cache {
	members := cfg.Cluster.Members
	c := &Cache{cfg: cfg, Disk: cfg.Disk}
	c.Chunks = chunks.NewReader(chunks.Config{
		NodeID:    members.NodeID(),
		HashSeed:  members.Spec().GetHashSeed(),
		Replicas:  cfg.Store.Shards,
		Router:    cfg.Cluster.Router,
		Members:   members,
		Dialer:    cfg.Cluster.Peers,
		Health:    cfg.Cluster.Health,
		Providers: cfg.Providers,
		ReadBytes: int64(cfg.Memory.PeerReads()),
		Logger:    logutil.RateLimited(cfg.Logger),
		Metrics:   cfg.Metrics,
	})
	c.Catalogs = &catalog.Store{
		Local:       cfg.Store.Shards,
		Router:      cfg.Cluster.Router,
		Chunks:      c.Chunks,
		Archive:     cfg.Archive,
		Collections: cfg.Cluster.Meta,
		BlobTTL:     cfg.ChunkGrace,
		Mirror: catalog.OpenMirror(catalog.MirrorConfig{
			FS:         cfg.FS,
			Dir:        cfg.DataDir,
			ClusterID:  members.ClusterID(),
			Namespaces: cfg.Cluster.Namespaces,
			Members:    members,
			Dialer:     cfg.Cluster.Peers,
			Logger:     cfg.Logger,
		}),
	}
	c.ReadThrough = readthrough.New(readthrough.Config{
		NodeID:         members.NodeID(),
		Cluster:        members.Spec(),
		Stores:         cfg.Stores,
		ReadRequests:   cfg.Memory.ReadRequests(),
		OriginBytes:    cfg.Memory.OriginReads,
		Connections:    origin.NewConnections(cfg.OriginConnections),
		Namespaces:     cfg.Cluster.Meta,
		ListNamespaces: cfg.Cluster.Namespaces.List,
		Catalogs:       c.Catalogs,
		Arena:          cfg.Store.Arena,
		ArenaBytes:     cfg.ArenaBytes,
		Disk:           cfg.Disk,
		Members:        members,
		Owned:          func() func(layout.KeyHash) bool { return OwnedChunks(members) },
		Chunks:         c.Chunks,
		OverflowBytes:  cfg.Memory.LocalCopyOverflow(),
		Peers:          func() []uint64 { return peerIDs(members) },
		LivePeers:      members.LivePeers,
		Go:             cfg.Life.Go,
		StampBytes:     cfg.Memory.DiskCacheIndex(),
		FS:             cfg.FS,
		DataDir:        cfg.DataDir,
		Local:          cfg.Local,
		Limiter:        cfg.Limiter,
		Logger:         cfg.Logger,
		Traffic:        cfg.Traffic,
		Metrics:        cfg.Metrics,
	})
	c.Evictable = evictable.New(evictable.Config{
		NodeID:     members.NodeID(),
		Spec:       members.Spec(),
		NewMember:  members.IsNew(),
		ChunkGrace: cfg.ChunkGrace,
		HeapBytes:  cfg.Memory.Heap,
		Namespaces: cfg.Cluster.Namespaces,
		Meta:       cfg.Cluster.Meta,
		Members:    members,
		Tiers:      c.ReadThrough,
		Replicas:   cfg.Store.Replicas,
		Shards:     cfg.Store.Shards,
		Usage:      cfg.evictableUsage(),
		Router:     cfg.Cluster.Router,
		Transport:  cfg.Cluster.Peers,
		Limiter:    cfg.Limiter,
		Life:       cfg.Life,
		Logger:     logutil.RateLimited(cfg.Logger),
		Traffic:    cfg.Traffic,
	})
	c.registerCapacity()
	return c
}

// OpenServices creates the gRPC services of the cache. They are separate from [Open] because they
// need components that depend on the cache: the readers of replicated values and of large values
// written to writable namespaces, and the service that saves listings outside the cluster.
func (c *Cache) OpenServices(replicas readthrough.Replicas, pieces readthrough.Pieces, state jobs.State) {
	cfg := c.cfg
	c.Server = readthrough.NewServer(c.ReadThrough, replicas, pieces)
	c.Revisions = jobs.New(jobs.Config{
		NodeID:      cfg.Cluster.Members.NodeID(),
		JobRequests: cfg.Memory.JobRequests(),
		Capacity:    cfg.Cluster.Members.Capacity,
		ScratchDir:  cfg.DataDir,
		Requesters:  cfg.Requesters,
		Namespaces:  cfg.Cluster.Namespaces,
		Directory:   cfg.Cluster.Meta,
		Catalogs:    c.Catalogs,
		Cache:       c.ReadThrough,
		State:       state,
		Chunks:      c.Chunks,
		Life:        cfg.Life,
		Clock:       cfg.Cluster.Members.Clock(),
		Logger:      cfg.Logger,
		Metrics:     cfg.Metrics,
	})
}

func peerIDs(members *membership.Manager) (ids []uint64) {
	for _, p := range members.Peers() {
		ids = append(ids, p.NodeID)
	}
	return ids
}

// Start starts the background tasks of a node that is serving. They end when the node stops.
func (c *Cache) Start() {
	c.cfg.Life.Go(c.Revisions.Run)
	c.Evictable.Start()
}

// Tick performs the periodic tasks that never wait for another node. Call it every second.
func (c *Cache) Tick() {
	c.ReadThrough.Reconcile(c.cfg.Cluster.Namespaces)
	c.registerCapacity()
}

// registerCapacity reports this node's cache capacity to the cluster, once the size of every drive
// is known. The cluster assigns cached chunks to nodes in proportion to capacity. Drives that are
// out of use still count, because lowering the capacity would reassign chunks to other nodes.
func (c *Cache) registerCapacity() {
	var total uint64
	for _, d := range c.Disk.Drives() {
		if d.Capacity == 0 {
			return
		}
		total += uint64(d.Capacity)
	}
	c.cfg.Cluster.Members.SetCacheBytes(max(total, c.cfg.ArenaBytes))
}

// Close closes the origins, the connections to other nodes and the disk tier. No request or
// background task may be running.
func (c *Cache) Close() error {
	c.ReadThrough.Close()
	err := c.Chunks.Close()
	c.Disk.Close()
	return err
}
