package writeback

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// leaderCheckInterval is how often a node checks whether it has become the leader of a shard
	// that holds a namespace's upload queue, which makes it responsible for the uploads.
	leaderCheckInterval = 200 * time.Millisecond
	// diskInterval is how often a node checks whether uploaded values take too much of its disk
	// space.
	diskInterval = 5 * time.Second
	// abortTimeout limits the time for aborting a dropped namespace's multipart uploads in its
	// origin.
	abortTimeout = 10 * time.Second

	defaultMemoryBytes = 256 << 20
)

// Shards gives access to this node's replicas. kv.Shards implements it.
type Shards interface {
	ShardOf(key []byte) uint32
	// Barrier returns the replica of a shard that this node leads, once it has every acknowledged
	// write.
	Barrier(ctx context.Context, shard uint32) (*replica.Replica, error)
	GetLosses(context.Context, *kvdv1.GetLossesRequest) (*kvdv1.Losses, error)
	RestoreLosses(context.Context, *kvdv1.RestoreLossesRequest, time.Time) (*kvdv1.RestoreLossesResponse, error)
}

// Cache gives access to origins. readthrough.Service implements it.
type Cache interface {
	OpenOrigin(ns *kvdv1.NamespaceInfo) (*origin.Origin, error)
	OpenForUploads(ns *kvdv1.NamespaceInfo, memory *origin.Memory) (*origin.Origin, error)
	MarkID(url string) string
	DescribeAtOwner(
		ctx context.Context, ns *kvdv1.NamespaceInfo, key string, maxAge time.Duration,
	) (d layout.Description, age time.Duration, err error)
}

// Replicas provides access to the node's shard replicas. replica.Manager implements it.
type Replicas interface {
	// Get returns nil if the node has no replica of the shard.
	Get(shard uint32) *replica.Replica
}

// Meta looks up namespaces in the meta group. meta.Client implements it.
type Meta interface {
	auth.Namespaces
	// Latest returns the current record of a namespace, or the given one if the meta group is
	// unavailable.
	Latest(context.Context, *kvdv1.NamespaceInfo) *kvdv1.NamespaceInfo
	UpdateNamespace(context.Context, *kvdv1.UpdateNamespaceRequest) (*kvdv1.UpdateNamespaceResponse, error)
	// ConfirmedList returns all namespaces, and whether a quorum has confirmed them.
	ConfirmedList(context.Context) ([]*kvdv1.NamespaceInfo, bool)
	// Await waits briefly until this node's metadata meets a condition.
	Await(ctx context.Context, done func() bool) error
}

// Members describes the other nodes. membership.Manager implements it.
type Members interface {
	// Alone reports whether the cluster has no other member.
	Alone() bool
	// LivePeers returns the IDs of the other nodes that are running.
	LivePeers() []uint64
	// Capacity returns what a node has published about its size, or nil.
	Capacity(node uint64) *kvdv1.NodeCapacity
	// WriteLimits returns a namespace's limits, whose defaults follow the nodes' drives.
	WriteLimits(*kvdv1.NamespaceInfo) meta.WriteLimits
}

// A Reader reads large written values from their holders. holder.Reader implements it.
type Reader interface {
	// Load returns the bytes of a value as consecutive segments, which are valid until free
	// is called.
	Load(ctx context.Context, namespace uint32, m layout.Manifest) (segments [][]byte, free func(), err error)
	// CRC32 returns the CRC-32 (IEEE) of a value.
	CRC32(ctx context.Context, namespace uint32, m layout.Manifest) (uint32, error)
	// HasCRC32 reports whether a value is on this node's drives, and CRC32 would read little of it.
	HasCRC32(namespace uint32, m layout.Manifest) bool
}

// Drives describes the space for write-back values on this node. holder.Drives implements it.
type Drives interface {
	// Available returns how many more bytes this node can store.
	Available() uint64
	// Bytes returns the size of this node's copies.
	Bytes() uint64
}

// Holder is the part of this node that receives chunks from writers. holder.Service implements it.
type Holder interface {
	// YieldToWriters returns once an upload of size bytes may use this node's drives and link, or ctx
	// is done.
	YieldToWriters(ctx context.Context, size int64)
	// HasWriters reports whether a client that may write to a namespace is connected to this node.
	HasWriters(namespace uint32) bool
	// IsUploaded reports whether a shard's leader has said that no write depends on this node's copies.
	IsUploaded(shard uint32) bool
	// BeginShutdown makes the node tell leaders and writers that it is about to stop.
	BeginShutdown()
	// StopAccepting makes the node refuse new copies.
	StopAccepting()
}

// Permits coordinates this cluster with its predecessors and successors. It keeps two clusters from
// uploading at once, and fences the clients whose writes an earlier cluster may have lost.
// state.Service implements it.
type Permits interface {
	// AwaitUploadable returns nil once this node may send a request that changes a namespace's
	// origin.
	AwaitUploadable(ctx context.Context, namespace uint32) error
	// DeleteWait returns how much longer a request of an earlier cluster may arrive in a namespace's
	// origin.
	DeleteWait(ctx context.Context, namespace uint32) (time.Duration, error)
	// MinUploadGeneration returns the generation below which queued changes are outdated. It fails
	// unless the cluster may upload.
	MinUploadGeneration() (uint64, error)
	// ReportClean says that a namespace's upload queue is empty, so that a successor of this
	// cluster need not suspect a loss. It returns within a few seconds, and before ctx's deadline.
	ReportClean(ctx context.Context, namespace uint32)
	// CheckTimeline returns a status error if a change of clusters has fenced a timeline's clients.
	CheckTimeline(*kvdv1.Timeline) error
	// CheckNoSuccessor returns a status error if another cluster may have accepted writes from this
	// one's clients.
	CheckNoSuccessor(context.Context) error
	// PrepareRollback must succeed before a namespace is rolled back.
	PrepareRollback(ctx context.Context, namespace uint32) error
	// CheckChange returns a status error unless this cluster may change what its state saves.
	CheckChange() error
	// AwaitSaved waits until the state has the current records of namespaces and of their losses.
	AwaitSaved(ctx context.Context, namespace uint32) error
}

// Config configures a Service. All fields except MemoryBytes and Metrics are required.
type Config struct {
	NodeID   uint64
	HashSeed uint64
	// RequestLifetime is how long after its sender has given up an origin may still apply a
	// request.
	RequestLifetime time.Duration
	// EagerPruning makes the leader prune records as soon as possible, instead of in large batches.
	// It is for tests.
	EagerPruning bool
	// MemoryBytes limits the data on its way to origins. One origin can use half of it.
	MemoryBytes uint64

	// FlushTimeout is how long a graceful shutdown waits for uploads or writes that make no
	// progress, and for a connected writer to begin a save.
	FlushTimeout time.Duration
	// IsServer is false for a cache node. A server votes in Raft groups, so its shutdown may have
	// to wait for other nodes that need the quorum.
	IsServer bool

	Namespaces *meta.Namespaces
	Meta       Meta
	Members    Members
	Health     *peerhealth.Table
	Router     *router.Router
	Dialer     peer.Dialer

	Shards   Shards
	Replicas Replicas
	Catalogs *catalog.Store
	Cache    Cache

	Pieces    *pieces.Directory
	Reader    Reader
	Drives    Drives
	Holder    Holder
	Permits   Permits
	SeenMarks *SeenMarks

	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// A Service uploads the queued changes of the namespaces whose shards this node leads, and sends
// parts of multipart uploads for the leaders of other namespaces. It implements
// kvdv1.WriteBackServer.
type Service struct {
	kvdv1.UnimplementedWriteBackServer
	cfg    Config
	memory *origin.Memory
	claims *claimTable

	uploadedBytes *prometheus.CounterVec

	mu struct {
		sync.Mutex
		// Both maps are keyed by namespace ID. The origins are opened separately from the cache's,
		// so that uploads do not use the memory that is set aside for reads.
		leaders map[uint32]*leader
		origins map[uint32]*origin.Origin
	}
	// queueErrors has the errors of the namespaces whose uploads are blocked, by ID. It is nil
	// until Run is called.
	queueErrors atomic.Pointer[map[uint32]queueError]

	running sync.WaitGroup
	// accepting is canceled once this node no longer sends parts of multipart uploads for other
	// nodes.
	accepting     context.Context
	stopAccepting context.CancelFunc
}

// New returns a Service. The caller must call Run, and then Close.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	metrics := promauto.With(cfg.Metrics)
	s := &Service{
		cfg:    cfg,
		claims: newClaimTable(),
		memory: origin.NewMemory(int64(cmp.Or(cfg.MemoryBytes, defaultMemoryBytes))),
		uploadedBytes: metrics.NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_writeback_uploaded_bytes_total",
			Help: "Size of the writes that reached the origin while this node led their queue.",
		}, []string{"namespace"}),
	}
	s.accepting, s.stopAccepting = context.WithCancel(cfg.Life.Context())
	s.mu.leaders = map[uint32]*leader{}
	s.mu.origins = map[uint32]*origin.Origin{}
	return s
}

// Run uploads the changes in the upload queues of the shards that this node leads, until ctx is
// done.
func (s *Service) Run(ctx context.Context) {
	defer s.running.Wait()
	s.recordQueueErrors()
	s.running.Go(func() { s.watchMarks(ctx) })
	s.running.Go(func() { s.pingOrigins(ctx) })
	s.running.Go(func() {
		for syncutil.Sleep(ctx, diskInterval) {
			s.makeRoom(ctx)
		}
	})
	s.running.Go(func() {
		for syncutil.Sleep(ctx, transferAfter) {
			s.transferBlockedQueues(ctx)
		}
	})
	for syncutil.Sleep(ctx, leaderCheckInterval) {
		s.UpdateLeaders(ctx)
	}
}

// UpdateLeaders starts an uploader for each queue that this node has come to lead, and stops the
// uploaders of past terms. The new uploaders run at most until ctx is done. Run calls UpdateLeaders
// periodically.
func (s *Service) UpdateLeaders(ctx context.Context) {
	s.retireLeaders()
	s.recordQueueErrors()
	s.expediteForWriters()
	for _, ns := range s.cfg.Namespaces.List() {
		if r := s.localReplica(ns); r != nil && s.leaderOf(ns.GetId()) == nil {
			s.lead(ctx, ns, r)
		}
	}
}

// Drain fails the parts of multipart uploads that this node is sending for other nodes, so that its
// shutdown does not wait for an origin. The queues' leaders have other nodes send those parts.
func (s *Service) Drain() { s.stopAccepting() }

// Close closes the connections to origins. Call it when the context of Run or UpdateLeaders is done
// and no request is running.
func (s *Service) Close() {
	s.running.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, o := range s.mu.origins {
		_ = o.Close()
	}
}

// retireLeaders stops the uploaders of past terms and of dropped namespaces, and closes the origins
// of dropped namespaces.
func (s *Service) retireLeaders() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, l := range s.mu.leaders {
		if l.replica.Retired() || l.replica.ServedTerm() != l.term || s.cfg.Namespaces.Dropped(id) {
			l.stop()
		}
	}
	for id, o := range s.mu.origins {
		if s.cfg.Namespaces.Dropped(id) && s.mu.leaders[id] == nil {
			_ = o.Close()
			delete(s.mu.origins, id)
		}
	}
}

// expediteForWriters starts the deferred uploads of logs, in the namespaces where writers are
// waiting because too much data awaits upload.
func (s *Service) expediteForWriters() {
	for _, ns := range s.cfg.Namespaces.List() {
		if l := s.leaderOf(ns.GetId()); l != nil && s.claims.writersWaiting(ns.GetId()) {
			l.uploader.expedite("", l.replica.AppliedIndex())
		}
	}
}

// lead starts a namespace's uploader and the reclaiming of its space, if r leads its shard.
func (s *Service) lead(ctx context.Context, ns *kvdv1.NamespaceInfo, r *replica.Replica) {
	term := r.ServedTerm()
	if term == 0 || r.Retired() {
		return
	}
	o, err := s.origin(ns)
	if err != nil {
		// The error is not logged, because GetBacklog reports it to flushes and health checks.
		return
	}
	l := &leader{
		cfg:     &s.cfg,
		node:    s,
		ns:      ns,
		replica: r,
		term:    term,
		origin:  o,
		senders: newSenders(ns.GetId(), s.cfg.NodeID, s.liveNodes, s.cfg.Members.Capacity, s.cfg.Health),
	}
	l.ctx, l.stop = context.WithCancel(ctx)
	l.uploader = newUploader(uploaderConfig{
		scope:         layout.CacheScope{Seed: s.cfg.HashSeed, Namespace: ns.GetId()},
		url:           ns.GetOrigin(),
		shard:         r.Shard,
		origin:        o,
		cluster:       l,
		monitor:       s.cfg.Pieces.Monitor(r, term, ns),
		clock:         s.cfg.Clock,
		log:           s.cfg.Logger.With("namespace", ns.GetName()),
		uploadedBytes: s.uploadedBytes.WithLabelValues(ns.GetName()),
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.leaders[ns.GetId()] = l
	s.running.Go(func() { l.reclaimSpace(l.ctx) })
	s.running.Go(func() { l.uploader.watchLosses(l.ctx, l.rollbackAfter) })
	s.running.Go(func() {
		l.uploader.run(l.ctx)
		s.cfg.Health.ForgetUploaders(ns.GetId())
		s.cfg.Pieces.RemoveMonitor(l.uploader.monitor)
		if s.cfg.Namespaces.Dropped(ns.GetId()) {
			ctx, cancel := context.WithTimeout(ctx, abortTimeout)
			defer cancel()
			l.uploader.abortUploads(ctx)
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.mu.leaders, ns.GetId())
	})
}

// liveNodes returns the IDs of this node and of the other nodes that are running.
func (s *Service) liveNodes() []uint64 {
	return append([]uint64{s.cfg.NodeID}, s.cfg.Members.LivePeers()...)
}

func (s *Service) leaderOf(namespace uint32) *leader {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.leaders[namespace]
}

// origin returns a namespace's origin, which it opens on first use, or a status error. Before each
// request that modifies it, the origin checks that the bucket contains this namespace's mark, and
// that no other cluster has taken over the right to upload.
func (s *Service) origin(ns *kvdv1.NamespaceInfo) (*origin.Origin, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o := s.mu.origins[ns.GetId()]; o != nil {
		return o, nil
	}
	o, err := s.cfg.Cache.OpenForUploads(ns, s.memory)
	if err != nil {
		return nil, err
	}
	markID := func(dir string) string { return s.cfg.Cache.MarkID(ns.GetOrigin() + dir) }
	isOrphaned := func(ctx context.Context) bool { return s.isMarkOrphaned(ctx, ns) }
	o.RequireMark(markID, namespaceMarks{seen: s.cfg.SeenMarks, name: s.marksName(ns.GetId()), isOrphaned: isOrphaned})
	o.SetMarkedDirs(func() []string { return s.cfg.Namespaces.ByID(ns.GetId()).GetOwnership().GetMarked() })
	o.RequirePermit(func(ctx context.Context) error { return s.cfg.Permits.AwaitUploadable(ctx, ns.GetId()) })
	s.mu.origins[ns.GetId()] = o
	return o, nil
}

// CheckLinks implements kv.WriteBack.
func (s *Service) CheckLinks(ctx context.Context, ns *kvdv1.NamespaceInfo, name string, kind origin.ChangeKind) error {
	o, err := s.origin(ns)
	if err != nil {
		return nil // Another node may be able to upload the change. If not, GetBacklog says why.
	}
	return o.CheckLinks(ctx, name, kind)
}

// HasPathConflict implements kv.WriteBack.
func (s *Service) HasPathConflict(
	ctx context.Context, ns *kvdv1.NamespaceInfo, name string, pending origin.PendingChanges,
) bool {
	o, err := s.origin(ns)
	return err == nil && o.HasPathConflict(ctx, name, pending)
}

func (s *Service) shardOf(ns *kvdv1.NamespaceInfo) uint32 {
	return s.cfg.Shards.ShardOf(layout.WatermarkKey(ns.GetId()))
}

// localReplica returns this node's replica of the shard with a namespace's upload queue, or nil if
// it has none.
func (s *Service) localReplica(ns *kvdv1.NamespaceInfo) *replica.Replica {
	if !ns.HasQueue() {
		return nil
	}
	return s.cfg.Replicas.Get(s.shardOf(ns))
}

// makeRoom asks the leader of each writable namespace to evict uploaded values, until those that
// are stored on this node take no more space than the node has free.
func (s *Service) makeRoom(ctx context.Context) {
	writable := slices.DeleteFunc(s.cfg.Namespaces.List(), func(ns *kvdv1.NamespaceInfo) bool { return !ns.HasQueue() })
	for _, ns := range writable {
		available := s.cfg.Drives.Available()
		local := s.localReplica(ns)
		// most is an upper bound on the space that the namespace's uploaded values take on this
		// node.
		most := uint64(s.cfg.Members.WriteLimits(ns).Dirty)
		if local == nil {
			most = min(most, s.cfg.Drives.Bytes())
		} else if available > 0 {
			// The replica's count is trusted only while the disk has room. On a full disk, the
			// replica may have stopped applying entries.
			most = min(most, uint64(local.Usage(ns.GetId()).CleanBytes))
		}
		if available >= most {
			continue
		}
		req := &kvdv1.EvictRequest{
			NamespaceId: ns.GetId(),
			KeepBytes:   int64(available),
			NodeId:      s.cfg.NodeID,
			HasReplica:  local != nil,
		}
		route := router.Route{Shard: s.shardOf(ns)}
		_, err := router.Call(ctx, s.cfg.Router, route, kvdv1.WriteBack_Evict_FullMethodName, req, s.Evict)
		if err != nil && ctx.Err() == nil {
			s.cfg.Logger.Info("failed to evict uploaded values; will retry", "namespace", ns.GetName(), "err", err)
		}
	}
}

func (s *Service) authorizeCache(ctx context.Context, want meta.Right, id uint32) (*kvdv1.NamespaceInfo, error) {
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Meta, want, id)
	if err == nil && ns.GetOrigin() == "" {
		return nil, rpcerr.Invalid("namespace %s has no origin", ns.GetName())
	}
	return ns, err
}

// asLeader calls f if this node leads a namespace's queue, with a context that ends with the term.
// Otherwise it returns a status error that redirects the caller to the leader.
func (s *Service) asLeader(ctx context.Context, ns *kvdv1.NamespaceInfo, f func(context.Context, *leader) error) error {
	r := s.localReplica(ns)
	if r == nil {
		return rpcerr.NoReplica(s.shardOf(ns))
	}
	l := s.leaderOf(ns.GetId())
	if l == nil || l.term != r.ServedTerm() {
		return rpcerr.NotLeader(r.Number, r.Raft)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()
	err := f(ctx, l)
	if err != nil && l.ctx.Err() != nil {
		return rpcerr.NotLeader(r.Number, r.Raft)
	}
	return readthrough.ToStatus(err)
}

// Evict implements kvdv1.WriteBackServer. It evicts uploaded values to free disk space on the
// requesting node, or all of them.
func (s *Service) Evict(ctx context.Context, req *kvdv1.EvictRequest) (*kvdv1.EvictResponse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	return &kvdv1.EvictResponse{}, s.asLeader(ctx, ns, func(ctx context.Context, l *leader) error {
		if req.GetNodeId() == 0 {
			return l.evictAll(ctx)
		}
		return l.evictFromNode(ctx, req)
	})
}
