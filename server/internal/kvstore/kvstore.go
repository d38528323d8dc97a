// Package kvstore is the replicated key-value store: a node's replicas of the shards, and the
// operations on them. Each shard is a Raft group.
//
//   - Package fsm applies the entries of a shard's Raft log to the arena (memory that clients read
//     directly) and the engine (the store on disk). Its package comment lists the protocols.
//   - Package replica creates, moves and removes replicas, and package snapshot transfers their
//     state.
//   - Package kv serves reads and writes, and package quota limits them.
//   - Package sweeper deletes the chunks of large values that nothing refers to.
//   - Package integrity finds corruption and divergence.
//   - Package salvage builds a new cluster from the directories of one that has lost its quorum.
//
// The shards also hold the catalogs of package cache, and the upload queues and piece records of
// package checkpoint. Those packages reach the shards through [kv.Shards]. They also decide whether
// a client's write to a writable namespace may proceed, so [kv.Service] is created after them, by
// [Store.OpenKV].
package kvstore

import (
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/clientsession"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/integrity"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/kvstore/migrate"
	"github.com/kvd-io/kvd/server/internal/kvstore/quota"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/kvstore/snapshot"
	"github.com/kvd-io/kvd/server/internal/kvstore/sweeper"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// Config configures a Store. All fields except those of the simulator are required.
type Config struct {
	Cluster *cluster.Cluster
	// Copies gives access to the files in which the node stores large values outside the Raft log,
	// so that an operator's check for corruption verifies them too.
	Copies integrity.Copies

	// BootID identifies this run of the node.
	BootID uint64
	// Engine, Arena and Raft hold the node's settings for these libraries. The Store fills in the
	// hooks, and the fields that depend on the node's identity.
	Engine engine.Config
	Arena  arena.Config
	Raft   raft.Config
	// SnapshotRate limits snapshot traffic in each direction, in bytes per second.
	SnapshotRate int64
	// ChunkGrace is how long a blob stays open, or an overwritten or deleted large value
	// stays readable, without being renewed.
	ChunkGrace time.Duration

	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
}

// A Store holds the components of the replicated key-value store. The node calls OpenStorage,
// OpenReplicas and OpenKV in that order. The methods that close the Store also work after a partial
// start.
type Store struct {
	cfg     Config
	cluster *cluster.Cluster
	metrics *metrics
	// Alarm counts the corruption that the node finds.
	Alarm *integrity.Alarm
	// ShortOfRoom is set by the component that stores pieces, while the replaced values in the shards that
	// this node leads may soon make writers wait.
	ShortOfRoom atomic.Bool

	// OpenStorage sets these fields.
	Engine *engine.Engine
	Arena  *arena.Arena

	// OpenReplicas sets these fields.
	Host       *raft.Host
	Meta       *fsm.StateMachine // the cluster's metadata; nil on a cache node, which runs no Raft group
	Replicas   *replica.Manager
	Reconciler *replica.Reconciler
	Snapshots  *snapshot.Manager
	Integrity  *integrity.Monitor
	Shards     *kv.Shards
	Quotas     *quota.Manager
	Sweeper    *sweeper.Sweeper
	// RoutesChanged is notified whenever a leader, a replica or a member may have changed.
	RoutesChanged syncutil.Signal

	// OpenKV sets this field.
	KV *kv.Service

	lastFlush time.Time // when Tick last flushed the engine
}

// New returns a Store that has opened nothing yet.
func New(cfg Config) *Store {
	return &Store{
		cfg:     cfg,
		cluster: cfg.Cluster,
		metrics: newMetrics(cfg.Metrics),
		Alarm:   integrity.NewAlarm(cfg.Life, cfg.Metrics),
	}
}

// OpenStorage opens and migrates the engine, and opens the arena. The node must have an identity.
func (s *Store) OpenStorage() (err error) {
	s.Engine, err = engine.Open(s.engineConfig())
	if err != nil {
		return err
	}
	if err := s.migrate(); err != nil {
		return err
	}
	spec := s.cluster.Members.Spec()
	cfg := s.cfg.Arena
	cfg.HashSeed = spec.GetHashSeed()
	cfg.BootID = s.cfg.BootID
	cfg.Shards = spec.GetShards()
	// Each replica needs a slot of memory in which clients check its term. A process never reuses a
	// slot, so there are extra ones for replicas that are removed and later recreated.
	cfg.Slots = max(4096, 4*int(spec.GetShards()))
	cfg.Name = clientsession.MemoryName(s.cluster.Members.Self())
	cfg.Clock = s.cfg.Clock
	cfg.Logger = s.cfg.Logger
	s.Arena, err = arena.New(cfg)
	return err
}

// migrate brings the engine's data to the newest format.
func (s *Store) migrate() error {
	if s.Engine.Format() == compat.DataDir.Max {
		return nil
	}
	// An older kvd would take a partly migrated directory for damaged. It refuses the new identity file.
	if err := s.cluster.Members.RewriteIdentity(); err != nil {
		return err
	}
	return migrate.Run(s.Engine, s.cluster.Members.Spec().GetShards(), s.cfg.Logger)
}

func (s *Store) engineConfig() engine.Config {
	log := s.cfg.Logger
	cfg := s.cfg.Engine
	cfg.Logger = log
	cfg.KeepIncoming = true
	cfg.OnSync = func(took time.Duration) { s.metrics.logSync.Observe(took.Seconds()) }
	cfg.OnCorruption = s.Alarm.Raise
	// A bulk load can fill the disk between two periodic checks of free space, so also check as the
	// engine writes values to disk.
	cfg.OnPayloads = s.checkDisk
	cfg.OnFatal = s.cfg.Life.Fail
	cfg.OnDiskSlow = func(path string, took time.Duration) {
		log.Warn("slow disk operation", "path", path, "duration", took)
	}
	cfg.OnBackgroundError = func(err error) { log.Warn("background storage operation failed; will retry", "err", err) }
	return cfg
}

// OpenReplicas opens the meta group, the local replicas and the components that maintain them. The
// cluster's metadata must be open. Each component is created after those that it uses. Some hooks
// refer to components that are created later, which is safe because their events cannot occur
// before Raft starts.
func (s *Store) OpenReplicas(messages MessageSender) (err error) {
	c := s.cluster
	s.RoutesChanged = syncutil.NewSignal()
	c.Members.Subscribe(s.RoutesChanged.Notify)
	s.Host, err = s.newHost(messages)
	if err != nil {
		return err
	}
	if !c.IsCacheNode() {
		state := c.MetaState()
		state.Store = s.Engine.Group(0)
		s.Meta = fsm.New(0, state.Store, state)
	}
	s.Replicas, err = replica.Open(replica.Config{
		FS:           s.cfg.Engine.FS,
		Dir:          s.cfg.Engine.Dir,
		Identity:     c.Members.Identity(),
		Engine:       s.Engine,
		Arena:        s.Arena,
		Host:         s.Host,
		Meta:         s.Meta,
		OnChange:     s.RoutesChanged.Notify,
		OnUnreadable: s.Alarm.Raise,
		OnRemove: func() {
			s.Snapshots.Sweep()
			s.Integrity.ForgetRemoved()
		},
		Members: c.Members,
		Disk:    c.Disk,
		Life:    s.cfg.Life,
		Clock:   s.cfg.Clock,
		Logger:  s.cfg.Logger,
	})
	if err != nil {
		return err
	}
	s.Reconciler = replica.NewReconciler(s.Replicas, c.ShardMap, c.Peers, c.PlacementChanged)
	s.Snapshots = snapshot.Open(snapshot.Config{
		Rate:       s.cfg.SnapshotRate,
		Engine:     s.Engine,
		Dialer:     c.Peers,
		Registerer: s.cfg.Metrics,
		Replicas:   snapshotReplicas{s.Replicas},
		Members:    c.Members,
		Disk:       c.Disk,
		Life:       s.cfg.Life,
		Clock:      s.cfg.Clock,
		Logger:     s.cfg.Logger,
	})
	s.Integrity, err = integrity.Open(integrity.Config{
		FS:       s.cfg.Engine.FS,
		Dir:      s.cfg.Engine.Dir,
		Engine:   s.Engine,
		Copies:   s.cfg.Copies,
		Alarm:    s.Alarm,
		Members:  c.Members,
		Replicas: s.Replicas,
		Dialer:   c.Peers,
		Life:     s.cfg.Life,
		Logger:   s.cfg.Logger,
		Metrics:  s.cfg.Metrics,
	})
	if err != nil {
		return err
	}
	s.openShards()
	s.cfg.Metrics.MustRegister(statsCollector{s})
	return nil
}

// openShards creates the components that read and write the replicas on the node's own behalf.
func (s *Store) openShards() {
	c := s.cluster
	s.Shards = kv.NewShards(kv.ShardsConfig{
		Spec:     c.Members.Spec(),
		BootID:   s.cfg.BootID,
		BlobTTL:  s.cfg.ChunkGrace,
		Replicas: s.Replicas,
		Disk:     c.Disk,
		Life:     s.cfg.Life,
		Clock:    c.Members.Clock(),
	})
	s.Quotas = quota.New(quota.Config{
		Shards:     int(c.Members.Spec().GetShards()),
		NodeID:     c.Members.NodeID(),
		Namespaces: c.Namespaces,
		Arena:      s.Arena,
		Replicas:   s.Replicas,
		Remover:    s.Shards,
		Disk:       c.Disk,
		Members:    c.Members,
		Meta:       c,
		Dialer:     c.Peers,
		Life:       s.cfg.Life,
		Clock:      s.cfg.Clock,
	})
	shards := sweeper.RaftCluster{
		Replicas:    s.Replicas,
		KV:          s.Shards,
		Router:      c.Router,
		Life:        s.cfg.Life,
		Clock:       c.Members.Clock(),
		ShortOfRoom: s.ShortOfRoom.Load,
	}
	s.Sweeper = sweeper.New(shards, c.Members.Clock(), s.cfg.ChunkGrace)
}

// Queues returns a reader of the writes, on all nodes, that have yet to reach their origins. It
// must be called after cluster.Cluster.Attach.
func (s *Store) Queues() kv.Queues {
	return kv.Queues{
		Shards:     s.Shards,
		Router:     s.cluster.Router,
		Namespaces: s.cluster.Meta,
		Clock:      s.cluster.Members.Clock(),
	}
}

// KVConfig describes how the node treats the requests of clients. All fields are required.
type KVConfig struct {
	// MaxInlineBytes, LockTTL and Stores are passed to [kv.Config], which documents them.
	MaxInlineBytes int
	PollBytes      int64
	LockTTL        time.Duration
	Stores         []origin.Store

	Limiter   *admission.Limiter
	Audit     *audit.Log
	Permits   kv.Permits
	WriteBack kv.WriteBack
	Ownership kv.Ownership
	Pieces    kv.Pieces
	Evictor   kv.Evictor
	Cache     quota.Cache
}

// OpenKV creates the service that reads and writes for clients.
func (s *Store) OpenKV(cfg KVConfig) {
	s.KV = kv.New(kv.Config{
		Shards:         s.Shards,
		MaxInlineBytes: cfg.MaxInlineBytes,
		PollBytes:      cfg.PollBytes,
		LockTTL:        cfg.LockTTL,
		Stores:         cfg.Stores,
		Namespaces:     s.cluster.Meta,
		Router:         s.cluster.Router,
		Limiter:        cfg.Limiter,
		Audit:          cfg.Audit,
		Quotas:         s.Quotas,
		Permits:        cfg.Permits,
		WriteBack:      cfg.WriteBack,
		Ownership:      cfg.Ownership,
		Pieces:         cfg.Pieces,
		Evictor:        cfg.Evictor,
		Logger:         s.cfg.Logger,
		Traffic:        s.cfg.Traffic,
		Metrics:        s.cfg.Metrics,
	})
	s.cfg.Metrics.MustRegister(quota.Collector{Manager: s.Quotas, Cache: cfg.Cache})
}

// RetireRecords marks all replicas as invalid in the arena, so that one-sided reads no longer count
// this node toward their quorum. It is the first step of closing a node.
func (s *Store) RetireRecords() {
	if s.Replicas == nil {
		return
	}
	for _, r := range s.Replicas.All() {
		r.Record.Retire()
	}
}

// StopRaft stops all Raft groups.
func (s *Store) StopRaft() error {
	if s.Host == nil {
		return nil
	}
	return s.Host.Close()
}

// StopSnapshots ends the transfers of snapshots. No RPC handler may be running.
func (s *Store) StopSnapshots() error {
	if s.Snapshots == nil {
		return nil
	}
	return s.Snapshots.Close()
}

// Close releases the arena and closes the engine. Nothing may use them any longer.
func (s *Store) Close() error {
	var errs []error
	if s.Arena != nil {
		errs = append(errs, s.Arena.Close())
	}
	if s.Replicas != nil {
		errs = append(errs, s.Engine.Flush())
		errs = append(errs, s.Replicas.Close())
	}
	if s.Engine != nil {
		errs = append(errs, s.Engine.Close())
	}
	return errors.Join(errs...)
}
