package controller

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/arena"
)

// Members provides the identity and liveness of the cluster's nodes. membership.Manager implements
// it.
type Members interface {
	NodeID() uint64
	Self() *kvdv1.Identity
	Spec() *kvdv1.ClusterSpec
	IsMember(who *kvdv1.Identity, id uint64) bool
	CheckPeer(from *kvdv1.Identity, toIncarnation uint64) error
	AddressOf(id uint64) (string, bool)
	Connected(id uint64) bool
	SinceLastSeen(id uint64) (time.Duration, bool)
	HelloAll(context.Context) map[uint64]*kvdv1.HelloResponse
}

// Replicas reports on this node's replicas. replica.Manager implements it.
type Replicas interface {
	Stats() []*kvdv1.ReplicaStats
}

// Config configures a Controller.
type Config struct {
	// ReplaceAfter is how long a node may be unreachable before other nodes take over its replicas
	// and its role as a meta group voter. The record of an unreachable cache node is deleted after
	// at most the same time.
	ReplaceAfter time.Duration
	// DisableBalancing limits the scheduler to repairs and drains until Rebalance is called.
	DisableBalancing bool

	Members  Members
	Dialer   peer.Dialer
	Meta     *meta.Client
	Registry *meta.Registry
	ShardMap *meta.ShardMap
	Host     *raft.Host
	Arena    *arena.Arena
	Disk     *datadir.DiskMonitor
	Replicas Replicas

	Life   *lifecycle.State
	Clock  clock.Clock
	Logger *slog.Logger
}

// Controller runs the scheduler, which places the shards' replicas, the reconciler, which chooses
// the meta group's voters, and the cleanup of cache nodes. It is safe for concurrent use.
type Controller struct {
	cfg Config

	lastPoll    atomic.Pointer[poll] // latest replica statistics; nil unless this node leads the meta group
	rebalances  atomic.Int64         // Rebalance requests that the scheduler has not completed
	caughtUp    atomic.Bool          // set once CheckCaughtUp has succeeded
	problems    []string             // placement problems last logged; used only by the scheduler
	wake        syncutil.Signal      // wakes the loop that chooses the meta group's voters
	reschedule  syncutil.Signal      // wakes the loop that places the shards' replicas
	stateChange chan struct{}        // semaphore that serializes Drain and Decommission
}

// New returns a Controller.
func New(cfg Config) *Controller {
	return &Controller{
		cfg:         cfg,
		wake:        syncutil.NewSignal(),
		reschedule:  syncutil.NewSignal(),
		stateChange: make(chan struct{}, 1),
	}
}

// Start runs the scheduler, the reconciler, the cleanup of cache nodes and the upgrade of the
// entries' format until the node stops.
func (c *Controller) Start() {
	c.cfg.Life.Go(c.runScheduler)
	c.cfg.Life.Go(c.runReconciler)
	c.cfg.Life.Go(c.runCacheNodeCleanup)
	c.cfg.Life.Go(c.cfg.Meta.RunUpgrade)
}

// Wake notifies the scheduler and the reconciler that the node registry has changed. It does not
// block.
func (c *Controller) Wake() {
	c.wake.Notify()
	c.reschedule.Notify()
}

// Replication returns the number of replicas that each shard should have. It grows toward the
// configured target as nodes join, and does not shrink when they leave.
func (c *Controller) Replication() int {
	m := c.cfg.Members.Spec()
	eligible := uint32(max(c.cfg.Registry.Eligible(), 1))
	possible := max(int(meta.OddAtMost(eligible)), maxReplicas(c.shards()))
	return max(int(m.GetReplication()), min(int(m.GetTargetReplication()), possible))
}

func (c *Controller) shards() []*shard {
	shards := make([]*shard, c.cfg.Members.Spec().GetShards())
	for i := range shards {
		number := uint32(i + 1)
		shards[i] = &shard{number: number, desired: c.cfg.ShardMap.Desired(number), recorded: c.cfg.ShardMap.Observed(number)}
	}
	return shards
}

// view builds the scheduler's input from the polled replica statistics and the current state of the
// meta group.
func (c *Controller) view(p *poll) *view {
	shards := c.shards()
	addReports(shards, p)
	return &view{
		poll: p, nodes: meta.Servers(c.cfg.Registry.Nodes()), shards: shards,
		replication: c.Replication(), replaceAfter: c.cfg.ReplaceAfter,
	}
}

func (c *Controller) metaStatus() raft.Status { return c.cfg.Meta.Group.Status() }
