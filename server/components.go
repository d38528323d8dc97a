package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/session"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/server/internal/store/integrity"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/server/internal/store/snapshot"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// commitDelay is how long a leader may delay sending a new commit index, in order to piggyback
	// it on another message.
	commitDelay = 5 * time.Millisecond
)

// messageSender is the part of raft.Transport that does not involve snapshots.
type messageSender interface {
	Send(raft.NodeID, []raft.GroupMessage)
	SendHeartbeat(raft.NodeID, raft.NodeHeartbeat)
}

// raftTransport implements raft.Transport.
type raftTransport struct {
	messageSender
	// snapshots returns the sender, which reads from the Raft host's groups and so is created after
	// the host. Raft sends nothing until it is started.
	snapshots func() *snapshot.Manager
}

func (t raftTransport) SendSnapshot(to raft.NodeID, g raft.GroupID, m *raftpb.Message, done func(ok bool)) {
	t.snapshots().SendSnapshot(to, g, m, done)
}

// newNode loads the node's credentials and constructs the components with which it joins a cluster.
// They need neither an identity nor storage. Only the simulator sets dialNode.
func newNode(cfg Config, bootID uint64, dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)) (*Node, error) {
	creds, err := loadCredentials(cfg)
	if err != nil {
		return nil, err
	}
	limits := admission.DefaultLimits
	limits.Bytes = cmp.Or(int64(cfg.Memory.Requests()), limits.Bytes)
	n := &Node{
		cfg:     cfg,
		log:     cfg.Logger,
		bootID:  bootID,
		creds:   creds,
		life:    lifecycle.New(cfg.Logger),
		tokens:  meta.NewTokens(creds.RootToken),
		limiter: admission.NewLimiter(limits),
		metrics: newMetrics(),
		disk:    datadir.NewDiskMonitor(cfg.FS, cfg.DataDir, cfg.MinFreeDisk),
	}
	n.corruption = integrity.NewAlarm(n.life, n.metrics.registry)
	n.members = membership.New(membership.Config{
		BootID:           bootID,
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
		NoZone:           cfg.NoZone,
		NoRack:           cfg.NoRack,
		Inherit:          cfg.inherit,
		BootstrapTimeout: cfg.BootstrapTimeout,
		BootstrapDelay:   cfg.BootstrapDelay,
		DuplicateTimeout: cfg.DuplicateTimeout,
		Transport: peer.Config{
			// Only the Raft host's messages can fail to reach a peer, so the host exists by then.
			OnUnreachable: func(id raft.NodeID) { n.host.ReportUnreachable(id) },
			Credentials:   creds,
			QueueBytes:    int(cfg.Memory.PeerQueues()),
			Dial:          cfg.Dial, DialNode: dialNode, Logger: n.log,
		},
		Lookup: net.DefaultResolver.LookupHost,
		Life:   n.life,
		Clock:  cfg.Clock,
		Logger: n.log,
	})
	n.peers = n.members.Transport()
	n.gossip = membership.NewGossip(n.members, cfg.Gossip)
	n.export = session.NewExporter(session.ExporterConfig{
		Providers:           cfg.Providers,
		TransportsByDefault: cfg.TransportsByDefault,
		RequireRDMA:         cfg.RequireRDMA,
		ArenaBytes:          cfg.ArenaBytes,
		BootID:              bootID,
		Clock:               cfg.Clock,
		Logger:              n.log,
	})
	n.trust = auth.NewTrust(cfg.FS, cfg.DataDir, n.getsRevocations, n.members.Clock())
	n.issuer = auth.NewIssuer(cfg.Auth.Kubernetes, cfg.FS, cfg.DataDir, n.log)
	n.api = n.newAPI()
	return n, nil
}

func (n *Node) openTransports() error { return configError(n.export.Open(n.members.NodeID())) }

// storageOptions are the engine and arena settings that only the simulator changes.
type storageOptions struct {
	minPayloadBytes   int
	segmentBytes      int64
	disableWALPrefill bool
	diskSlowAfter     time.Duration
	onStore           func(inRecord bool)
}

func (n *Node) openStorage(opts storageOptions) (err error) {
	n.engine, err = engine.Open(engine.Config{
		Dir:             n.cfg.DataDir,
		FS:              n.cfg.FS,
		CacheBytes:      n.cfg.CacheBytes,
		Logger:          n.log,
		MemTableBytes:   n.cfg.Memory.MemTable,
		LogCacheBytes:   int64(n.cfg.Memory.LogCache()),
		OnSync:          n.metrics.onSync,
		OnCorruption:    n.corruption.Raise,
		KeepIncoming:    true,
		MinPayloadBytes: opts.minPayloadBytes,
		SegmentBytes:    opts.segmentBytes,
		// Check free space whenever the value log grows, because a bulk load can fill the disk
		// between two periodic checks.
		OnPayloads:        n.checkDisk,
		DisableWALPrefill: opts.disableWALPrefill,
		DiskSlowAfter:     opts.diskSlowAfter,
		OnFatal:           n.life.Fail,
		OnDiskSlow: func(path string, took time.Duration) {
			n.log.Warn("slow disk operation", "path", path, "duration", took)
		},
		OnBackgroundError: func(err error) { n.log.Warn("background storage operation failed; will retry", "err", err) },
	})
	if err != nil {
		return err
	}
	m := n.members.Spec()
	n.arena, err = arena.New(arena.Config{
		HashSeed: m.GetHashSeed(),
		BootID:   n.bootID,
		Shards:   m.GetShards(),
		// A process never reuses a control record slot, so allocate extra slots for replicas that
		// are removed from this node and later recreated.
		Slots:           max(4096, 4*int(m.GetShards())),
		LimitBytes:      n.cfg.ArenaBytes,
		StagingBytes:    readthrough.StagingBytes(n.cfg.ArenaBytes),
		MaxRegionBytes:  n.cfg.MaxRegionBytes,
		HugePages:       n.cfg.HugePages,
		ReuseDelay:      n.cfg.MemoryReuseDelay,
		Name:            session.MemoryName(n.members.Self()),
		OnRegionAdded:   n.export.AddRegion,
		OnRegionRemoved: n.export.RemoveRegion,
		OnStore:         opts.onStore,
		Clock:           n.cfg.Clock,
		Logger:          n.log,
	})
	if err != nil {
		return err
	}
	n.export.SetControl(n.arena.ControlMemory())
	return nil
}

// groupShare divides the node's memory budget for pending Raft entries among its groups. It returns
// the bytes per group, or 0 if there is no limit. Each group needs its own limit because, after a
// restart, all groups load entries from their logs at the same time.
func groupShare(backlog uint64, shards uint32) uint64 {
	if backlog == 0 {
		return 0
	}
	return min(max(backlog/uint64(shards), 256<<10), 16<<20)
}

// newHost returns a Raft host without groups. A zero seed selects a random one.
func (n *Node) newHost(messages messageSender, seed uint64, onLeaderChange func()) (*raft.Host, error) {
	transport := raftTransport{messages, func() *snapshot.Manager { return n.snapshots }}
	backlog := n.cfg.Memory.RaftBacklog()
	perGroup := groupShare(backlog, n.members.Spec().GetShards())
	return raft.NewHost(raft.Config{
		NodeID: raft.NodeID(n.members.NodeID()), Log: replica.NewLogStore(n.engine), Transport: transport,
		Seed: seed, Clock: n.cfg.Clock, Logger: n.log,
		// Send five heartbeats per election timeout. Every active group sends its own heartbeats,
		// so one heartbeat per tick would outnumber the appends of a bulk load.
		HeartbeatTicks: max(n.cfg.ElectionTicks/5, 1),
		TickInterval:   n.cfg.TickInterval, ElectionTicks: n.cfg.ElectionTicks, QuiesceTicks: max(n.cfg.QuiesceTicks, 0),
		MaxBacklogBytes: backlog, MaxInflightBytes: perGroup, MaxApplyingBytes: perGroup / 2,
		MaxMessageBytes:  min(perGroup, 1<<20),
		CommitDelay:      commitDelay,
		LogRetainEntries: n.cfg.LogRetainEntries, LogRetainBytes: n.cfg.LogRetainBytes,
		DiskLow:    func() bool { return n.disk.ReadOnlyReason() != "" },
		DiskAdmits: n.disk.AdmitsAppend,
		IsDamage:   func(err error) bool { return errors.Is(err, engine.ErrCorrupt) },
		Hooks: raft.Hooks{
			OnDamaged: func(_ raft.GroupID, err error) { n.corruption.Raise(err) },
			OnLeaderChange: func(g raft.GroupID, leader raft.NodeID, term uint64) {
				n.metrics.elections.Inc()
				onLeaderChange()
			},
			OnDiverged: func(g raft.GroupID, err error) { n.integrity.ReportDivergence(g, err) },
			OnFatal:    func(g raft.GroupID, err error) { n.life.Fail(fmt.Errorf("raft group %d failed: %w", g, err)) },
		},
	})
}

// openGroups opens the meta group, the local replicas and the components that maintain them, each
// after the ones that it uses. The only references to later components are in callbacks for events
// that cannot occur before Raft starts.
func (n *Node) openGroups(messages messageSender, seed uint64) (err error) {
	routesChanged := syncutil.NewSignal()
	placementChanged := syncutil.NewSignal()
	n.members.Subscribe(routesChanged.Notify)
	n.host, err = n.newHost(messages, seed, routesChanged.Notify)
	if err != nil {
		return err
	}

	n.namespaces = meta.NewNamespaces(n.arena)
	n.registry = meta.NewRegistry(n.members.Update)
	n.shardMap = meta.NewShardMap(n.members.Spec(), placementChanged.Notify)
	n.openMeta(meta.State{
		Namespaces: n.namespaces,
		Tokens:     n.tokens,
		Registry:   n.registry,
		Shards:     n.shardMap,
		Link:       &n.link,
	})
	n.replicas, err = replica.Open(replica.Config{
		FS:           n.cfg.FS,
		Dir:          n.cfg.DataDir,
		Identity:     n.members.Identity(),
		Engine:       n.engine,
		Arena:        n.arena,
		Host:         n.host,
		Meta:         n.meta,
		OnChange:     routesChanged.Notify,
		OnUnreadable: n.corruption.Raise,
		OnRemove: func() {
			n.snapshots.Sweep()
			n.integrity.ForgetRemoved()
		},
		Members: n.members,
		Disk:    n.disk,
		Life:    n.life,
		Clock:   n.cfg.Clock,
		Logger:  n.log,
	})
	if err != nil {
		return err
	}

	n.reconciler = replica.NewReconciler(n.replicas, n.shardMap, n.peers, placementChanged)
	n.topology = session.NewTopology(n.members, n.replicas, n.shardMap, routesChanged)
	n.snapshots = snapshot.Open(snapshot.Config{
		Rate:       n.cfg.SnapshotRate,
		Engine:     n.engine,
		Conn:       n.peers.ConnTo,
		Registerer: n.metrics.registry,
		Lookup:     func(id raft.GroupID) (snapshot.Group, *fsm.StateMachine) { return n.replicas.Group(id) },
		Members:    n.members,
		Disk:       n.disk,
		Life:       n.life,
		Clock:      n.cfg.Clock,
		Logger:     n.log,
	})
	n.integrity, err = integrity.Open(integrity.Config{
		FS:          n.cfg.FS,
		Dir:         n.cfg.DataDir,
		Engine:      n.engine,
		ScrubPieces: func(ctx context.Context) (int, error) { return n.pieces.Scrub(ctx, nil) },
		Alarm:       n.corruption,
		Members:     n.members,
		Replicas:    n.replicas,
		Dial:        n.peers.ConnTo,
		Life:        n.life,
		Logger:      n.log,
		Metrics:     n.metrics.registry,
	})
	return err
}
