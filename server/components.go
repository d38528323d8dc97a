package server

import (
	"cmp"
	"context"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/access"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/clientsession"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/checkpoint"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kvstore"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/state"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/engine"
)

// This file constructs the groups of components (cluster, access, kvstore, cache, state, checkpoint
// and grpcapi), each after the groups that it uses. It only translates the node's Config. Each
// group's package connects that group's own parts.

// simulation holds the settings that only the simulator changes.
type simulation struct {
	dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)
	// raftSeed makes proposal IDs repeatable. Zero selects a random seed.
	raftSeed          uint64
	minPayloadBytes   int
	segmentBytes      int64
	disableWALPrefill bool
	diskSlowAfter     time.Duration
	onStore           func(inRecord bool)
}

// newNode loads the node's credentials and constructs the components with which it joins a cluster.
// They need neither an identity nor storage.
func newNode(cfg Config, bootID uint64, sim simulation) (*Node, error) {
	creds, err := loadCredentials(cfg)
	if err != nil {
		return nil, err
	}
	n := &Node{
		cfg:     cfg,
		log:     cfg.Logger,
		bootID:  bootID,
		creds:   creds,
		life:    lifecycle.New(cfg.Logger),
		metrics: newMetrics(creds.TLS),
	}
	n.cluster = n.newCluster(sim)
	n.access = n.newAccess()
	n.drives = holder.NewDrives(holder.DrivesConfig{
		FS:           cfg.FS,
		WriteDirs:    cfg.WriteDirs,
		DataDir:      cfg.DataDir,
		DataDisk:     n.cluster.Disk,
		MinFreeBytes: cfg.MinFreeDisk,
		LogBytes:     cfg.logReserve(),
		Logger:       n.log,
	})
	n.store = n.newStore(sim)
	n.api = n.newAPI()
	return n, nil
}

func (n *Node) newCluster(sim simulation) *cluster.Cluster {
	cfg := n.cfg
	return cluster.New(cluster.Config{
		Membership: membership.Config{
			BootID:           n.bootID,
			Role:             cfg.Role,
			CacheID:          cfg.cacheID(),
			Version:          cfg.Version,
			Join:             cfg.Join,
			BootstrapExpect:  cfg.BootstrapExpect,
			Shards:           cfg.Shards,
			Replication:      cfg.Replication,
			Zone:             cfg.Zone,
			Rack:             cfg.Rack,
			Host:             cfg.Host,
			HostID:           cfg.HostID,
			Capacity:         cfg.capacity(),
			HasWriteDir:      cfg.hasWriteDir(),
			NoZone:           cfg.NoZone,
			NoRack:           cfg.NoRack,
			State:            cfg.State,
			Inherit:          cfg.inherit,
			BootstrapTimeout: cfg.BootstrapTimeout,
			BootstrapDelay:   cfg.BootstrapDelay,
			DuplicateTimeout: cfg.DuplicateTimeout,
			Transport: peer.Config{
				Credentials: n.creds.DialOptions(),
				QueueBytes:  int(cfg.Memory.PeerQueues()),
				Dial:        cfg.Dial,
				DialNode:    sim.dialNode,
				Logger:      n.log,
			},
			Lookup: net.DefaultResolver.LookupHost,
			Life:   n.life,
			Clock:  cfg.Clock,
			Logger: n.log,
		},
		Gossip:      cfg.Gossip,
		RootToken:   n.creds.RootToken,
		FS:          cfg.FS,
		DataDir:     cfg.DataDir,
		MinFreeDisk: cfg.MinFreeDisk,
		Life:        n.life,
		Logger:      n.log,
	})
}

func (n *Node) newAccess() *access.Access {
	cfg := n.cfg
	limits := admission.DefaultLimits
	limits.Bytes = cmp.Or(int64(cfg.Memory.Requests()), limits.Bytes)
	return access.New(access.Config{
		Cluster:     n.cluster,
		Auth:        cfg.Auth,
		Credentials: n.creds,
		Limits:      limits,
		Exporter: clientsession.ExporterConfig{
			Providers:           cfg.Providers,
			TransportsByDefault: cfg.TransportsByDefault,
			RequireRDMA:         cfg.RequireRDMA,
			ArenaBytes:          cfg.ArenaBytes,
			HugePages:           cfg.HugePages,
			BootID:              n.bootID,
			Clock:               cfg.Clock,
			Logger:              n.log,
		},
		FS:      cfg.FS,
		DataDir: cfg.DataDir,
		Life:    n.life,
		Clock:   cfg.Clock,
		Logger:  n.log,
		Metrics: n.metrics.registry,
		Traffic: n.metrics.traffic,
	})
}

func (n *Node) newStore(sim simulation) *kvstore.Store {
	cfg := n.cfg
	return kvstore.New(kvstore.Config{
		Cluster: n.cluster,
		Copies:  n.drives,
		BootID:  n.bootID,
		Engine: engine.Config{
			Dir:               cfg.DataDir,
			FS:                cfg.FS,
			CacheBytes:        cfg.CacheBytes,
			MaxOpenFiles:      cfg.engineOpenFiles(machine.Detect()),
			MemTableBytes:     cfg.Memory.MemTable,
			LogCacheBytes:     int64(cfg.Memory.LogCache()),
			MinPayloadBytes:   sim.minPayloadBytes,
			SegmentBytes:      sim.segmentBytes,
			DisableWALPrefill: sim.disableWALPrefill,
			DiskSlowAfter:     sim.diskSlowAfter,
		},
		Arena: arena.Config{
			LimitBytes:      cfg.ArenaBytes,
			Limit:           cfg.ArenaLimit,
			Prefault:        cfg.Prefault,
			StagingBytes:    cfg.Memory.Staging(cfg.ArenaBytes),
			MaxRegionBytes:  cfg.MaxRegionBytes,
			HugePages:       cfg.HugePages,
			ReuseDelay:      cfg.MemoryReuseDelay,
			OnRegionAdded:   n.access.Exporter.AddRegion,
			OnRegionRemoved: n.access.Exporter.RemoveRegion,
			OnStore:         sim.onStore,
		},
		Raft: raft.Config{
			Seed:             sim.raftSeed,
			TickInterval:     cfg.TickInterval,
			ElectionTicks:    cfg.ElectionTicks,
			QuiesceTicks:     max(cfg.QuiesceTicks, 0),
			MaxBacklogBytes:  cfg.Memory.RaftBacklog(),
			LogRetainEntries: cfg.LogRetainEntries,
			LogRetainBytes:   cfg.LogRetainBytes,
		},
		SnapshotRate: cfg.SnapshotRate,
		ChunkGrace:   cfg.ChunkGrace,
		Life:         n.life,
		Clock:        cfg.Clock,
		Logger:       n.log,
		Traffic:      n.metrics.traffic,
		Metrics:      n.metrics.registry,
	})
}

func (n *Node) newAPI() *grpcapi.Server {
	return grpcapi.New(grpcapi.Config{
		Auth:              n.access.Authenticator,
		Limiter:           n.access.Limiter,
		Audit:             n.access.Audit,
		Exporter:          n.access.Exporter,
		Requesters:        n.cfg.Requesters,
		IsCacheNode:       n.cfg.isCache(),
		Members:           n.cluster.Members,
		Gossip:            n.cluster.Gossip,
		Disk:              n.cluster.Disk,
		StateLease:        n.cluster.StateLease,
		Stalls:            &n.stalls,
		Activity:          &n.metrics.activity,
		StreamWindowBytes: int32(n.cfg.Memory.StreamWindow()),
		Version:           n.cfg.Version,
		MaxInlineBytes:    n.cfg.MaxInlineBytes,
		ArenaBytes:        n.cfg.ArenaBytes,
		SharedSettings:    n.cfg.sharedSettings(),
		Life:              n.life,
		Clock:             n.cfg.Clock,
		Logger:            n.log,
		Traffic:           n.metrics.traffic,
		Metrics:           n.metrics.registry,
		Stats:             n.cfg.RPCStats,
	})
}

func (n *Node) openTransports(ctx context.Context) error {
	return configError(n.access.Exporter.Open(ctx, n.cluster.Members.NodeID()))
}

// openGroups opens storage and the node's Raft groups, which are its replicas of the shards and of
// the cluster's metadata. They send their Raft messages through the given sender.
func (n *Node) openGroups(messages kvstore.MessageSender) error {
	if err := n.store.OpenStorage(); err != nil {
		return err
	}
	n.access.Exporter.SetControl(n.store.Arena.ControlMemory())
	if err := n.cluster.Members.RecordBoot(n.store.Engine); err != nil {
		return err
	}
	n.cluster.OpenMetadata(n.store.Arena)
	if err := n.store.OpenReplicas(messages); err != nil {
		return err
	}
	groups := cluster.AttachConfig{
		Host:             n.store.Host,
		Replicas:         n.store.Replicas,
		Arena:            n.store.Arena,
		TLSEnabled:       n.cfg.TLS.Enabled(),
		ReplaceAfter:     n.cfg.ReplaceAfter,
		DisableBalancing: n.cfg.DisableBalancing,
	}
	if !n.cfg.isCache() {
		groups.MetaMachine = n.store.Meta
		groups.MetaStore = n.store.Meta.Store
	}
	n.cluster.Attach(groups)
	return nil
}

// openDiskTier returns the cache of chunks on the node's drives.
func (n *Node) openDiskTier() *diskcache.Cache {
	return cache.OpenDisk(cache.DiskConfig{
		Config: diskcache.Config{
			Dirs:     n.cfg.DiskCacheDirs,
			FS:       n.cfg.DiskCacheFS,
			Capacity: n.cfg.driveCapacity,
			// Cached chunks are evicted well before the disk is so full that the node rejects
			// writes.
			MinFree:      4 * int64(n.cfg.MinFreeDisk),
			Reserved:     n.drives.Reserved,
			MaxEntries:   int(n.cfg.Memory.DiskCacheIndex() / diskcache.MemoryPerEntry),
			MaxOpenFiles: n.cfg.diskTierOpenFiles(machine.Detect()),
			QueueBytes:   int(n.cfg.Memory.DiskCacheQueue()),
			Logger:       n.log,
		},
		DataDir: n.cfg.DataDir,
		ShareID: n.cfg.cacheID(),
		Members: n.cluster.Members,
	})
}

// openServices creates the components that need the Raft groups, and then makes them available to
// the gRPC server all at once. The services that clients call are created last, because each uses
// several other components.
func (n *Node) openServices(disk *diskcache.Cache) {
	n.archive = n.newArchive()
	n.cache = n.openCache(disk)
	n.state = n.newState()
	n.access.OpenSessions(access.SessionsConfig{
		HostID:         n.cfg.HostID,
		MaxInlineBytes: n.cfg.MaxInlineBytes,
		ChunkGrace:     n.cfg.ChunkGrace,
		Stores:         n.cfg.Stores,
		Arena:          n.store.Arena,
		Replicas:       n.store,
		RoutesChanged:  n.store.RoutesChanged,
		Cache:          n.cache.ReadThrough,
		Evictor:        n.cache.Evictable,
		Creator:        n.api,
		State:          n.state,
		Ownership:      n.api,
		Timelines:      n.state,
	})
	n.cache.Evictable.SetSessions(n.access.Sessions)
	n.checkpoint = n.openCheckpoint()
	n.store.OpenKV(kvstore.KVConfig{
		MaxInlineBytes: n.cfg.MaxInlineBytes,
		PollBytes:      int64(n.cfg.Memory.Polls()),
		LockTTL:        n.cfg.LockTTL,
		Stores:         n.cfg.Stores,
		Limiter:        n.access.Limiter,
		Audit:          n.access.Audit,
		Permits:        n.state,
		WriteBack:      n.checkpoint.WriteBack,
		Ownership:      n.checkpoint.Ownership,
		Pieces:         n.checkpoint.Directory,
		Cache:          n.cache.ReadThrough,
		Evictor:        n.cache.Evictable,
	})
	n.cache.OpenServices(n.store.KV, n.checkpoint.Reader, n.state)
	n.api.SetBackend(&grpcapi.Backend{
		Meta:       n.cluster.Meta,
		Queues:     n.store.Queues(),
		Registrar:  n.cluster.Registrar,
		Controller: n.cluster.Controller,
		Sessions:   n.access.Sessions,
		KV:         n.store.KV,
		Quotas:     n.store.Quotas,
		Replicas:   n.store.Replicas,
		Snapshots:  n.store.Snapshots,
		Integrity:  n.store.Integrity,
		Host:       n.store.Host,
		Arena:      n.store.Arena,
		Cache:      n.cache.Server,
		Revisions:  n.cache.Revisions,
		Evictable:  n.cache.Evictable,
		State:      n.state,
		Pieces:     n.checkpoint.Manager,
		Holder:     n.checkpoint.Holder,
		WriteBack:  n.checkpoint.WriteBack,
		Access:     n.checkpoint.Access,
		Ownership:  n.checkpoint.Ownership,
		Cleanup:    n.checkpoint.Cleanup,
		Catalogs:   n.cache.Catalogs,
	})
}

func (n *Node) newArchive() *state.Archive {
	spec := n.cluster.Members.Spec()
	return state.NewArchive(n.cfg.Stores, func() string {
		return state.Name(n.cfg.State, spec, n.cluster.StateLease)
	})
}

func (n *Node) openCache(disk *diskcache.Cache) *cache.Cache {
	return cache.Open(cache.Config{
		Cluster:    n.cluster,
		Store:      n.store,
		Limiter:    n.access.Limiter,
		Disk:       disk,
		Archive:    n.archive,
		Stores:     n.cfg.Stores,
		Providers:  n.peerProviders(),
		Local:      n.cfg.Requesters != nil,
		Requesters: n.cfg.Requesters,
		ChunkGrace: n.cfg.ChunkGrace,
		Memory:     n.cfg.Memory,
		ArenaBytes: n.cfg.ArenaBytes,
		FS:         n.cfg.FS,
		DataDir:    n.cfg.DataDir,
		Life:       n.life,
		Logger:     n.log,
		Traffic:    n.metrics.traffic,
		Metrics:    n.metrics.registry,

		OriginConnections:    n.cfg.originConnections(n.cfg.Memory.Machine),
		EvictableRecordBytes: n.cfg.EvictableRecordBytes,
	})
}

// peerProviders returns the transports over which this node reads the memory of other nodes. They
// are the transports that it offers to clients, except shared memory.
func (n *Node) peerProviders() []rdma.Provider {
	var providers []rdma.Provider
	for _, p := range n.cfg.Providers {
		if byPointer, ok := p.(*tcp.Provider); ok {
			p = *byPointer
		}
		if overTCP, ok := p.(tcp.Provider); ok && overTCP.ServerTLS != nil && n.creds.TLS != nil {
			overTCP.ClientTLS = n.creds.TLS.PeerReadConfig(n.cluster.Members.Hosts)
			p = overTCP
		}
		if p.Name() != "shm" {
			providers = append(providers, p)
		}
	}
	return providers
}

func (n *Node) newState() *state.Service {
	return state.New(state.Config{
		Settings:        n.cfg.stateSettings(),
		LeaseDuration:   n.cfg.StateLease,
		RequestLifetime: n.cfg.OriginRequestLifetime,
		NodeID:          n.cluster.Members.NodeID(),
		Spec:            n.cluster.Members.Spec(),
		Members:         n.cluster.Members,
		Meta:            n.cluster.Meta,
		Leader:          n.cluster,
		StateLease:      n.cluster.StateLease,
		Catalogs:        n.cache.Catalogs,
		Queues:          n.store.Queues(),
		Dialer:          n.cluster.Peers,
		Life:            n.life,
		Logger:          n.log,
	})
}

func (n *Node) openCheckpoint() *checkpoint.Components {
	return checkpoint.Open(checkpoint.Config{
		State:            n.state,
		Cluster:          n.cluster,
		Access:           n.access,
		Store:            n.store,
		Cache:            n.cache,
		Permits:          n.state,
		Drives:           n.drives,
		Copies:           n.cfg.Copies,
		PieceChunks:      n.cfg.PieceChunks,
		EagerPruning:     n.cfg.EagerPruning,
		IdleTime:         n.cfg.IdleTime,
		Stores:           n.cfg.Stores,
		WriteBufferBytes: n.cfg.WriteBufferBytes,
		UploadBytes:      n.cfg.Memory.OriginWrites(),
		FlushTimeout:     n.cfg.FlushTimeout,
		RequestLifetime:  n.cfg.OriginRequestLifetime,
		FS:               n.cfg.FS,
		DataDir:          n.cfg.DataDir,
		Life:             n.life,
		Clock:            n.cfg.Clock,
		Logger:           n.log,
		Traffic:          n.metrics.traffic,
		Metrics:          n.metrics.registry,
	})
}
