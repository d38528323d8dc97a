package evictable

import (
	"context"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// interval is the period of all background work.
	interval = time.Second
	// callTimeout limits a request to a shard's leader.
	callTimeout = 2 * time.Second
	// maxChunkSet limits the chunks in a request to another node.
	maxChunkSet = 512

	minHeapBytes = 256 << 20
	// In each namespace, the last uses of values and the uncommitted values may take about these
	// parts of the heap.
	lastUseShare     = 32
	uncommittedShare = 32
)

// Tiers stores chunks in this node's memory and on its drives. readthrough.Service implements and documents it.
type Tiers interface {
	PutChunk(ctx context.Context, ns *kvdv1.NamespaceInfo, c layout.EvictableChunk, data []byte) (bool, error)
	HasChunk(*kvdv1.NamespaceInfo, layout.EvictableChunk) bool
	DropChunk(*kvdv1.NamespaceInfo, layout.EvictableChunk)
	Space(*kvdv1.NamespaceInfo) (capacity, room int64)
	CountChunks(*kvdv1.NamespaceInfo) int
	Fingerprint(*kvdv1.NamespaceInfo, layout.EvictableChunk) uint64
	RetainChunks(ns *kvdv1.NamespaceInfo, keep func(fingerprint uint64) bool) (removed int)
	DriveLoads() uint64
}

// Replicas lists this node's replicas. replica.Manager implements it.
type Replicas interface {
	Get(shard uint32) *replica.Replica
	All() []*replica.Replica
}

// Shards reads and changes the shards that this node leads. kv.Shards implements it.
type Shards interface {
	ShardOf(key []byte) uint32
	Barrier(ctx context.Context, shard uint32) (*replica.Replica, error)
	Remove(context.Context, *replica.Replica, *kvdv1.ExpireOp) error
}

// Usage estimates what the shards store. quota.Manager implements and documents it.
type Usage interface {
	Used(*kvdv1.NamespaceInfo) int64
	Room() int64
}

// Members describes the cluster's nodes. membership.Manager implements it.
type Members interface {
	Node(id uint64) *kvdv1.NodeRecord
	Nodes() ([]*kvdv1.NodeRecord, uint64)
	Connected(id uint64) bool
	SinceLastSeen(id uint64) (time.Duration, bool)
}

// Transport connects to other nodes, and pings them. peer.Transport implements and documents it.
type Transport interface {
	peer.Dialer
	Unresponsive(id raft.NodeID, limit time.Duration) bool
}

// Sessions reads the memory of clients on this host. clientsession.Manager implements and documents it.
type Sessions interface {
	ReadLent(ctx context.Context, session, dst []byte, offset uint64) error
}

// Config configures a Service. All fields except HeapBytes are required.
type Config struct {
	NodeID uint64
	Spec   *kvdv1.ClusterSpec
	// NewMember means that no earlier process has had NodeID, and so none has issued receipts with it.
	NewMember bool
	// ChunkGrace is how long an uncommitted value is kept without being renewed.
	ChunkGrace time.Duration
	HeapBytes  uint64

	Namespaces *meta.Namespaces
	Meta       auth.Namespaces
	Members    Members
	Tiers      Tiers
	Replicas   Replicas
	Shards     Shards
	Usage      Usage
	Router     *router.Router
	Transport  Transport
	Limiter    *admission.Limiter
	Life       *lifecycle.State
	Logger     *slog.Logger
	Traffic    *traffic.Counters
}

// Service implements kvdv1.EvictableServer. It is safe for concurrent use.
type Service struct {
	kvdv1.UnimplementedEvictableServer
	cfg      Config
	sessions Sessions
	// changed is notified when a value may have become obsolete.
	changed syncutil.Signal

	mu         sync.Mutex
	namespaces map[uint32]*namespace
}

// A namespace is this node's state for one namespace that evicts.
type namespace struct {
	uncommitted *uncommittedValues
	reconciler  *reconciler
	reporter    *reporter
	hostWrites  hostWrites
	evictor     *evictor // idle unless this node leads the namespace's evictorShard
	// oldest has, by shard, a version below which this node's replica has no record.
	oldest []atomic.Uint64
}

// New returns a Service, which does nothing in the background until Start is called.
func New(cfg Config) *Service {
	cfg.HeapBytes = max(cfg.HeapBytes, minHeapBytes)
	return &Service{
		cfg:        cfg,
		changed:    syncutil.NewSignal(),
		namespaces: map[uint32]*namespace{},
	}
}

// SetSessions must be called before the Service gets requests. The sessions are not part of Config, because they
// report reads to the Service, and so are created after it.
func (s *Service) SetSessions(sessions Sessions) { s.sessions = sessions }

// Start starts the background tasks, which end when the node stops.
func (s *Service) Start() {
	s.cfg.Life.Go(s.runReleases)
	s.everyInterval(s.sweep)
	s.everyInterval(s.reconcileIfDue)
	s.everyInterval(s.reportIfDue)
}

// everyInterval calls task periodically for each namespace that evicts.
func (s *Service) everyInterval(task func(context.Context, *kvdv1.NamespaceInfo)) {
	s.cfg.Life.Go(func(ctx context.Context) {
		for syncutil.Sleep(ctx, interval) {
			s.forgetDropped()
			var tasks sync.WaitGroup
			for _, ns := range s.cfg.Namespaces.List() {
				if ns.GetEvict() {
					tasks.Go(func() { task(ctx, ns) })
				}
			}
			tasks.Wait()
		}
	})
}

func (s *Service) forgetDropped() {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.namespaces, func(id uint32, _ *namespace) bool { return s.cfg.Namespaces.Dropped(id) })
}

// stateOf returns the state of a namespace, and creates it on first use.
func (s *Service) stateOf(ns *kvdv1.NamespaceInfo) *namespace {
	s.mu.Lock()
	defer s.mu.Unlock()
	id := ns.GetId()
	if s.namespaces[id] == nil {
		s.namespaces[id] = &namespace{
			uncommitted: newUncommittedValues(int(s.cfg.HeapBytes / uncommittedShare)),
			reconciler:  newReconciler(s.cfg.ChunkGrace, s.cfg.NewMember),
			reporter:    newReporter(),
			evictor:     newEvictor(newPolicy(int(s.cfg.HeapBytes/lastUseShare)), s.cfg.Spec.GetShards()),
			oldest:      make([]atomic.Uint64, s.cfg.Spec.GetShards()+1),
		}
	}
	return s.namespaces[id]
}

// authorize is like lookUp for a client, which must have the given right.
func (s *Service) authorize(ctx context.Context, right meta.Right, id uint32) (*kvdv1.NamespaceInfo, error) {
	if _, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Meta, right, id); err != nil {
		return nil, err
	}
	return s.lookUp(ctx, id)
}

// lookUp returns a namespace that evicts, or a status error.
func (s *Service) lookUp(ctx context.Context, id uint32) (*kvdv1.NamespaceInfo, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, id)
	if err == nil && !ns.GetEvict() {
		return nil, rpcerr.Invalid("%s does not evict, so its cache takes no puts; use the SDK",
			objecturl.Describe(ns.GetName()))
	}
	return ns, err
}

// leading returns this node's replica of a shard if that serves as the leader, without asking a quorum.
func (s *Service) leading(shard uint32) (*replica.Replica, error) {
	r := s.cfg.Replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	if r.ServedTerm() == 0 {
		return nil, rpcerr.NotLeader(shard, r.Raft)
	}
	return r, nil
}

func (s *Service) tagOf(key []byte) layout.KeyTag {
	hash := layout.HashKey(s.cfg.Spec.GetHashSeed(), key)
	return hash.Tag(hash.Shard(s.cfg.Spec.GetShards()))
}

func routeTo(shard uint32) router.Route { return router.Route{Shard: shard, Timeout: callTimeout} }

func newChunkSet(namespace uint32, chunks ...layout.EvictableChunk) *kvdv1.ChunkSet {
	set := &kvdv1.ChunkSet{NamespaceId: namespace}
	for _, c := range chunks {
		set.Chunks = append(set.Chunks, encodeChunk(c))
	}
	return set
}

func encodeChunk(c layout.EvictableChunk) *kvdv1.EvictableChunk {
	return &kvdv1.EvictableChunk{
		Key:     []byte(c.Key),
		ValueId: c.Value[:],
		Index:   c.Index,
		Size:    uint32(c.Size),
		Owner:   c.Owner,
		Nonce:   c.Nonce,
	}
}

func decodeChunk(encoded *kvdv1.EvictableChunk) layout.EvictableChunk {
	c := layout.EvictableChunk{
		Key:     string(encoded.GetKey()),
		Index:   encoded.GetIndex(),
		Size:    int(encoded.GetSize()),
		Receipt: layout.Receipt{Owner: encoded.GetOwner(), Nonce: encoded.GetNonce()},
	}
	copy(c.Value[:], encoded.GetValueId())
	return c
}
