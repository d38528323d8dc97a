// Package cluster is what a node knows about the other nodes, and how it reaches them. It is the
// lowest group of components: all others are built on it, and it knows none of them.
//
//   - Package datadir locks the data directory and stores the node's identity.
//   - Packages membership and gossip form or join a cluster, and tell which nodes are alive.
//   - Package peer holds the connections to other nodes, package router finds the leader of a
//     shard, and package peerhealth records how nodes have answered.
//   - Package meta holds the state of the meta group, the Raft group that stores namespaces,
//     tokens, members and the placement of replicas.
//   - Packages controller and placement decide where replicas belong.
//   - Package repair replaces a node whose data is damaged.
package cluster

import (
	"context"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/controller"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// Config configures a Cluster. All fields except RootToken are required.
type Config struct {
	// Membership describes this node. New sets its Transport.OnUnreachable, so the caller need not.
	Membership membership.Config
	Gossip     membership.GossipConfig
	// RootToken, if set, is the administrator's token that this node has read from a file. It is
	// valid in addition to the tokens that the meta group stores.
	RootToken *meta.Token

	FS      vfs.FS
	DataDir string
	// MinFreeDisk is the free space in bytes below which the node rejects writes.
	MinFreeDisk uint64

	Life   *lifecycle.State
	Logger *slog.Logger
}

// A Cluster holds the components of this package's subpackages. They are created in three steps, by
// New, OpenMetadata and Attach, because a node needs its peers to get an identity, an identity to
// open its storage, and storage to run its replica of the meta group. Once Attach has returned, no
// field changes.
type Cluster struct {
	cfg Config

	// New sets these fields.
	Members    *membership.Manager
	Gossip     *membership.Gossip
	Peers      *peer.Transport
	Health     *peerhealth.Table
	Disk       *datadir.DiskMonitor
	Tokens     *meta.Tokens
	StateLease *meta.StateLease

	// OpenMetadata sets these fields.
	Namespaces *meta.Namespaces
	Registry   *meta.Registry
	ShardMap   *meta.ShardMap
	Router     *router.Router
	Mirror     *meta.Mirror // nil unless this node is a cache node
	// PlacementChanged is notified whenever ShardMap, the record of which nodes hold each shard,
	// changes.
	PlacementChanged syncutil.Signal

	// Attach sets these fields.
	Meta       *meta.Client
	Registrar  *membership.Registrar
	Controller *controller.Controller
	host       *raft.Host
}

// New returns a Cluster with the components that a node needs to join. It does no I/O.
func New(cfg Config) *Cluster {
	c := &Cluster{
		cfg:        cfg,
		Health:     new(peerhealth.Table),
		Disk:       datadir.NewDiskMonitor(cfg.FS, cfg.DataDir, cfg.MinFreeDisk),
		Tokens:     meta.NewTokens(cfg.RootToken),
		StateLease: new(meta.StateLease),
	}
	// The transport reports an unreachable peer only after a Raft stream has been opened, which
	// never happens before Attach has set c.host.
	cfg.Membership.Transport.OnUnreachable = func(id raft.NodeID) { c.host.ReportUnreachable(id) }
	c.Members = membership.New(cfg.Membership)
	c.Peers = c.Members.Transport()
	c.Gossip = membership.NewGossip(c.Members, cfg.Gossip)
	return c
}

// IsCacheNode reports whether this node is a cache node, which takes part in no Raft group.
func (c *Cluster) IsCacheNode() bool { return c.cfg.Membership.Role == kvdv1.Role_ROLE_CACHE }

// OpenMetadata creates this node's in-memory view of the meta group. A cache node fills the view by
// polling the servers. On a server, the caller must apply the meta group's log to MetaState. The
// node must have an identity.
func (c *Cluster) OpenMetadata(memory *arena.Arena) {
	c.PlacementChanged = syncutil.NewSignal()
	c.Namespaces = meta.NewNamespaces(memory)
	c.Registry = meta.NewRegistry(c.Members.Update)
	c.ShardMap = meta.NewShardMap(c.Members.Spec(), c.PlacementChanged.Notify)
	c.Router = &router.Router{NodeID: c.Members.NodeID(), Shards: c.ShardMap, Dialer: c.Peers}
	if !c.IsCacheNode() {
		return
	}
	c.Mirror = meta.NewMirror(meta.MirrorConfig{
		State:   c.MetaState(),
		Members: c.Members,
		Dialer:  c.Peers,
		FS:      c.cfg.FS,
		Dir:     c.cfg.DataDir,
		Logger:  c.cfg.Logger,
	})
	c.Mirror.Load()
}

// MetaState returns this node's in-memory view of the cluster's metadata: its namespaces, tokens,
// nodes and shard placement.
func (c *Cluster) MetaState() meta.State {
	return meta.State{
		Namespaces: c.Namespaces,
		Tokens:     c.Tokens,
		Registry:   c.Registry,
		Shards:     c.ShardMap,
		StateLease: c.StateLease,
	}
}

// AttachConfig describes the node's Raft groups to Attach.
type AttachConfig struct {
	Host *raft.Host
	// MetaMachine and MetaStore are the state machine and storage of this node's replica of the
	// meta group, which holds the cluster's metadata. A cache node has neither.
	MetaMachine meta.Machine
	MetaStore   *engine.Group
	Replicas    controller.Replicas
	Arena       *arena.Arena

	// TLSEnabled is passed to the field of [meta.Client] with the same name.
	TLSEnabled bool
	// ReplaceAfter and DisableBalancing are passed to the fields of [controller.Config] with the
	// same names.
	ReplaceAfter     time.Duration
	DisableBalancing bool
}

// Attach creates the components that change the cluster's metadata. Call it before Raft starts.
func (c *Cluster) Attach(cfg AttachConfig) {
	c.host = cfg.Host
	c.Meta = &meta.Client{
		Namespaces: c.Namespaces,
		Tokens:     c.Tokens,
		Registry:   c.Registry,
		Router:     c.Router,
		HelloAll:   c.Members.HelloAll,
		TLSEnabled: cfg.TLSEnabled,
		Life:       c.cfg.Life,
		Clock:      c.Members.Clock(),
		Logger:     c.cfg.Logger,
	}
	if c.IsCacheNode() {
		c.Meta.Group = c.Mirror
		c.Meta.Machine = c.Mirror
	} else {
		c.Meta.Group = cfg.Host.Group(0)
		c.Meta.Machine = cfg.MetaMachine
		c.Meta.Store = cfg.MetaStore
	}
	c.cfg.Life.EntryFormat = c.Meta.EntryFormat
	c.Registrar = membership.NewRegistrar(c.Members, c.Gossip, c.Meta)
	c.Controller = controller.New(controller.Config{
		ReplaceAfter:     cfg.ReplaceAfter,
		DisableBalancing: cfg.DisableBalancing,
		Members:          c.Members,
		Dialer:           c.Peers,
		Meta:             c.Meta,
		Registry:         c.Registry,
		ShardMap:         c.ShardMap,
		Host:             cfg.Host,
		Arena:            cfg.Arena,
		Disk:             c.Disk,
		Replicas:         cfg.Replicas,
		Life:             c.cfg.Life,
		Clock:            c.cfg.Membership.Clock,
		Logger:           c.cfg.Logger,
	})
	c.Members.Subscribe(c.Controller.Wake)
}

// Register connects to the other members, and returns once the cluster's node registry has this
// node's current record. Raft must be running.
func (c *Cluster) Register(ctx context.Context) error {
	c.Members.ConnectPeers()
	c.cfg.Life.Go(c.Members.RunProgressSaver)
	c.cfg.Life.Go(c.Registrar.Run)
	if c.IsCacheNode() {
		c.cfg.Life.Go(func(ctx context.Context) { c.Mirror.Run(ctx, c.Registrar) })
	}
	return c.Registrar.AwaitRegistered(ctx, c.Registry)
}

// Start starts the background tasks of a node that is serving. They end when the node stops.
func (c *Cluster) Start() {
	if !c.IsCacheNode() {
		c.Controller.Start()
	}
}

// MetaLeader returns the leader of the meta group, as far as this node knows, or 0.
func (c *Cluster) MetaLeader() raft.NodeID { return c.Meta.Group.Status().Leader }

// TransferMetaLeader transfers the leadership of the meta group from this node to another voter.
func (c *Cluster) TransferMetaLeader(ctx context.Context, to raft.NodeID) error {
	group := c.host.Group(0)
	if group == nil { // The node is stopping.
		return raft.ErrNotLeader
	}
	return group.TransferLeader(ctx, to)
}

// RefreshTokens waits until this node has every token that was created before the call. It fails at
// once if the node knows no leader to ask, or if the tokens have yet to be restored from the state.
func (c *Cluster) RefreshTokens(ctx context.Context) error {
	if !c.StateLease.Restored(c.Members.Spec()) {
		return rpcerr.ErrStarting
	}
	if c.MetaLeader() == 0 {
		return rpcerr.NotLeader(0, c.Meta.Group)
	}
	return c.Meta.CatchUp(ctx)
}

// ReceivesRevocations reports whether this node would learn that a token was revoked. It would not
// while it is out of date with the meta group. Nor would it after another cluster has taken over
// from this one, because operators then revoke tokens in that other cluster.
func (c *Cluster) ReceivesRevocations() bool {
	lease := c.StateLease.Get()
	replaced := lease.GetStatus() == kvdv1.StateLease_STATUS_REPLACED && lease.GetClusterId() == c.Members.ClusterID()
	return !replaced && c.metaIsCurrent()
}

// metaIsCurrent reports whether the meta group has a leader, and this node has the group's latest
// state as far as it can tell without waiting.
func (c *Cluster) metaIsCurrent() bool {
	if c.IsCacheNode() {
		return c.Mirror.IsCurrent()
	}
	group := c.host.Group(0)
	if group == nil { // The node is stopping.
		return false
	}
	st := group.Status()
	return st.Leader != 0 && c.Meta.Machine.AppliedIndex() >= max(st.Commit, st.LastIndex)
}
