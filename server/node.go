package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/server/internal/access"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/checkpoint"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/gossip"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kvstore"
	"github.com/kvd-io/kvd/server/internal/kvstore/migrate"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/state"
	"github.com/kvd-io/kvd/storage/engine"
)

// FenceDelay is how long Start waits after an unclean shutdown, because the RDMA queue pairs of a
// killed process can briefly keep serving reads.
const FenceDelay = 250 * time.Millisecond

// MaintenanceInterval is how often a node performs its periodic tasks, such as measuring its disk.
const MaintenanceInterval = time.Second

// Node is a running kvd node. It only holds the groups of components, and starts and stops them in
// order.
type Node struct {
	cfg       Config
	log       *slog.Logger
	bootID    uint64
	life      *lifecycle.State
	metrics   *metrics
	drainOnce sync.Once
	stopOnce  sync.Once

	creds  auth.Credentials
	stalls lifecycle.Stalls
	dir    *datadir.Dir // nil until the data directory is locked

	// These components exist from the start, because the node needs them to join a cluster.
	cluster *cluster.Cluster
	access  *access.Access
	drives  *holder.Drives
	store   *kvstore.Store
	api     *grpcapi.Server

	// These components are nil until the Raft groups are open, and are then created together.
	archive    *state.Archive
	cache      *cache.Cache
	state      *state.Service
	checkpoint *checkpoint.Components
}

// Start locks the data directory, bootstraps or joins the cluster if necessary, and returns once
// the node is serving. If its data is damaged, it rejoins under a new ID. ctx applies only to
// startup.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if err := cfg.withDefaults().checkLimits(machine.Detect()); err != nil {
		return nil, err
	}
	n, err := start(ctx, cfg)
	if errors.Is(err, ErrRestart) {
		return start(ctx, cfg)
	}
	return n, err
}

func start(ctx context.Context, cfg Config) (*Node, error) {
	n, err := newNode(cfg.withDefaults(), membership.RandomID(), simulation{})
	if err != nil {
		return nil, err
	}
	checkFixed := func(context.Context) error { return cfg.checkFixed(n.cluster.Members.Spec()) }
	for _, step := range []func(context.Context) error{n.load, n.enterCluster, checkFixed, n.open, n.serve} {
		if err := step(ctx); err != nil {
			if next := n.prepareRestart(err); next != nil {
				err = fmt.Errorf("%w; %w", err, next)
			}
			return nil, errors.Join(err, n.release())
		}
	}
	n.log.Info("node is serving", "cluster", n.ClusterID(), "node", n.cluster.Members.NodeID(),
		"role", membership.RoleName(n.cfg.Role),
		"boot", fmt.Sprintf("%016x", n.bootID), "address", n.Address(),
		"transports", n.access.Exporter.Transports(), "shards", len(n.store.Replicas.All()))
	return n, nil
}

// load locks the data directory, waits until no earlier process can still serve reads, and checks
// all file formats. No device is opened and no stored data is modified before it succeeds.
func (n *Node) load(ctx context.Context) (err error) {
	if n.dir, err = datadir.Open(n.cfg.DataDir); err != nil {
		return err
	}
	// The next steps move and delete files, which another format may use differently.
	if err := n.checkVersions(); err != nil {
		return err
	}
	if err := n.drives.Lock(); err != nil {
		return configError(err)
	}
	if err := n.dir.Fence(ctx, FenceDelay, n.log); err != nil {
		return err
	}
	if err := n.dir.MoveToQuarantine(); err != nil {
		return err
	}
	if err := n.dir.DiscardObsolete(); err != nil {
		return err
	}
	if err := n.cluster.Members.Load(n.dir); err != nil {
		return err
	}
	if err := migrate.Identity(n.cfg.DataDir, n.cluster.Members.Identity()); err != nil {
		return err
	}
	if err := n.access.Trust.Load(); err != nil {
		n.log.Warn("failed to load when the tokens were last confirmed; accepting none without a quorum", "err", err)
	}
	n.loadHits()
	if err := n.cluster.Members.LoadBoots(n.cfg.FS, n.cfg.DataDir); err != nil {
		return err
	}
	if err := replica.CheckFormat(n.cfg.FS, n.cfg.DataDir); err != nil {
		return err
	}
	if err := engine.CheckFormat(n.cfg.FS, n.cfg.DataDir); err != nil {
		return err
	}
	return n.recordRootToken()
}

// checkVersions returns an error if the data directory has an unsupported format. It reads each file that
// states the format, because an upgrade does not rewrite them all. It ignores damage, since the damaged
// files may be about to move to the quarantine.
func (n *Node) checkVersions() error {
	_, identityErr := n.dir.LoadIdentity()
	inventoryErr := replica.CheckFormat(n.cfg.FS, n.cfg.DataDir)
	engineErr := engine.CheckFormat(n.cfg.FS, n.cfg.DataDir)
	for _, err := range []error{identityErr, inventoryErr, engineErr} {
		if errors.Is(err, compat.ErrVersion) {
			return err
		}
	}
	return nil
}

// enterCluster establishes the node's identity. It first checks that all listen addresses and
// devices are usable, so that a misconfigured node never becomes a member.
func (n *Node) enterCluster(ctx context.Context) error {
	if err := n.listen(ctx); err != nil {
		return configError(err)
	}
	if err := n.cluster.Gossip.Prepare(ctx, n.creds.PeerProof); err != nil {
		return configError(err)
	}
	if n.cluster.Members.Identity() == nil {
		// Opening the transports requires a node ID, which the node gets when it joins the cluster.
		// Until then, only check that the transports can be opened.
		if err := n.access.Exporter.Preflight(ctx); err != nil {
			return configError(err)
		}
		if err := n.join(ctx); err != nil {
			return err
		}
	}
	if err := n.openTransports(ctx); err != nil {
		return err
	}
	if err := n.cluster.Members.Verify(ctx); err != nil {
		return err
	}
	err := n.cluster.Gossip.Start(ctx, n.metrics.registry)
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
	n.cluster.Members.Advertise(ctx, n.cfg.AdvertiseAddr, n.cfg.ListenAddr, l.Addr())
	if err := n.creds.TLS.SetAddress(n.Address()); err != nil {
		return errors.Join(err, l.Close())
	}
	n.api.Serve(l)
	return nil
}

// open opens storage, the local replicas and the services that use them.
func (n *Node) open(context.Context) error {
	if err := n.openGroups(n.cluster.Peers); err != nil {
		return err
	}
	if err := n.cluster.Members.MarkOpened(); err != nil {
		return err
	}
	n.drives.Open(n.ClusterID())
	n.openServices(n.openDiskTier())
	return n.store.RefreshDisk()
}

// serve starts Raft and the background tasks.
func (n *Node) serve(ctx context.Context) error {
	// A node that learns of its own removal from the cluster stops with an error, but only from the
	// Hosting phase on. Check for an earlier removal after entering that phase, so that none is
	// missed.
	n.life.Set(lifecycle.Hosting)
	if err := n.checkStateSetting(); err != nil {
		return err
	}
	if err := n.cluster.Members.CheckNotRemoved(); err != nil {
		return err
	}
	if n.cluster.Members.Identity().Joined == 0 {
		n.life.Set(lifecycle.Ready) // a founding member already has the cluster's metadata
	}
	n.store.Host.Start()
	n.life.Go(n.stalls.Run)
	if err := n.cluster.Register(ctx); err != nil {
		return err
	}
	if err := n.loadState(ctx); err != nil {
		return err
	}
	n.life.Set(lifecycle.Serving)
	n.life.Go(func(ctx context.Context) { clock.Every(ctx, n.cfg.Clock, MaintenanceInterval, n.tick) })
	n.life.Go(n.runQuotas)
	n.life.Go(n.runCleaner)
	n.life.Go(n.runHitsSaver)
	n.access.Start()
	n.store.Start()
	n.cache.Start()
	n.checkpoint.Start()
	n.cluster.Start()
	return nil
}

// runQuotas periodically enforces quotas and frees the data of dropped namespaces. It first revokes
// clients' direct access to a dropped namespace's memory, so that they cannot read that memory
// after it has been reused.
func (n *Node) runQuotas(ctx context.Context) {
	clock.Every(ctx, n.cfg.Clock, quota.Interval, func() {
		n.access.RevokeDropped()
		n.store.EnforceQuotas(ctx)
	})
}

// tick performs the periodic tasks that never wait for another node. They share one timer, so that
// an idle node wakes up as rarely as possible.
func (n *Node) tick() {
	n.store.Tick()
	n.access.Tick()
	n.cache.Tick()
	n.checkpoint.Tick()
	n.metrics.registry.keepNamespaces(n.cluster.Namespaces.List())
}

// Fatal returns a channel that delivers an unrecoverable error. The caller should then call Stop.
func (n *Node) Fatal() <-chan error { return n.life.Fatal() }

// Address returns the node's advertised gRPC address.
func (n *Node) Address() string { return n.cluster.Members.Address() }

// ClusterID returns the ID of the node's cluster.
func (n *Node) ClusterID() string { return n.cluster.Members.ClusterID() }

// Flush prepares the node to stop for good, alone or together with any others. It serves the saves
// that need it, and waits until the origins or the nodes that stay have all acknowledged writes. It
// gives up after [Config.FlushTimeout] without progress, so ctx needs no deadline. Several times
// per second, it calls progress with a backlog (a namespace's writes that are not yet uploaded)
// that it still waits for. It returns the backlogs that still depend on the node. If no leader
// answered and this node has no replica of the upload queue, a backlog may have an error but no
// size.
//
// The node takes no more written data afterwards, so the caller must go on to Leave and Stop.
func (n *Node) Flush(ctx context.Context, progress func(*kvdv1.Backlog)) (left []*kvdv1.Backlog) {
	return n.checkpoint.WriteBack.Flush(ctx, progress)
}

// ShedLoad frees the memory held by client writes that have not been admitted yet, and briefly
// rejects large requests. Call it when the process is about to exceed its memory limit.
func (n *Node) ShedLoad() { n.api.ShedLoad() }

// AwaitDiskCache waits until the node knows which chunks its drives hold, which can take longer than [Start]. It
// returns an error only if ctx is done first.
func (n *Node) AwaitDiskCache(ctx context.Context) error { return n.cache.Disk.AwaitLoaded(ctx) }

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

// Kill is like Stop, but skips the steps of a graceful shutdown, so that other nodes and clients see
// a crash.
func (n *Node) Kill() (err error) {
	n.stopOnce.Do(func() {
		n.life.StopStreams()
		err = n.release()
	})
	return err
}

// Leave does the part of Stop that needs the other nodes: it transfers leadership and stops
// serving. It returns the backlogs of writes that the remaining nodes, if there are any, cannot
// upload to their origins. The caller must still call Stop.
func (n *Node) Leave(ctx context.Context) (stranded []*kvdv1.Backlog) {
	if n.life.Err() == nil {
		n.drainOnce.Do(func() { n.drain(ctx) })
	}
	return n.checkpoint.WriteBack.RemainingBacklogs(ctx)
}

// drain performs the graceful part of a shutdown, while the other nodes can still be reached. It
// saves the cluster's state to the bucket, transfers leadership and waits for the requests in
// flight.
func (n *Node) drain(ctx context.Context) {
	if !n.cfg.isCache() {
		n.state.Leave(ctx)
	}
	n.life.Drain()
	n.checkpoint.WriteBack.Drain()
	var leaving sync.WaitGroup
	defer leaving.Wait()
	leaving.Go(func() { n.cluster.Gossip.Leave(ctx) })

	// Ask while writes are still accepted, because a node that hangs delays the answer.
	var catchingUp []uint64
	if !n.cfg.isCache() {
		catchingUp = n.cluster.Controller.CatchingUp(ctx)
	}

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
	n.store.Replicas.TransferLeadership(transferCtx, catchingUp)

	select {
	case <-n.life.Requests.Close():
	case <-ctx.Done():
		n.log.Warn("timed out waiting for requests in flight to finish before shutdown")
	}
	n.life.StopStreams()
	n.api.Drain(ctx)

	// The chunks of a namespace that evicts have no other copy, and the node serves them again when it returns.
	if err := n.cache.ReadThrough.Flush(ctx); err != nil {
		n.log.Warn("timed out waiting for the cache drives to write their queues before shutdown")
	}
}

// release closes the components in reverse order of startup. It also handles a partial start.
func (n *Node) release() error {
	var errs []error
	n.life.Set(lifecycle.Starting)
	n.store.RetireRecords()
	n.life.Cancel()
	errs = append(errs, n.cluster.Gossip.Close())
	n.cluster.Peers.StopStreams()
	// Close the Raft host before waiting for RPC handlers. If the host has failed, a handler in
	// RemoveGroup would otherwise block forever.
	errs = append(errs, n.store.StopRaft())
	n.api.Stop()
	errs = append(errs, n.store.StopSnapshots())
	n.cluster.Peers.Close()
	exportErr := n.access.Exporter.Close()
	errs = append(errs, exportErr)
	n.life.Wait()
	if n.cache != nil {
		n.checkpoint.Close()
		errs = append(errs, n.cache.Close())
		n.archive.Close()
	}
	errs = append(errs, n.drives.Close())
	errs = append(errs, n.store.Close())
	if n.dir != nil {
		// If the transports failed to close, clients may still be able to read this process's
		// memory. The shutdown then counts as unclean, so that the next start waits for this
		// process to exit.
		if exportErr == nil {
			errs = append(errs, n.dir.MarkClean())
		}
		errs = append(errs, n.dir.Close())
	}
	return errors.Join(errs...)
}
