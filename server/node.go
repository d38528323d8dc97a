package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/admission"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/controller"
	"github.com/kvd-io/kvd/server/internal/datadir"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kv"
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

// Node is one running kvd node.
type Node struct {
	cfg    Config
	log    *slog.Logger
	bootID uint64

	dir      *datadir.Dir
	identity identityShim
	stopOnce sync.Once

	engine     *engine.Engine
	arena      *arena.Arena
	host       *raft.Host
	peers      *peer.Transport
	snapshots  *snapshot.Manager
	boots      identityShim
	export     *session.Exporter
	namespaces *meta.Namespaces
	registry   *meta.Registry
	shardMap   *meta.ShardMap
	members    *membership.Manager
	registrar  *membership.Registrar
	gossip     *membership.Gossip
	meta       *fsm.StateMachine
	metaClient *meta.Client // usable once the groups are open
	replicas   *replica.Manager
	reconciler *replica.Reconciler
	controller *controller.Controller
	sessions   *session.Manager
	creds      auth.Credentials
	tokens     *meta.Tokens
	disk       *datadir.DiskMonitor
	topology   *session.Topology
	metrics    *metrics

	listener net.Listener
	api      *grpcapi.Server
	kv       *kv.Service

	life    *lifecycle.State
	limiter *admission.Limiter
}

// Start takes the data directory, joins (or makes) the cluster and returns once the
// node serves. ctx bounds the start only.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	n := newNode(cfg, membership.RandomID(), nil)
	if err := n.start(ctx); err != nil {
		return nil, errors.Join(err, n.release())
	}
	return n, nil
}

func newNode(cfg Config, bootID uint64, dialNode func(raft.NodeID) (grpc.ClientConnInterface, error)) *Node {
	n := &Node{
		cfg: cfg, log: cfg.Logger, bootID: bootID,
		life: lifecycle.New(cfg.Logger), metaClient: &meta.Client{}, limiter: admission.NewLimiter(admission.DefaultLimits),

		metrics: newMetrics(),
		disk:    datadir.NewDiskMonitor(cfg.FS, cfg.DataDir, cfg.MinFreeDisk),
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
		NodeID: cfg.NodeID, BootID: n.bootID, Version: cfg.Version,
		Peers: cfg.Peers, Bootstrap: cfg.Bootstrap, Join: cfg.Join, Shards: cfg.Shards, Replication: cfg.Replication,
		Zone: cfg.Zone, Rack: cfg.Rack, Host: cfg.Host, NoZone: cfg.NoZone, NoRack: cfg.NoRack,
		BootstrapTimeout: cfg.BootstrapTimeout, DuplicateTimeout: cfg.DuplicateTimeout,
		OnConflict: func() { n.sessions.EvictAll("another process has this node's identity") },
		Transport: peer.Config{
			OnUnreachable: func(id raft.NodeID) { n.host.ReportUnreachable(id) },
			Credentials:   func() []grpc.DialOption { return n.creds.DialOptions() },
			Dial:          cfg.Dial, DialNode: dialNode, Logger: n.log, Metrics: n.metrics.registry,
		},
		Lookup: cfg.Lookup, Life: n.life, Clock: cfg.Clock, Logger: n.log,
	})
	n.peers = n.members.Transport()
	n.gossip = membership.NewGossip(n.members, cfg.Gossip)
	n.registrar = membership.NewRegistrar(n.members, n.gossip, n.metaClient)
	n.identity, n.boots = identityShim{n.members}, identityShim{n.members}
}

// start reads as the story of a node's start. Each step needs those before it.
func (n *Node) start(ctx context.Context) (err error) {
	if err := n.openAuth(); err != nil {
		return err
	}
	// The lock comes before everything that could serve this directory's memory.
	if n.dir, err = datadir.Open(n.cfg.DataDir); err != nil {
		return err
	}
	if err := n.dir.Fence(ctx, n.cfg.FenceDelay, n.log); err != nil {
		return err
	}
	if err := n.members.Load(n.dir); err != nil {
		return err
	}
	if err := n.checkFormats(); err != nil {
		return err
	}
	id := n.members.Identity()
	if id != nil {
		// The default is nobody's wish.
		if have := id.Manifest.GetShards(); have != n.cfg.Shards && n.cfg.Shards != defaultShards {
			n.log.Warn("the number of shards was fixed when the cluster was made; the configured one means nothing", "shards", have, "configured", n.cfg.Shards)
		}
	}
	if err := n.listen(); err != nil {
		return err
	}
	if err := n.gossip.Prepare(ctx, n.creds.PeerProof); err != nil {
		return fmt.Errorf("%w: %w", ErrConfig, err)
	}
	if id == nil && len(n.cfg.Join) > 0 {
		// The transports need the node's id; what can not be is found before it has one.
		if err := n.export.Preflight(); err != nil {
			return fmt.Errorf("%w: %w", ErrConfig, err)
		}
		if err := n.members.Join(ctx, n.gossip); err != nil {
			return err
		}
	}
	// Before the node takes part in anything: a transport that can not be opened as it is
	// configured is found while nothing has happened yet.
	if err := n.openTransports(); err != nil {
		return err
	}
	// Peers may say hello, adopt and activate from here on; everyone else is told that
	// the node is starting.
	if err := n.members.Establish(ctx); err != nil {
		return err
	}
	if err := n.gossip.Start(ctx, n.export.Transports(), n.metrics.registry); err != nil {
		return err
	}
	if err := n.openStorage(storageOptions{}); err != nil {
		return err
	}
	if err := n.openGroups(n.peers, 0); err != nil {
		return err
	}
	if err := n.members.MarkOpened(); err != nil {
		return err
	}
	n.registerStats()
	if _, err := n.disk.Refresh(); err != nil {
		return err
	}
	n.openServices()
	n.life.Set(lifecycle.Hosting)
	if err := n.members.CheckNotRemoved(); err != nil {
		return err
	}
	if n.identity.Load().Joined == 0 {
		n.life.Set(lifecycle.Ready)
	}
	n.host.Start()
	n.members.ConnectPeers()
	n.life.Go(n.registrar.Run)
	if err := n.registrar.AwaitRegistered(ctx, n.registry); err != nil {
		return err
	}
	n.life.Set(lifecycle.Serving)
	n.life.Go(n.runMaintenance)
	n.life.Go(func(ctx context.Context) { session.WatchStaleMappings(ctx, n.members.Self(), n.cfg.Clock, n.log) })
	n.life.Go(n.runExpiry)
	n.life.Go(n.topology.Run)
	n.life.Go(n.export.Run)
	n.life.Go(n.reconciler.Run)
	n.controller.Start()
	n.log.Info("node serves", "cluster", n.identity.Load().Manifest.GetClusterId(), "node", n.id(), "boot", fmt.Sprintf("%016x", n.bootID),
		"address", n.members.Address(), "transports", n.export.Transports(), "shards", len(n.replicas.All()))
	return nil
}

// checkFormats refuses what a newer version wrote while nothing is touched yet: who opens
// the one file would have changed others.
func (n *Node) checkFormats() error {
	if err := n.replicas.CheckFormat(); err != nil {
		return err
	}
	return engine.CheckFormat(n.cfg.FS, n.cfg.DataDir)
}

func (n *Node) listen() (err error) {
	n.listener, err = n.cfg.Listen("tcp", n.cfg.ListenAddr)
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		return fmt.Errorf("%w: listen on %s: %w: is another node running there?", ErrConfig, n.cfg.ListenAddr, err)
	case errors.Is(err, unix.EADDRNOTAVAIL):
		return fmt.Errorf("%w: listen on %s: %w: give an address of this host", ErrConfig, n.cfg.ListenAddr, err)
	case err != nil:
		return fmt.Errorf("%w: listen on %s: %w", ErrConfig, n.cfg.ListenAddr, err)
	}
	n.members.SetAddress(n.advertised())
	n.api.Serve(n.listener)
	return nil
}

// advertised is the address under which others reach this node: what the configuration
// says, or what the list of peers says of this node, or what was bound.
func (n *Node) advertised() string {
	if n.cfg.AdvertiseAddr != "" {
		return n.cfg.AdvertiseAddr
	}
	for _, p := range n.cfg.Peers {
		if p.NodeID == n.id() {
			return p.Address
		}
	}
	bound := n.listener.Addr().String()
	if tcp, ok := n.listener.Addr().(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		n.log.Warn("this node listens on every address, and clients on other hosts are told one that means nothing there: give --advertise or --peers", "address", bound)
	}
	return bound
}

func (n *Node) initSessions() {
	n.topology = session.NewTopology(n.members)
	n.members.Subscribe(n.topology.Notify)
	n.export = session.NewExporter(session.ExporterConfig{
		Providers: n.cfg.Providers, TransportsByDefault: n.cfg.TransportsByDefault, RequireRDMA: n.cfg.RequireRDMA,
		ArenaBytes: n.cfg.ArenaBytes, BootID: n.bootID, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.sessions = session.NewManager(session.Config{
		BootID: n.bootID, HostID: n.cfg.HostID, MaxValueBytes: n.cfg.MaxValueBytes,
		Members: n.members, Namespaces: n.metaClient, Exporter: n.export, Topology: n.topology,
		Life: n.life, Logger: n.log,
	})
	n.metrics.registry.MustRegister(n.sessions)
}

func (n *Node) openTransports() error {
	if err := n.export.Open(n.members.NodeID()); err != nil {
		return fmt.Errorf("%w: %w", ErrConfig, err)
	}
	return nil
}

// storageOptions are the engine and arena settings that only the simulator changes.
type storageOptions struct {
	disableWALPrefill bool
	diskSlowAfter     time.Duration
	onStore           func(inRecord bool)
}

func (n *Node) openStorage(opts storageOptions) (err error) {
	stores := engine.Config{
		Dir: n.cfg.DataDir, FS: n.cfg.FS, CacheBytes: n.cfg.CacheBytes, Logger: n.log, OnSync: n.metrics.onSync, KeepStagings: true,
		DisableWALPrefill: opts.disableWALPrefill, DiskSlowAfter: opts.diskSlowAfter, OnFatal: n.life.Fail,
		OnDiskSlow: func(path string, took time.Duration) {
			n.log.Warn("the disk is slow", "path", path, "since", took)
		},
		OnBackgroundError: func(err error) { n.log.Warn("the store could not be flushed; it will be tried again", "err", err) },
	}
	n.engine, err = engine.Open(stores)
	if err != nil {
		return err
	}
	m := n.identity.Load().Manifest
	n.arena, err = arena.New(arena.Config{
		HashSeed: m.GetHashSeed(), BootID: n.bootID, Shards: m.GetShards(),
		// A slot is used once in a boot: there must be some for replicas that come back.
		Slots:      max(4096, 4*int(m.GetShards())),
		LimitBytes: n.cfg.ArenaBytes, MaxRegionBytes: n.cfg.MaxRegionBytes, HugePages: n.cfg.HugePages, ReuseDelay: n.cfg.MemoryReuseDelay,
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

// Fatal yields the error that the node can not go on with. The owner should Stop it.
func (n *Node) Fatal() <-chan error { return n.life.Fatal() }

// Address is how others reach the node's gRPC.
func (n *Node) Address() string { return n.members.Address() }

// ClusterID of the cluster that the node belongs to.
func (n *Node) ClusterID() string { return n.identity.Load().Manifest.GetClusterId() }

// Stop hands leadership over, finishes the calls that are in progress, ends the
// sessions and releases everything. After ctx it stops waiting for either. Stopping
// again does nothing and returns nil.
func (n *Node) Stop(ctx context.Context) (err error) {
	n.stopOnce.Do(func() { err = n.stop(ctx) })
	return err
}

func (n *Node) stop(ctx context.Context) error {
	n.life.Drain()
	var leaving sync.WaitGroup
	leaving.Go(func() { n.gossip.Leave(ctx) })
	// A proposal that is under way when leadership goes has an unknown outcome. So
	// there are none: for the moment of the hand-over, new ones are told to try again.
	drained, cancel := context.WithTimeout(ctx, time.Duration(n.cfg.ElectionTicks)*n.cfg.TickInterval)
	select {
	case <-n.life.Proposals.Close():
	case <-drained.Done():
		n.log.Warn("writes in progress were not waited for any longer")
	}
	cancel()
	n.handOver(ctx)
	select {
	case <-n.life.Requests.Close():
	case <-ctx.Done():
		n.log.Warn("calls in progress were not waited for any longer")
	}
	n.life.StopStreams()
	n.api.Drain(ctx)
	leaving.Wait()
	return n.release()
}

func (n *Node) handOver(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(2*n.cfg.ElectionTicks)*n.cfg.TickInterval)
	defer cancel()
	n.replicas.TransferLeadership(ctx)
}

// release gives up everything that start took, in reverse, as far as it came.
func (n *Node) release() error {
	var errs []error
	n.life.Set(lifecycle.Starting)
	// From here on no one-sided reader is confirmed by this node any more.
	for _, sh := range n.replicas.All() {
		sh.Record.Retire()
	}
	n.life.Cancel()
	errs = append(errs, n.gossip.Close())
	n.peers.StopStreams()
	// Before the handlers are waited for: one may wait for the end of a group, which does not
	// come where the host has failed (see RemoveGroup), and others for what that one holds.
	if n.host != nil {
		errs = append(errs, n.host.Close())
	}
	if n.api != nil {
		n.api.Stop()
	}
	errs = append(errs, n.snapshots.Close())
	n.peers.Close()
	exposed := n.export.Close()
	errs = append(errs, exposed)
	n.life.Wait()
	if n.arena != nil {
		errs = append(errs, n.arena.Close())
	}
	if n.engine != nil {
		if n.meta != nil {
			errs = append(errs, n.engine.Flush(), n.replicas.Close())
		}
		errs = append(errs, n.engine.Close())
	}
	if n.dir != nil {
		if exposed == nil {
			errs = append(errs, n.dir.MarkClean())
		}
		errs = append(errs, n.dir.Close())
	}
	return errors.Join(errs...)
}
