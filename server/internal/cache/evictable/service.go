package evictable

import (
	"context"
	"log/slog"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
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
	// ChunkGrace is how long an uncommitted value is kept without being renewed, and a replaced one for a get that
	// has started over with it.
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

// Service implements kvdv1.EvictableServer with the roles of one node. It is safe for concurrent use.
type Service struct {
	*node
	*ownerService
	*leaderService
	*evictorService
	*reportService
}

// New returns a Service, which does nothing in the background until Start is called.
func New(cfg Config) *Service {
	cfg.HeapBytes = max(cfg.HeapBytes, minHeapBytes)
	n := &node{cfg: cfg, changed: syncutil.NewSignal()}
	reports := newReportService(n)
	s := &Service{
		node:           n,
		ownerService:   newOwnerService(n, reports),
		leaderService:  newLeaderService(n, reports),
		evictorService: newEvictorService(n),
		reportService:  reports,
	}
	n.local = s
	return s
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
	dropped := s.cfg.Namespaces.Dropped
	s.ownerService.namespaces.forget(dropped)
	s.leaderService.oldest.forget(dropped)
	s.leaderService.rereads.forget(dropped)
	s.evictorService.namespaces.forget(dropped)
	s.reportService.namespaces.forget(dropped)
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
