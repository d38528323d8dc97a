package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/access/session"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cache/revision"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/checkpoint/writeback"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/state"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/server/internal/store/integrity"
	"github.com/kvd-io/kvd/server/internal/store/kv"
	"github.com/kvd-io/kvd/server/internal/store/quota"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/server/internal/store/snapshot"
	"github.com/kvd-io/kvd/server/internal/store/sweeper"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/piece"
)

// fenceDelay is how long Start waits after an unclean shutdown, because the queue pairs of a killed
// process can briefly keep serving reads.
const fenceDelay = 250 * time.Millisecond

// Node is a running kvd node. It only holds the components, each of which owns its state.
type Node struct {
	cfg       Config
	log       *slog.Logger
	bootID    uint64
	life      *lifecycle.State
	metrics   *metrics
	drainOnce sync.Once
	stopOnce  sync.Once

	// These components exist from the start, because the node needs them to join a cluster.
	creds      auth.Credentials
	tokens     *meta.Tokens
	trust      *auth.Trust
	issuer     *auth.Issuer
	limiter    *admission.Limiter
	disk       *datadir.DiskMonitor
	corruption *integrity.Alarm
	stalls     lifecycle.Stalls
	members    *membership.Manager
	gossip     *membership.Gossip
	peers      *peer.Transport
	health     nodehealth.Table // of the other nodes
	export     *session.Exporter
	api        *grpcapi.Server

	// Storage.
	dir       *datadir.Dir
	engine    *engine.Engine
	arena     *arena.Arena
	diskCache *diskcache.Cache // nil if no stores are configured
	pieces    *piece.Store

	writeDirLocks []io.Closer

	// The Raft groups and the meta group's replicated state.
	host       *raft.Host
	meta       *fsm.StateMachine // nil on a cache node
	mirror     *meta.Mirror      // nil on a server
	namespaces *meta.Namespaces
	registry   *meta.Registry
	shardMap   *meta.ShardMap
	link       meta.Link
	replicas   *replica.Manager
	reconciler *replica.Reconciler
	topology   *session.Topology
	snapshots  *snapshot.Manager
	integrity  *integrity.Monitor

	// Services.
	router     *router.Router
	metaClient *meta.Client
	registrar  *membership.Registrar
	controller *controller.Controller
	sessions   *session.Manager
	archive    *state.Archive
	catalogs   *catalog.Store
	state      *state.Service
	kv         *kv.Service
	keeper     *pieces.Keeper
	directory  *pieces.Directory
	holder     *holder.Service
	chunks     *chunks.Reader
	cache      *readthrough.Service
	revisions  *revision.Service
	writeBack  *writeback.Service
	quotas     *quota.Manager
	sweeper    *sweeper.Sweeper
	backend    atomic.Pointer[grpcapi.Backend] // nil until all of the above exist
}

// Start locks the data directory, bootstraps or joins the cluster if necessary, and returns once
// the node is serving. If its data is damaged, it rejoins under a new ID. ctx applies only to
// startup.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	n, err := start(ctx, cfg)
	if errors.Is(err, ErrRestart) {
		return start(ctx, cfg)
	}
	return n, err
}

func start(ctx context.Context, cfg Config) (*Node, error) {
	n, err := newNode(cfg.withDefaults(), membership.RandomID(), nil)
	if err != nil {
		return nil, err
	}
	checkFixed := func(context.Context) error { return cfg.checkFixed(n.members.Spec()) }
	for _, step := range []func(context.Context) error{n.load, n.enterCluster, checkFixed, n.open, n.serve} {
		if err := step(ctx); err != nil {
			if next := n.prepareRestart(err); next != nil {
				err = fmt.Errorf("%w; %w", err, next)
			}
			return nil, errors.Join(err, n.release())
		}
	}
	n.log.Info("node is serving", "cluster", n.ClusterID(), "node", n.members.NodeID(),
		"role", membership.RoleName(n.cfg.Role),
		"boot", fmt.Sprintf("%016x", n.bootID), "address", n.Address(),
		"transports", n.export.Transports(), "shards", len(n.replicas.All()))
	return n, nil
}

// load locks and fences the data directory, and checks all file formats. No device is opened and no
// stored data is modified before it succeeds.
func (n *Node) load(ctx context.Context) (err error) {
	if n.dir, err = datadir.Open(n.cfg.DataDir); err != nil {
		return err
	}
	if err := n.lockWriteDirs(); err != nil {
		return err
	}
	if err := n.dir.Fence(ctx, fenceDelay, n.log); err != nil {
		return err
	}
	if err := n.dir.SetAside(); err != nil {
		return err
	}
	if err := n.dir.DiscardObsolete(); err != nil {
		return err
	}
	if err := n.members.Load(n.dir); err != nil {
		return err
	}
	if err := n.trust.Load(); err != nil {
		n.log.Warn("failed to load when the tokens were last confirmed; accepting none without a quorum", "err", err)
	}
	if err := n.members.LoadBoots(n.cfg.FS, n.cfg.DataDir); err != nil {
		return err
	}
	if err := replica.CheckFormat(n.cfg.FS, n.cfg.DataDir); err != nil {
		return err
	}
	return engine.CheckFormat(n.cfg.FS, n.cfg.DataDir)
}

// enterCluster establishes the node's identity. It first checks that all listen addresses and
// devices are usable, so that a misconfigured node never becomes a member.
func (n *Node) enterCluster(ctx context.Context) error {
	if err := n.listen(ctx); err != nil {
		return configError(err)
	}
	if err := n.gossip.Prepare(ctx, n.creds.PeerProof); err != nil {
		return configError(err)
	}
	if n.members.Identity() == nil {
		// Opening the transports requires a node ID, which the node gets when it joins the cluster.
		// Until then, only check that the transports can be opened.
		if err := n.export.Preflight(); err != nil {
			return configError(err)
		}
		if err := n.join(ctx); err != nil {
			return err
		}
	}
	if err := n.openTransports(); err != nil {
		return err
	}
	if err := n.members.Verify(ctx); err != nil {
		return err
	}
	err := n.gossip.Start(ctx, n.metrics.registry)
	if errors.Is(err, gossip.ErrConfig) {
		return configError(err)
	}
	return err
}

// listen starts the gRPC server, which rejects client requests until the node is ready.
func (n *Node) listen(ctx context.Context) error {
	l, err := n.cfg.Listen("tcp", n.cfg.ListenAddr)
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		return fmt.Errorf("listen on %s: %w; is another node running there? A node uses four consecutive ports; "+
			"choose others with --listen", n.cfg.ListenAddr, err)
	case errors.Is(err, unix.EADDRNOTAVAIL):
		return fmt.Errorf("listen on %s: %w; use an address of this host", n.cfg.ListenAddr, err)
	case err != nil:
		return fmt.Errorf("listen on %s: %w", n.cfg.ListenAddr, err)
	}
	n.members.Advertise(ctx, n.cfg.AdvertiseAddr, n.cfg.ListenAddr, l.Addr())
	if err := n.creds.TLS.SetAddress(n.Address()); err != nil {
		return errors.Join(err, l.Close())
	}
	n.api.Serve(l)
	return nil
}

// open opens storage, the local replicas and the services that use them.
func (n *Node) open(context.Context) error {
	if err := n.openStorage(storageOptions{}); err != nil {
		return err
	}
	if err := n.members.RecordBoot(n.engine); err != nil {
		return err
	}
	if err := n.openGroups(n.peers, 0); err != nil {
		return err
	}
	if err := n.members.MarkOpened(); err != nil {
		return err
	}
	n.openPieces()
	n.openDiskCache()
	n.registerStats()
	n.openServices()
	return n.refreshDisk()
}

// serve starts Raft and the background tasks.
func (n *Node) serve(ctx context.Context) error {
	// Once the node enters the Hosting phase, it stops with an error if it learns that it was
	// removed from the cluster. CheckNotRemoved catches a removal that arrived before this phase.
	n.life.Set(lifecycle.Hosting)
	if err := n.members.CheckNotRemoved(); err != nil {
		return err
	}
	if n.members.Identity().Joined == 0 {
		n.life.Set(lifecycle.Ready) // a founding member already has the meta group's state
	}
	n.host.Start()
	n.members.ConnectPeers()
	n.life.Go(n.members.KeepProgress)
	n.life.Go(n.stalls.Run)
	n.life.Go(n.registrar.Run)
	if n.cfg.isCache() {
		n.life.Go(n.mirror.Run)
	}
	if err := n.registrar.AwaitRegistered(ctx, n.registry); err != nil {
		return err
	}
	if err := n.loadState(ctx); err != nil {
		return err
	}
	n.life.Set(lifecycle.Serving)
	n.life.Go(n.runMaintenance)
	n.life.Go(func(ctx context.Context) { session.WatchStaleMappings(ctx, n.members.Self(), n.cfg.Clock, n.log) })
	n.life.Go(n.runExpiry)
	n.life.Go(n.issuer.Run)
	n.life.Go(n.runSweeper)
	n.life.Go(n.keeper.Run)
	n.life.Go(n.runCopySweeper)
	n.life.Go(n.runLeftoverSweeper)
	n.life.Go(n.holder.RunScrubber)
	n.life.Go(n.revisions.Run)
	n.life.Go(n.writeBack.Run)
	n.life.Go(n.runQuotas)
	n.life.Go(n.runCollector)
	n.life.Go(n.runCleaner)
	n.life.Go(n.integrity.Run)
	n.life.Go(n.integrity.RunScrubber)
	n.life.Go(n.topology.Run)
	n.life.Go(n.export.Run)
	n.life.Go(n.reconciler.Run)
	if !n.cfg.isCache() {
		n.controller.Start()
	}
	return nil
}

// Fatal returns a channel that delivers an unrecoverable error. The caller should then call Stop.
func (n *Node) Fatal() <-chan error { return n.life.Fatal() }

// Address returns the node's advertised gRPC address.
func (n *Node) Address() string { return n.members.Address() }

// ClusterID returns the ID of the node's cluster.
func (n *Node) ClusterID() string { return n.members.ClusterID() }

// Stop transfers leadership, waits for requests in flight, closes all sessions and releases the
// node's resources. If ctx ends, it skips the remaining waits. Later calls do nothing and return
// nil.
func (n *Node) Stop(ctx context.Context) (err error) {
	n.stopOnce.Do(func() {
		// A damaged node must stop voting at once, so it skips the graceful shutdown steps.
		if err = n.prepareRestart(n.life.Err()); err == nil {
			n.drainOnce.Do(func() { n.drain(ctx) })
		} else {
			n.life.StopStreams()
		}
		err = errors.Join(err, n.release())
	})
	return err
}

// Leave does the part of Stop that needs the other nodes: it transfers leadership and stops serving.
// It returns the backlogs that the remaining nodes, if there are any, cannot upload. The caller must
// still call Stop.
func (n *Node) Leave(ctx context.Context) (stranded []*kvdv1.Backlog) {
	if n.life.Err() == nil {
		n.drainOnce.Do(func() { n.drain(ctx) })
	}
	return n.writeBack.Stranded(ctx)
}

func (n *Node) drain(ctx context.Context) {
	if !n.cfg.isCache() {
		n.state.Leave(ctx)
	}
	n.life.Drain()
	n.writeBack.Drain()
	var leaving sync.WaitGroup
	defer leaving.Wait()
	leaving.Go(func() { n.gossip.Leave(ctx) })

	// A proposal in flight during a leadership transfer has an unknown outcome, so wait for all
	// proposals before transferring.
	electionTimeout := time.Duration(n.cfg.ElectionTicks) * n.cfg.TickInterval
	proposalCtx, cancel := context.WithTimeout(ctx, electionTimeout)
	defer cancel()
	select {
	case <-n.life.Proposals.Close():
	case <-proposalCtx.Done():
		n.log.Warn("timed out waiting for writes in flight to finish before shutdown")
	}
	transferCtx, cancel := context.WithTimeout(ctx, 2*electionTimeout)
	defer cancel()
	n.replicas.TransferLeadership(transferCtx)

	select {
	case <-n.life.Requests.Close():
	case <-ctx.Done():
		n.log.Warn("timed out waiting for requests in flight to finish before shutdown")
	}
	n.life.StopStreams()
	n.api.Drain(ctx)
}

// release closes the components in reverse order of startup. It also handles a partial start.
func (n *Node) release() error {
	var errs []error
	n.life.Set(lifecycle.Starting)
	// Invalidate the control records first, so that clients can no longer count this node toward
	// the quorum for a one-sided read.
	if n.replicas != nil {
		for _, sh := range n.replicas.All() {
			sh.Record.Retire()
		}
	}
	n.life.Cancel()
	errs = append(errs, n.gossip.Close())
	n.peers.StopStreams()
	// Close the Raft host before waiting for RPC handlers. If the host has failed, a handler in
	// RemoveGroup would otherwise block forever.
	if n.host != nil {
		errs = append(errs, n.host.Close())
	}
	n.api.Stop()
	if n.snapshots != nil {
		errs = append(errs, n.snapshots.Close())
	}
	n.peers.Close()
	exportErr := n.export.Close()
	errs = append(errs, exportErr)
	n.life.Wait()
	if n.cache != nil {
		n.writeBack.Close()
		n.cache.Close()
		n.archive.Close()
		errs = append(errs, n.chunks.Close())
	}
	if n.diskCache != nil {
		n.diskCache.Close()
	}
	if n.pieces != nil {
		n.pieces.Close()
	}
	for _, lock := range n.writeDirLocks {
		errs = append(errs, lock.Close())
	}
	if n.arena != nil {
		errs = append(errs, n.arena.Close())
	}
	if n.engine != nil {
		if n.replicas != nil {
			errs = append(errs, n.engine.Flush(), n.replicas.Close())
		}
		errs = append(errs, n.engine.Close())
	}
	if n.dir != nil {
		// If the transports failed to close, memory may still be readable. The shutdown then counts
		// as unclean, so that the next start waits for this process to exit.
		if exportErr == nil {
			errs = append(errs, n.dir.MarkClean())
		}
		errs = append(errs, n.dir.Close())
	}
	return errors.Join(errs...)
}
