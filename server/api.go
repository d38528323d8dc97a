package server

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strconv"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/locate"
	"github.com/kvd-io/kvd/server/internal/access/session"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cache/revision"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/checkpoint/writeback"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/store/kv"
	"github.com/kvd-io/kvd/server/internal/store/quota"
	"github.com/kvd-io/kvd/server/internal/store/sweeper"
	"github.com/kvd-io/kvd/storage/origin"
)

type (
	// AuthConfig configures token authentication and the peer secret.
	AuthConfig = auth.Config
	// AuthMode selects whether requests require a token.
	AuthMode = auth.Mode
	// TLSConfig names a node's certificate, key and CA files.
	TLSConfig = auth.TLSConfig
	// TLS holds a node's certificate and CAs and reloads them when their files change.
	TLS = auth.TLS
)

// Authentication modes.
const (
	AuthOff    = auth.ModeOff
	AuthTokens = auth.ModeTokens
)

// LoadTLS loads the files named by cfg. It returns nil if TLS is disabled. Errors wrap ErrConfig.
func LoadTLS(cfg TLSConfig, log *slog.Logger) (*TLS, error) {
	t, err := auth.LoadTLS(cfg, log)
	if err != nil {
		return nil, configError(err)
	}
	return t, nil
}

func loadCredentials(cfg Config) (auth.Credentials, error) {
	creds, err := auth.LoadCredentials(cfg.Auth, cfg.TLS, cfg.Logger)
	if err != nil {
		return auth.Credentials{}, configError(err)
	}
	mayBootstrap := cfg.BootstrapExpect > 0 || len(cfg.Join) == 0
	if cfg.Auth.Mode == AuthTokens && mayBootstrap && creds.RootToken == nil {
		cfg.Logger.Warn("token authentication is enabled without a root token; a new cluster needs --auth-root-token-file")
	}
	return creds, nil
}

func (n *Node) newAPI() *grpcapi.Server {
	return grpcapi.New(grpcapi.Config{
		Auth: &auth.Authenticator{
			Config:        n.cfg.Auth,
			Credentials:   n.creds,
			Tokens:        n.tokens,
			PeerHosts:     n.members.Hosts,
			Unjoined:      func() bool { return n.members.Identity() == nil },
			Issuer:        n.issuer,
			TokensCurrent: func(id string) bool { return n.state.Restored() && n.wouldKnowToken(id) },
			Trust:         n.trust,
			Life:          n.life,
			Clock:         n.members.Clock(),
		},
		Backend:           n.backend.Load,
		Limiter:           n.limiter,
		Members:           n.members,
		Gossip:            n.gossip,
		Disk:              n.disk,
		Stalls:            &n.stalls,
		Restored:          func() bool { return n.state.Restored() },
		Exporter:          n.export,
		Activity:          &n.metrics.activity,
		StreamWindowBytes: int32(n.cfg.Memory.StreamWindow()),
		Version:           n.cfg.Version,
		MaxInlineBytes:    n.cfg.MaxInlineBytes,
		ArenaBytes:        n.cfg.ArenaBytes,
		SharedSettings:    n.cfg.sharedSettings(),
		Life:              n.life,
		Clock:             n.cfg.Clock,
		Logger:            n.log,
		Metrics:           n.metrics.registry,
	})
}

// sharedSettings returns the settings that must be the same on all nodes, by flag name. It lists
// only the names of stores, because nodes may mount a directory at different paths.
func (c Config) sharedSettings() map[string]string {
	var stores []string
	for _, s := range c.Stores {
		stores = append(stores, s.Name)
	}
	slices.Sort(stores)
	return map[string]string{
		"auth":            string(cmp.Or(c.Auth.Mode, AuthOff)),
		"copies":          strconv.Itoa(c.Copies),
		"max-inline-size": strconv.Itoa(c.MaxInlineBytes),
		"store":           cmp.Or(strings.Join(stores, ","), "none"),
	}
}

// openServices creates the services that use the Raft groups, and then makes them available to the
// gRPC server all at once.
func (n *Node) openServices() {
	n.openClusterServices()
	n.openDataServices()
	n.backend.Store(&grpcapi.Backend{
		KV:         n.kv,
		Cache:      n.cache,
		Revisions:  n.revisions,
		WriteBack:  n.writeBack,
		Pieces:     n.keeper,
		Holder:     n.holder,
		State:      n.state,
		Sessions:   n.sessions,
		Topology:   n.topology,
		Quotas:     n.quotas,
		Meta:       n.metaClient,
		Registrar:  n.registrar,
		Controller: n.controller,
		Replicas:   n.replicas,
		Snapshots:  n.snapshots,
		Integrity:  n.integrity,
		Host:       n.host,
		Arena:      n.arena,
	})
}

// allowsOverlaps reports whether the node is private, and so uses one of its namespaces at a time.
func (n *Node) allowsOverlaps() bool { return n.cfg.WriteThroughNamespace != "" }

// checkOrigin returns a status error unless a new namespace may have its origin.
func (n *Node) checkOrigin(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
	if err := n.state.CheckOrigin(ns); err != nil {
		return err
	}
	if err := n.cache.CheckOrigin(ctx, ns); err != nil {
		return err
	}
	// The node that forwards a request has compared the origins, which can be slow.
	if !ns.GetWritable() || n.allowsOverlaps() || meta.IsForwarded(ctx) {
		return nil
	}
	alias, err := n.cache.FindAlias(ctx, ns, n.metaClient.LatestList(ctx))
	if alias != nil {
		return locate.OverlapError(ns, alias)
	}
	return err
}

func (n *Node) openClusterServices() {
	n.router = &router.Router{
		NodeID: n.members.NodeID(),
		Voters: func(shard uint32) []uint64 { return n.shardMap.Observed(shard).GetVoters() },
		Dial:   n.peers.ConnTo,
	}
	n.metaClient = &meta.Client{
		Namespaces:  n.namespaces,
		Tokens:      n.tokens,
		CheckOrigin: n.checkOrigin,
		CheckApart: func(all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo) error {
			if n.allowsOverlaps() {
				return nil
			}
			return locate.CheckApart(n.cfg.Stores, all, ns)
		},
		MarkOrigin: func(ctx context.Context, ns *kvdv1.NamespaceInfo) error {
			if err := n.cache.MarkOrigin(ctx, ns); err != nil {
				return err
			}
			n.writeBack.AnnounceMark(ctx, ns)
			return nil
		},
		Router:     n.router,
		TLSEnabled: n.cfg.TLS.Enabled(),
		Life:       n.life,
		Clock:      n.members.Clock(),
		Logger:     n.log,
	}
	n.attachMeta(n.metaClient)
	n.registrar = membership.NewRegistrar(n.members, n.gossip, n.metaClient)
	n.controller = controller.New(controller.Config{
		ReplaceAfter:     n.cfg.ReplaceAfter,
		DisableBalancing: n.cfg.DisableBalancing,
		Members:          n.members,
		Dial:             n.peers.ConnTo,
		Meta:             n.metaClient,
		Registry:         n.registry,
		ShardMap:         n.shardMap,
		Host:             n.host,
		Arena:            n.arena,
		Disk:             n.disk,
		Replicas:         n.replicas.All,
		Life:             n.life,
		Clock:            n.cfg.Clock,
		Logger:           n.log,
	})
	n.members.Subscribe(n.controller.Wake)
}

func (n *Node) openDataServices() {
	maxNameSize := func(ns *kvdv1.NamespaceInfo) int { return origin.Locate(n.cfg.Stores, ns.GetOrigin()).MaxNameSize() }
	urls := &locate.Finder{Stores: n.cfg.Stores, Namespaces: n.metaClient.LatestList, Create: n.api.CreateNamespace}
	n.sessions = session.NewManager(session.Config{
		BootID:         n.bootID,
		HostID:         n.cfg.HostID,
		MaxInlineBytes: n.cfg.MaxInlineBytes,
		ChunkGrace:     n.cfg.ChunkGrace,
		OriginTTL:      n.cfg.OriginTTL,
		OnReads: func(namespace uint32, keys []uint64, bytes uint64) bool {
			return n.arena.OpenNamespace(namespace).RecordReads(keys, bytes)
		},
		ChunkTable:      func(namespace uint32) *kvdv1.IndexTable { return n.cache.Table(namespace) },
		MaxNameSize:     maxNameSize,
		Members:         n.members,
		Namespaces:      n.metaClient,
		URLs:            urls,
		WatchNamespaces: n.namespaces.Watch,
		Exporter:        n.export,
		Topology:        n.topology,
		Life:            n.life,
		Logger:          n.log,
	})
	n.members.OnConflict(func() { n.sessions.EvictAll("another process has this node's identity") })
	n.metrics.registry.MustRegister(n.sessions)
	n.archive = n.newArchive()
	// Writes need the state's permits, and the state reads catalogs from the shards.
	n.catalogs = &catalog.Store{
		ClusterID: n.members.Spec().GetClusterId(),
		Router:    n.router,
		Archive:   n.archive,
		UploadTTL: n.cfg.ChunkGrace,
		Copies: catalog.OpenCopies(catalog.CopiesConfig{
			FS:        n.cfg.FS,
			Dir:       n.cfg.DataDir,
			ClusterID: n.ClusterID(),
			Dropped:   n.namespaces.Dropped,
			Peers:     func() []uint64 { return n.connectedNodes()[1:] },
			Dial:      n.peers.ConnTo,
			Logger:    n.log,
		}),
	}
	n.state = n.newState()
	n.kv = kv.New(kv.Config{
		Spec:           n.members.Spec(),
		BootID:         n.bootID,
		MaxInlineBytes: n.cfg.MaxInlineBytes,
		ArenaBytes:     n.cfg.ArenaBytes,
		UploadTTL:      n.cfg.ChunkGrace,
		LockTTL:        n.cfg.LockTTL,
		CheckQuota: func(ns *kvdv1.NamespaceInfo, size, replaced int64) error {
			return n.quotas.Check(ns, size, replaced)
		},
		CheckChunk: func(ns *kvdv1.NamespaceInfo, uploadBytes int64) error {
			return n.quotas.CheckChunk(ns, uploadBytes)
		},
		MaxNameSize:    maxNameSize,
		CheckLoss:      func(namespace uint32) error { return n.writeBack.CheckLoss(namespace) },
		Unserved:       func(p *kvdv1.Piece) bool { return n.keeper.Condition(p) >= pieces.Unreachable },
		UploadsBlocked: func(namespace uint32) string { return n.writeBack.Obstacle(namespace) },
		AwaitWritable:  n.state.AwaitWritable,
		Replicas:       n.replicas,
		Namespaces:     n.metaClient,
		Disk:           n.disk,
		Limiter:        n.limiter,
		Life:           n.life,
		Clock:          n.members.Clock(),
		Logger:         n.log,
		Metrics:        n.metrics.registry,
	})
	n.keeper = pieces.NewKeeper(pieces.Config{
		NodeID:      n.members.NodeID(),
		Copies:      n.cfg.Copies,
		PieceChunks: n.cfg.PieceChunks,
		Abandon:     func(ctx context.Context, p *kvdv1.Piece) bool { return n.writeBack.Abandon(ctx, p) },
		Namespaces:  n.metaClient,
		Replicas:    n.replicas,
		Barrier:     n.kv.Barrier,
		CheckRoom:   func(ns *kvdv1.NamespaceInfo) error { return n.quotas.CheckChunk(ns, 0) },
		Nodes:       n.members.Nodes,
		Holder:      func() kvdv1.CopiesServer { return n.holder },
		Dial:        n.peers.ConnTo,
		Life:        n.life,
		Clock:       n.members.Clock(),
		Logger:      logutil.RateLimited(n.log),
	})
	n.directory = &pieces.Directory{Router: n.router, Local: n.keeper}
	n.chunks = chunks.NewReader(chunks.Config{
		NodeID:   n.members.NodeID(),
		HashSeed: n.members.Spec().GetHashSeed(),
		Replicas: n.kv,
		Router:   n.router,
		Maintain: func(ctx context.Context, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
			return n.cache.MaintainHere(ctx, req)
		},
		Pieces:        n.pieces,
		Locate:        n.directory.Locate,
		Namespaces:    n.metaClient,
		Members:       n.topology.Members,
		Dial:          n.peers.ConnTo,
		SinceLastSeen: n.members.SinceLastSeen,
		Health:        &n.health,
		Record:        n.members.Node,
		Providers:     n.peerProviders(),
		ReadBytes:     int64(n.cfg.Memory.PeerReads()),
		Logger:        logutil.RateLimited(n.log),
		Metrics:       n.metrics.registry,
	})
	n.holder = holder.New(holder.Config{
		NodeID:      n.members.NodeID(),
		Store:       n.pieces,
		Arena:       n.arena,
		Chunks:      n.chunks,
		Namespaces:  n.metaClient,
		Limiter:     n.limiter,
		BufferBytes: n.cfg.WriteBufferBytes,
		KeepStaging: func(ns *kvdv1.NamespaceInfo) { n.cache.Open(ns) },
		ReadLent:    n.sessions.ReadLent,
		Report:      n.directory.Report,
		Logger:      n.log,
		Metrics:     n.metrics.registry,
	})
	n.catalogs.Local = n.kv
	n.catalogs.Chunks = n.chunks
	n.cache = readthrough.New(readthrough.Config{
		NodeID:         n.members.NodeID(),
		Cluster:        n.members.Spec(),
		Stores:         n.cfg.Stores,
		OriginBytes:    n.cfg.Memory.OriginReads(),
		Namespaces:     n.metaClient,
		Catalogs:       n.catalogs,
		Replicas:       n.kv,
		Arena:          n.arena,
		Disk:           n.diskCache,
		Pieces:         n.pieces,
		Members:        n.topology.Members,
		Chunks:         n.chunks,
		ReserveBytes:   n.cfg.Memory.CopyReserve(),
		FollowsOrigins: n.cfg.OriginTTL > 0,
		Limiter:        n.limiter,
		Logger:         n.log,
		Metrics:        n.metrics.registry,
	})
	n.revisions = revision.New(revision.Config{
		NodeID:         n.members.NodeID(),
		ScratchDir:     n.cfg.DataDir,
		FollowsOrigins: n.cfg.OriginTTL > 0,
		Namespaces:     n.namespaces,
		Directory:      n.metaClient,
		Stores:         n.cfg.Stores,
		Catalogs:       n.catalogs,
		Cache:          n.cache,
		State:          n.state,
		Chunks:         n.chunks,
		Life:           n.life,
		Clock:          n.members.Clock(),
		Logger:         n.log,
		Metrics:        n.metrics.registry,
	})
	n.writeBack = writeback.New(writeback.Config{
		NodeID:          n.members.NodeID(),
		HashSeed:        n.members.Spec().GetHashSeed(),
		RequestLifetime: n.cfg.OriginRequestLifetime,
		MemoryBytes:     n.cfg.Memory.OriginWrites(),
		Condition:       n.keeper.Condition,
		Alone:           func() bool { return len(n.members.Peers()) == 0 },
		HandsOver:       n.cfg.isCache(),
		Namespaces:      n.namespaces,
		Directory:       n.metaClient,
		Shards:          n.kv,
		Replica:         n.replicas.Get,
		Catalogs:        n.catalogs,
		Cache:           n.cache,
		Nodes:           n.connectedNodes,
		Dial:            n.peers.ConnTo,
		DiskAvailable:   n.roomForWrites,
		PieceBytes:      func() uint64 { return uint64(n.pieces.Bytes()) },
		AwaitWriters:    n.holder.AwaitWriters,
		FollowsOrigins:  n.cfg.OriginTTL > 0,
		Chunks:          n.chunks,
		Router:          n.router,
		Health:          &n.health,
		Latest:          n.metaClient.Latest,
		Sightings:       writeback.OpenSightings(n.cfg.FS, n.cfg.DataDir, n.log),
		AwaitPermit:     n.state.AwaitUploadable,
		WriteThrough:    n.cfg.WriteThroughNamespace,
		Life:            n.life,
		Clock:           n.members.Clock(),
		Logger:          n.log,
		Metrics:         n.metrics.registry,
	})
	n.metrics.registry.MustRegister(n.writeBack)
	cacheUsage := func(ns *kvdv1.NamespaceInfo, u *kvdv1.NamespaceUsage) {
		n.cache.FillUsage(u)
		n.revisions.FillUsage(ns, u)
		u.Backlog = n.writeBack.LedBacklog(ns)
	}
	n.quotas = quota.New(quota.Config{
		NodeID:     n.members.NodeID(),
		Shards:     int(n.members.Spec().GetShards()),
		Namespaces: n.namespaces,
		Arena:      n.arena,
		Replicas:   n.replicas.All,
		Remove:     n.kv.Remove,
		MetaLeader: func() raft.NodeID { return n.metaClient.Group.Status().Leader },
		Dial:       n.peers.ConnTo,
		CacheUsage: cacheUsage,
		Life:       n.life,
		Clock:      n.cfg.Clock,
	})
	n.metrics.registry.MustRegister(n.quotas)
	n.sweeper = sweeper.New(sweeper.RaftCluster{
		Replicas: n.replicas,
		KV:       n.kv,
		Router:   n.router,
		Life:     n.life,
		Clock:    n.members.Clock(),
	}, n.members.Clock(), n.cfg.ChunkGrace)
}

// connectedNodes returns the IDs of this node and of the members that it is connected to.
func (n *Node) connectedNodes() []uint64 {
	ids := []uint64{n.members.NodeID()}
	members, _ := n.topology.Members()
	for _, m := range members {
		if m.GetNodeId() != ids[0] && n.members.Connected(m.GetNodeId()) {
			ids = append(ids, m.GetNodeId())
		}
	}
	return ids
}

// Flush waits until the origins of all writable namespaces have the writes that were acknowledged before
// the call. It passes what it still waits for to progress, several times per second. It returns the
// backlogs that are left because ctx is done or because they need an operator. If no leader answered
// and this node has no replica of the queue, a backlog has an error but no size.
//
// Stop does not wait for origins, so call Flush first if the cluster may not come back.
func (n *Node) Flush(ctx context.Context, progress func(*kvdv1.Backlog)) (left []*kvdv1.Backlog) {
	if n.cfg.isCache() { // which, unlike a server, is not expected back
		n.holder.Depart()
	}
	return n.writeBack.Flush(ctx, progress)
}

// BeginWriteThrough discards the unacknowledged changes that an earlier process has left in
// [Config.WriteThroughNamespace], and returns their number. It must succeed once, before any client writes
// there. That namespace uploads nothing until then.
func (n *Node) BeginWriteThrough(ctx context.Context) (discarded int, err error) {
	return n.writeBack.BeginWriteThrough(ctx)
}

// ShedLoad frees the memory held by client writes that have not been admitted yet, and briefly
// rejects large requests. Call it when the process is about to exceed its memory limit.
func (n *Node) ShedLoad() { n.api.ShedLoad() }
