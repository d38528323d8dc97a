package checkpoint

import (
	"context"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/checkpoint/cleanup"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/checkpoint/ownership"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/checkpoint/writeback"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/kvstore"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// leftoverInterval is how often a node looks for the copies that it stored while it was a member of
// another cluster.
const leftoverInterval = time.Minute

// Config configures Components. All fields except WriteBufferBytes are required.
type Config struct {
	Cluster *cluster.Cluster
	Access  *access.Access
	Store   *kvstore.Store
	Cache   *cache.Cache
	Permits writeback.Permits
	State   ownership.State
	// Drives must be open. The caller closes them after the Components.
	Drives *holder.Drives

	// Large values are stored in pieces, which are runs of consecutive chunks. Copies is the number
	// of nodes that must sync each piece to a drive. PieceChunks limits the number of chunks in a
	// piece.
	Copies      int
	PieceChunks int
	// WriteBufferBytes limits the chunks that this node has received and not yet written to a
	// drive.
	WriteBufferBytes uint64
	// UploadBytes limits the memory for data that this node is uploading to origins.
	UploadBytes uint64
	// These set the fields of the same names in [writeback.Config].
	FlushTimeout    time.Duration
	RequestLifetime time.Duration
	EagerPruning    bool
	// These set the fields of the same names in [cleanup.Config].
	IdleTime time.Duration
	Stores   []origin.Store

	FS      vfs.FS
	DataDir string

	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
}

// Components store and upload a node's writes to writable namespaces.
// Each component uses only the components that are listed before it.
type Components struct {
	cfg Config

	Directory *pieces.Directory
	Reader    *holder.Reader
	Holder    *holder.Service
	WriteBack *writeback.Service
	Access    *writeback.AccessMonitor
	Manager   *pieces.Manager
	Ownership *ownership.Service
	Cleanup   *cleanup.Service
}

// Open returns the Components, which the caller must close.
func Open(cfg Config) *Components {
	c := &Components{cfg: cfg}
	c.openPieces()
	c.openWriteBack()
	c.Access = writeback.NewAccessMonitor(c.WriteBack, cfg.Access.Sessions.Opened)
	c.openManager()
	c.Ownership = ownership.New(ownership.Config{
		Meta:     cfg.Cluster.Meta,
		Members:  cfg.Cluster.Members,
		Router:   cfg.Cluster.Router,
		Dialer:   cfg.Cluster.Peers,
		Shards:   cfg.Store.Shards,
		Catalogs: cfg.Cache.Catalogs,
		Queues:   c.WriteBack,
		Backlogs: cfg.Store.Queues(),
		Origins:  cfg.Cache.ReadThrough,
		Sessions: cfg.Access.Sessions,
		State:    cfg.State,
	})
	c.openCleanup()
	return c
}

func (c *Components) openCleanup() {
	cfg := c.cfg
	c.Cleanup = cleanup.New(cleanup.Config{
		IdleTime:  cfg.IdleTime,
		Stores:    cfg.Stores,
		Meta:      cfg.Cluster.Meta,
		Members:   cfg.Cluster.Members,
		Router:    cfg.Cluster.Router,
		Dialer:    cfg.Cluster.Peers,
		ShardOf:   cfg.Store.Shards.ShardOf,
		Catalogs:  cfg.Cache.Catalogs,
		Sessions:  cfg.Access.Sessions,
		Cache:     cfg.Cache.ReadThrough,
		Queues:    c.WriteBack,
		Ownership: c.Ownership,
		State:     cfg.State,
		Clock:     cfg.Cluster.Members.Clock(),
		Logger:    cfg.Logger,
	})
}

func (c *Components) openPieces() {
	cfg := c.cfg
	members := cfg.Cluster.Members
	c.Directory = pieces.NewDirectory(pieces.DirectoryConfig{
		Copies:     cfg.Copies,
		Replicas:   cfg.Store.Replicas,
		Shards:     cfg.Store.Shards,
		Registry:   members,
		MetaVoters: func() []uint64 { return cfg.Store.Host.Group(0).Status().Conf.GetVoters() },
		Health:     cfg.Cluster.Health,
		Life:       cfg.Life,
		Clock:      members.Clock(),
		Logger:     logutil.RateLimited(cfg.Logger),
	})
	directories := &pieces.Client{Router: cfg.Cluster.Router, Local: c.Directory}
	c.Reader = holder.NewReader(holder.ReaderConfig{
		NodeID:     members.NodeID(),
		Store:      cfg.Drives.Store(),
		Chunks:     cfg.Cache.Chunks,
		Directory:  directories,
		Namespaces: cfg.Cluster.Meta,
	})
	c.Holder = holder.New(holder.Config{
		NodeID:      members.NodeID(),
		Store:       cfg.Drives.Store(),
		Arena:       cfg.Store.Arena,
		Chunks:      cfg.Cache.Chunks,
		Namespaces:  cfg.Cluster.Meta,
		Limiter:     cfg.Access.Limiter,
		BufferBytes: cfg.WriteBufferBytes,
		Reader:      c.Reader,
		Directory:   directories,
		Cache:       cfg.Cache.ReadThrough,
		Sessions:    cfg.Access.Sessions,
		Logger:      cfg.Logger,
		Traffic:     cfg.Traffic,
		Metrics:     cfg.Metrics,
	})
}

func (c *Components) openManager() {
	cfg := c.cfg
	members := cfg.Cluster.Members
	c.Manager = pieces.NewManager(pieces.ManagerConfig{
		NodeID:      members.NodeID(),
		PieceChunks: cfg.PieceChunks,
		Directory:   c.Directory,
		Namespaces:  cfg.Cluster.Meta,
		Quotas:      cfg.Store.Quotas,
		Uploads:     c.WriteBack,
		Holder:      c.Holder,
		Dialer:      cfg.Cluster.Peers,
		Health:      cfg.Cluster.Health,
		Life:        cfg.Life,
		Clock:       members.Clock(),
		Logger:      logutil.RateLimited(cfg.Logger),
	})
}

func (c *Components) openWriteBack() {
	cfg := c.cfg
	members := cfg.Cluster.Members
	c.WriteBack = writeback.New(writeback.Config{
		NodeID:          members.NodeID(),
		HashSeed:        members.Spec().GetHashSeed(),
		RequestLifetime: cfg.RequestLifetime,
		EagerPruning:    cfg.EagerPruning,
		MemoryBytes:     cfg.UploadBytes,
		FlushTimeout:    cfg.FlushTimeout,
		IsServer:        !cfg.Cluster.IsCacheNode(),
		Namespaces:      cfg.Cluster.Namespaces,
		Meta:            cfg.Cluster.Meta,
		Members:         members,
		Health:          cfg.Cluster.Health,
		Router:          cfg.Cluster.Router,
		Dialer:          cfg.Cluster.Peers,
		Shards:          cfg.Store.Shards,
		Replicas:        cfg.Store.Replicas,
		Catalogs:        cfg.Cache.Catalogs,
		Cache:           cfg.Cache.ReadThrough,
		Pieces:          c.Directory,
		Reader:          c.Reader,
		Drives:          cfg.Drives,
		Holder:          c.Holder,
		Permits:         cfg.Permits,
		SeenMarks:       writeback.OpenSeenMarks(cfg.FS, cfg.DataDir, cfg.Logger),
		Life:            cfg.Life,
		Clock:           members.Clock(),
		Logger:          cfg.Logger,
		Metrics:         cfg.Metrics,
	})
	cfg.Metrics.MustRegister(c.WriteBack)
}

// Start starts the background tasks of a node that is serving. They end when the node stops.
func (c *Components) Start() {
	c.cfg.Life.Go(c.Manager.Run)
	c.cfg.Life.Go(c.sweepCopies)
	c.cfg.Life.Go(c.sweepLeftovers)
	c.cfg.Life.Go(c.Holder.RunScrubber)
	c.cfg.Life.Go(c.WriteBack.Run)
	c.cfg.Life.Go(c.Access.Run)
	if len(c.cfg.Stores) > 0 {
		c.cfg.Life.Go(c.Cleanup.Run)
	}
}

// Tick performs the periodic tasks that never wait for another node. Call it every second.
func (c *Components) Tick() {
	c.Holder.Prefault(c.cfg.Cluster.Namespaces.List())
	c.cfg.Store.ShortOfRoom.Store(c.Manager.IsShortOfRoom())
}

// sweepCopies periodically deletes this node's copies that the cluster no longer needs.
func (c *Components) sweepCopies(ctx context.Context) {
	c.cfg.Store.RunSweeps(ctx, c.Holder.IsCrowded, func(ctx context.Context) {
		if err := c.Holder.Sweep(ctx); err != nil && ctx.Err() == nil {
			c.cfg.Logger.Info("failed to delete unused copies of written data; will retry", "err", err)
		}
	})
}

// sweepLeftovers periodically finds the copies that the node stored as a member of another cluster,
// and deletes them after piece.LeftoverLifetime.
func (c *Components) sweepLeftovers(ctx context.Context) {
	sweep := func() {
		now := c.cfg.Cluster.Members.Clock().Now()
		if err := c.cfg.Drives.Store().SweepLeftovers(ctx, now); err != nil && ctx.Err() == nil {
			c.cfg.Logger.Warn("failed to delete the written data of another cluster; will retry", "err", err)
		}
	}
	sweep()
	clock.Every(ctx, c.cfg.Clock, leftoverInterval, sweep)
}

// Close closes the connections to origins. No request or background task may be running.
func (c *Components) Close() { c.WriteBack.Close() }
