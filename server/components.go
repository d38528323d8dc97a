package server

import (
	"cmp"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/admission"
	"github.com/kvd-io/kvd/server/internal/controller"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/integrity"
	"github.com/kvd-io/kvd/server/internal/lifecycle"
	"github.com/kvd-io/kvd/server/internal/membership"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/peer"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/session"
	"github.com/kvd-io/kvd/server/internal/snapshot"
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

// newNode constructs the components that need neither I/O nor the node's identity in the cluster.
// Only the simulator sets dialNode.
func newNode(cfg Config, bootID uint64, dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)) *Node {
	limits := admission.DefaultLimits
	limits.Bytes = cmp.Or(int64(cfg.Memory.Requests()), limits.Bytes)
	n := &Node{
		cfg: cfg, log: cfg.Logger, bootID: bootID,
		life:       lifecycle.New(cfg.Logger),
		metaClient: &meta.Client{},
		limiter:    admission.NewLimiter(limits),
		metrics:    newMetrics(),
		disk:       datadir.NewDiskMonitor(cfg.FS, cfg.DataDir, cfg.MinFreeDisk),
	}
	n.initMembership(dialNode)
	n.initSessions()
	n.initReplication()
	n.controller = controller.New(controller.Config{
		ReplaceAfter: cfg.ReplaceAfter, DisableBalancing: cfg.DisableBalancing,
		Members: n.members, Meta: n.metaClient, Disk: n.disk, Replicas: n.replicas.All,
		Life: n.life, Clock: cfg.Clock, Logger: n.log,
	})
	n.members.Subscribe(n.controller.Wake)
	return n
}

func (n *Node) initMembership(dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)) {
	cfg := n.cfg
	n.members = membership.New(membership.Config{
		BootID: n.bootID, Version: cfg.Version,
		Join: cfg.Join, BootstrapExpect: cfg.BootstrapExpect, Shards: cfg.Shards, Replication: cfg.Replication,
		Zone: cfg.Zone, Rack: cfg.Rack, Host: cfg.Host, NoZone: cfg.NoZone, NoRack: cfg.NoRack,
		BootstrapTimeout: cfg.BootstrapTimeout, DuplicateTimeout: cfg.DuplicateTimeout,
		OnConflict: func() { n.sessions.EvictAll("another process has this node's identity") },
		Transport: peer.Config{
			OnUnreachable: func(id raft.NodeID) { n.host.ReportUnreachable(id) },
			Credentials:   func() []grpc.DialOption { return n.creds.DialOptions() },
			QueueBytes:    int(cfg.Memory.PeerQueues()),
			Dial:          cfg.Dial, DialNode: dialNode, Logger: n.log, Metrics: n.metrics.registry,
		},
		Lookup: cfg.Lookup, Life: n.life, Clock: cfg.Clock, Logger: n.log,
	})
	n.peers = n.members.Transport()
	n.gossip = membership.NewGossip(n.members, cfg.Gossip)
	n.registrar = membership.NewRegistrar(n.members, n.gossip, n.metaClient)
}

func (n *Node) initSessions() {
	n.topology = session.NewTopology(n.members)
	n.members.Subscribe(n.topology.Notify)
	n.export = session.NewExporter(session.ExporterConfig{
		Providers: n.cfg.Providers, TransportsByDefault: n.cfg.TransportsByDefault, RequireRDMA: n.cfg.RequireRDMA,
		ArenaBytes: n.cfg.ArenaBytes, BootID: n.bootID, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.sessions = session.NewManager(session.Config{
		BootID: n.bootID, HostID: n.cfg.HostID, MaxInlineBytes: n.cfg.MaxInlineBytes,
		OnReads: func(namespace uint32, keys []uint64, bytes uint64) bool {
			return n.arena.OpenNamespace(namespace).RecordReads(keys, bytes)
		},
		Members: n.members, Namespaces: n.metaClient, Exporter: n.export, Topology: n.topology,
		Life: n.life, Logger: n.log,
	})
	n.metrics.registry.MustRegister(n.sessions)
}

// initReplication constructs the replica and snapshot managers.
func (n *Node) initReplication() {
	n.snapshots = snapshot.New(snapshot.Config{
		Rate: n.cfg.SnapshotRate, Conn: n.peers.ConnTo, Registerer: n.metrics.registry,
		Lookup:  func(id raft.GroupID) (snapshot.Group, *fsm.StateMachine) { return n.replicas.Group(id) },
		Members: n.members, Disk: n.disk, Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.replicas = replica.NewManager(replica.Config{
		FS: n.cfg.FS, Dir: n.cfg.DataDir, OnChange: n.topology.Notify,
		OnRemove: func() {
			n.snapshots.Sweep()
			n.integrity.ForgetRemoved()
		},
		Members: n.members, Disk: n.disk, Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.integrity = integrity.New(integrity.Config{
		FS: n.cfg.FS, Dir: n.cfg.DataDir, Members: n.members, Replicas: n.replicas, Dial: n.peers.ConnTo,
		Life: n.life, Logger: n.log, Metrics: n.metrics.registry,
	})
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
		Dir: n.cfg.DataDir, FS: n.cfg.FS, CacheBytes: n.cfg.CacheBytes, Logger: n.log,
		MemTableBytes: n.cfg.Memory.MemTable, LogCacheBytes: int64(n.cfg.Memory.LogCache()),
		OnSync: n.metrics.onSync, OnCorruption: n.integrity.ReportCorruption, KeepStagings: true,
		MinPayloadBytes: opts.minPayloadBytes, SegmentBytes: opts.segmentBytes,
		// Check free space whenever the value log grows, because a bulk load can fill the disk
		// between two periodic checks.
		OnPayloads:        n.checkDisk,
		DisableWALPrefill: opts.disableWALPrefill, DiskSlowAfter: opts.diskSlowAfter, OnFatal: n.life.Fail,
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
		HashSeed: m.GetHashSeed(), BootID: n.bootID, Shards: m.GetShards(),
		// A process never reuses a control record slot, so allocate extra slots for replicas that
		// are removed from this node and later recreated.
		Slots:      max(4096, 4*int(m.GetShards())),
		LimitBytes: n.cfg.ArenaBytes, MaxRegionBytes: n.cfg.MaxRegionBytes,
		HugePages: n.cfg.HugePages, ReuseDelay: n.cfg.MemoryReuseDelay,
		Name:          session.MemoryName(n.members.Self()),
		OnRegionAdded: n.export.AddRegion, OnRegionRemoved: n.export.RemoveRegion, OnStore: opts.onStore,
		Clock: n.cfg.Clock, Logger: n.log,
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

// openGroups creates the Raft host and opens the local replicas. A zero seed selects a random one.
func (n *Node) openGroups(messages messageSender, seed uint64) (err error) {
	transport := struct {
		messageSender
		*snapshot.Sender
	}{messages, n.snapshots.Sender}
	backlog := n.cfg.Memory.RaftBacklog()
	perGroup := groupShare(backlog, n.members.Spec().GetShards())
	n.host, err = raft.NewHost(raft.Config{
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
		DiskLow: func() bool { return n.disk.ReadOnlyReason() != "" },
		Hooks: raft.Hooks{
			OnLeaderChange: func(g raft.GroupID, leader raft.NodeID, term uint64) {
				n.metrics.elections.Inc()
				n.topology.Notify()
			},
			OnDiverged: n.integrity.ReportDivergence,
			OnFatal:    func(g raft.GroupID, err error) { n.life.Fail(fmt.Errorf("raft group %d failed: %w", g, err)) },
		},
	})
	if err != nil {
		return err
	}
	m := n.members.Spec()
	n.namespaces = meta.NewNamespaces(n.arena)
	n.registry = meta.NewRegistry(n.members.Update)
	n.shardMap = meta.NewShardMap(m, func() { n.reconciler.Wake() })
	n.reconciler = replica.NewReconciler(n.replicas, n.shardMap, n.peers)
	n.topology.Attach(n.replicas, n.shardMap)
	n.controller.Open(n.host, n.registry, n.shardMap, n.arena)
	n.meta = fsm.New(0, n.engine.Group(0), meta.State{
		Namespaces: n.namespaces, Tokens: n.tokens, Registry: n.registry, Shards: n.shardMap, Store: n.engine.Group(0),
	})
	err = n.replicas.Open(replica.Env{
		Identity: n.members.Identity(), Engine: n.engine, Arena: n.arena, Host: n.host, Meta: n.meta,
	})
	if err != nil {
		return err
	}
	*n.metaClient = meta.Client{
		Group: n.host.Group(0), Machine: n.meta, Namespaces: n.namespaces, Tokens: n.tokens,
		CheckOrigin: n.cache.CheckOrigin,
		Dial:        n.peers.ConnTo, TLSEnabled: n.cfg.TLS.Enabled(), Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	}
	n.snapshots.Open(n.engine)
	return n.integrity.Open(n.engine)
}
