package server

import (
	"cmp"
	"context"
	"fmt"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/storage/diskcache"
)

// Core is a node for deterministic simulation. It has storage, Raft groups and services, but no
// directory lock, bootstrap, listener or background tasks. The caller delivers its messages,
// invokes its services and steps its Raft groups.
type Core struct {
	n *Node
}

// CoreConfig configures a Core. It adds to Config the values, such as the node ID, that a real Node
// discovers or generates at startup.
type CoreConfig struct {
	Config

	NodeID uint64
	Spec   *kvdv1.ClusterSpec
	// Reopened indicates that the node has run on this storage before, so a missing Raft log or
	// applied state means that data was lost.
	Reopened bool
	BootID   uint64
	// Seed is the random seed for Raft proposal IDs. It must be different each time the node
	// starts.
	Seed uint64

	// Send takes ownership of outgoing Raft messages. It must not call back into the Core.
	Send func(to raft.NodeID, msgs []raft.GroupMessage)
	// SendHeartbeat delivers node heartbeats. It must not call back into the Core.
	SendHeartbeat func(to raft.NodeID, hb raft.NodeHeartbeat)
	// Dial connects to another node's services, for snapshots and replica moves.
	Dial func(to raft.NodeID) (grpc.ClientConnInterface, error)
	// OnStore is called between the node's individual writes to the arena, so that the simulator
	// can run a read in the middle of an update; see arena.Config.
	OnStore func(inRecord bool)
	// BeforeProposal is called before each Raft proposal and may delay it; see lifecycle.State.
	BeforeProposal func(ctx context.Context, cmd proto.Message)
	// MinPayloadBytes and SegmentBytes tune the storage engine; see engine.Config.
	MinPayloadBytes int
	SegmentBytes    int64
}

// coreTransport routes Raft messages through the callbacks in CoreConfig.
type coreTransport struct {
	cfg *CoreConfig
}

func (t coreTransport) Send(to raft.NodeID, msgs []raft.GroupMessage) { t.cfg.Send(to, msgs) }

func (t coreTransport) SendHeartbeat(to raft.NodeID, hb raft.NodeHeartbeat) {
	t.cfg.SendHeartbeat(to, hb)
}

// OpenCore opens a Core from the state in cfg.FS.
func OpenCore(cfg CoreConfig) (*Core, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	// A Core reaches its peers by their IDs. Their addresses are made up, and must not be looked up or dialed.
	cfg.Config.Dial = func(_ context.Context, addr string) (net.Conn, error) {
		return nil, fmt.Errorf("dial %s: a simulated node has no network", addr)
	}
	n, err := newNode(cfg.Config.withDefaults(), cfg.BootID, simulation{
		dialNode:          cfg.Dial,
		raftSeed:          cfg.Seed,
		minPayloadBytes:   cfg.MinPayloadBytes,
		segmentBytes:      cfg.SegmentBytes,
		disableWALPrefill: true,
		diskSlowAfter:     -1,
		onStore:           cfg.OnStore,
	})
	if err != nil {
		return nil, err
	}
	n.life.BeforeProposal = cfg.BeforeProposal
	n.cluster.Members.SetAddress(n.cfg.ListenAddr)
	n.cluster.Members.Assume(&datadir.Identity{Spec: cfg.Spec, NodeID: cfg.NodeID, Role: cfg.Role, Opened: cfg.Reopened})
	c := &Core{n: n}
	openGroups := func() error { return n.openGroups(coreTransport{&cfg}) }
	loadBoots := func() error { return n.cluster.Members.LoadBoots(n.cfg.FS, n.cfg.DataDir) }
	openTransports := func() error { return n.openTransports(context.Background()) }
	for _, step := range []func() error{loadBoots, openTransports, openGroups} {
		if err := step(); err != nil {
			_ = n.release() // the original error is more useful
			return nil, err
		}
	}
	n.drives.Open(n.ClusterID())
	// A Core is a node that starts no background goroutines. Caching chunks on a drive needs such
	// goroutines, so the Core gets a disk cache with no drives.
	n.openServices(diskcache.Open(diskcache.Config{}))
	n.life.Set(lifecycle.Serving)
	return c, nil
}

// Register adds the node's services to r, without authentication or admission control.
func (c *Core) Register(r grpc.ServiceRegistrar) {
	c.n.api.RegisterAs(r, auth.Principal{Peer: true, Secure: true})
}

// Admit runs the checks that this node applies before it accepts a Raft stream from the given node.
// It returns the function that receives the sender's reports of [Core.Progress].
func (c *Core) Admit(from *Core) (advance func(progress uint64), err error) {
	id := from.n.cluster.Members.Self()
	if err := c.n.cluster.Members.CheckPeer(id, c.n.cluster.Members.Self().GetIncarnation()); err != nil {
		return nil, err
	}
	return c.n.cluster.Members.RecordPeerBoot(id)
}

// Progress returns a counter of how far the node's Raft log has advanced. Peers remember it to
// detect a node that has lost writes.
func (c *Core) Progress() uint64 { return c.n.cluster.Members.Progress() }

// SaveProgress durably stores the latest [Core.Progress] that the node has seen of each peer.
func (c *Core) SaveProgress() error { return c.n.cluster.Members.SaveProgress() }

// Scrub verifies the checksums of all stored data.
func (c *Core) Scrub(ctx context.Context) error { return c.n.store.Engine.Scrub(ctx, nil) }

// Hash returns the applied Raft log index of the local replica of a shard and the hash of its data.
func (c *Core) Hash(ctx context.Context, shard uint32) (applied, hash uint64, err error) {
	s, err := c.n.store.Engine.Group(uint64(shard)).OpenSnapshot()
	if err != nil {
		return 0, 0, err
	}
	hash, err = s.Hash(ctx)
	return s.Meta().Applied, hash, cmp.Or(err, s.Close())
}

// Damage returns the corruption or divergence that the node has found while running, if any.
func (c *Core) Damage() error {
	err := c.n.life.Damage()
	if meta := c.n.store.Host.Group(0); meta != nil {
		err = cmp.Or(err, meta.Status().Halted)
	}
	for shard := range c.n.cluster.Members.Spec().GetShards() {
		if r := c.n.store.Replicas.Get(shard + 1); r != nil {
			err = cmp.Or(err, r.Raft.Status().Halted)
		}
	}
	return err
}

// Host returns the raft.Host that runs all of the node's Raft groups.
func (c *Core) Host() *raft.Host { return c.n.store.Host }

// Flush makes the applied writes durable, which allows the Raft log to be truncated.
func (c *Core) Flush() error { return c.n.store.Engine.Flush() }

// Collect runs one round of disk garbage collection and returns the bytes it copied and freed.
func (c *Core) Collect(ctx context.Context) (relocated, reclaimed uint64, err error) {
	before := c.n.store.Engine.Metrics()
	err = c.n.store.Collect(ctx)
	after := c.n.store.Engine.Metrics()
	return after.RelocatedBytes - before.RelocatedBytes, after.ReclaimedBytes - before.ReclaimedBytes, err
}

// Tick makes freed memory reusable once Config.MemoryReuseDelay has passed.
func (c *Core) Tick() { c.n.store.Arena.Tick() }

// Expire removes expired keys and the deduplication state of idle clients from the shards that this
// node leads.
func (c *Core) Expire(ctx context.Context) { c.n.store.KV.Expire(ctx) }

// ExpireLeases expires the leases of locks in the shards that this node leads. Calls must not overlap.
func (c *Core) ExpireLeases(ctx context.Context) error {
	c.n.store.KV.ExpireLeases(ctx)
	return ctx.Err()
}

// AnnounceRoutes pushes the changes of leaders and replicas since the previous call to the node's clients.
func (c *Core) AnnounceRoutes() { c.n.access.Topology.Poll() }

// Sweep deletes unused chunks from the shards that this node leads. Calls must not overlap.
func (c *Core) Sweep(ctx context.Context) error { return c.n.store.Sweeper.Sweep(ctx) }

// RepairPieces checks once that each piece has enough intact copies, and restores missing ones, in
// the shards that this node leads. Calls must not overlap.
func (c *Core) RepairPieces(ctx context.Context) error { return c.n.checkpoint.Manager.Repair(ctx) }

// SweepCopies deletes the node's copies of pieces that the cluster no longer records. Calls must
// not overlap.
func (c *Core) SweepCopies(ctx context.Context) error { return c.n.checkpoint.Holder.Sweep(ctx) }

// Pieces returns the records of all pieces in the local replica of a shard, which must exist.
func (c *Core) Pieces(shard uint32) (pieces []*kvdv1.Piece, err error) {
	err = c.n.store.Replicas.Get(shard).ScanPieces(func(p *kvdv1.Piece) bool {
		pieces = append(pieces, p)
		return true
	})
	return pieces, err
}

// Upload starts uploading queued writes to their origins in the background, for the shards that
// this node now leads. It stops the uploads that the node started in earlier Raft terms.
func (c *Core) Upload(context.Context) error {
	c.n.checkpoint.WriteBack.UpdateLeaders(c.n.life.Context())
	return nil
}

// Place proposes changes of a shard's replica placement to the meta group, which this node must
// lead.
func (c *Core) Place(ctx context.Context, op *kvdv1.ShardOp) error {
	cmd := &kvdv1.Command{LeaderUnixMs: c.n.cfg.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op}}
	_, _, err := proposal.Submit(ctx, c.n.life, 0, c.n.store.Host.Group(0), cmd)
	return err
}

// Join proposes a new member to the meta group, which this node must lead.
func (c *Core) Join(ctx context.Context, r *kvdv1.NodeRecord) error {
	_, err := c.n.cluster.Meta.ProposeNode(ctx, &kvdv1.NodeOp{Change: &kvdv1.NodeOp_Join{Join: r}})
	return err
}

// Metadata returns the cluster's metadata, such as its members and namespaces, as this server has
// it.
func (c *Core) Metadata(ctx context.Context) (*kvdv1.Metadata, error) {
	resp, err := c.n.cluster.Meta.GetMetadata(ctx, &kvdv1.GetMetadataRequest{})
	return resp.GetMetadata(), err
}

// InstallMetadata updates a cache node's duplicate of the cluster's metadata with a result of
// Metadata, unless the duplicate is newer.
func (c *Core) InstallMetadata(md *kvdv1.Metadata) { c.n.cluster.Mirror.Install(md) }

// Configuration returns the local replica's view of a shard's Raft membership, or nil if there is
// no local replica.
func (c *Core) Configuration(shard uint32) *kvdv1.ShardReport {
	sh := c.n.store.Replicas.Get(shard)
	if sh == nil {
		return nil
	}
	return sh.Report()
}

// Move runs one reconciler step for a shard: it advances a replica move or removes an obsolete
// replica. Calls for the same shard must not overlap.
func (c *Core) Move(ctx context.Context, shard uint32) error {
	sh := c.n.store.Replicas.Get(shard)
	if sh == nil {
		return nil
	}
	return c.n.store.Reconciler.Step(ctx, sh)
}

// StoredKeys returns the number of keys, including chunks, in the local replica of a shard, which
// must exist.
func (c *Core) StoredKeys(shard uint32) (uint64, error) {
	stored, err := c.n.store.Replicas.Get(shard).Store.Meta()
	return stored.Keys, err
}

// Evictions returns the number of values evicted from the arena.
func (c *Core) Evictions() uint64 { return c.n.store.Arena.Stats().Evictions }

// Fatal returns a channel that delivers an unrecoverable error.
func (c *Core) Fatal() <-chan error { return c.n.life.Fatal() }

// Close stops the Core abruptly, without transferring leadership. Requests in flight return errors.
func (c *Core) Close() error {
	c.n.life.StopStreams()
	return c.n.release()
}
