package readthrough

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	lru "github.com/hashicorp/golang-lru/v2"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxOriginRequests limits the keys of one Describe request that are looked up at once.
const maxOriginRequests = 128

// The defaults of Config, for a node without a memory budget.
const (
	defaultOriginBytes   = 256 << 20
	defaultOverflowBytes = 32 << 20
	defaultStampBytes    = 64 << 20
)

// Members lists the cluster's nodes. membership.Manager implements it.
type Members interface {
	Members() ([]*kvdv1.Member, uint64)
}

// Config configures a Service.
type Config struct {
	NodeID     uint64
	Cluster    *kvdv1.ClusterSpec
	Stores     []origin.Store
	Namespaces auth.Namespaces
	Catalogs   *catalog.Store
	Arena      *arena.Arena
	ArenaBytes uint64
	Disk       *diskcache.Cache
	Chunks     *chunks.Reader
	Members    Members
	Limiter    *admission.Limiter
	// ListNamespaces returns the namespaces that this node knows of.
	ListNamespaces func() []*kvdv1.NamespaceInfo
	// Peers returns the other members, and LivePeers those of them that are alive.
	Peers, LivePeers func() []uint64
	// Go runs a function in the background, with a context that ends when the node stops.
	Go func(func(context.Context))
	// Owned returns a function that reports whether this node is the owner of the chunks with a
	// placement, among the nodes that are connected to it.
	Owned func() func(placement layout.KeyHash) bool
	// OriginBytes limits the data in flight from all origins.
	OriginBytes uint64
	// Connections limits the connections to all origins. It may be nil.
	Connections *origin.Connections
	// ReadRequests is the number of runs of chunks that the node can read from one origin at a time.
	ReadRequests int
	// OverflowBytes limits the chunks that are kept on the heap for this host's clients when the
	// arena is full.
	OverflowBytes uint64
	// StampBytes limits the memory for the stamps of files, which are saved in DataDir.
	StampBytes uint64
	FS         vfs.FS
	DataDir    string
	// Local means that the node is the local cache, whose user knows of no nodes.
	Local   bool
	Logger  *slog.Logger
	Metrics prometheus.Registerer
	Traffic *traffic.Counters
}

// Service caches the objects of origins on this node. [Server] offers it to clients.
type Service struct {
	kvdv1.UnimplementedCacheServer
	cfg          Config
	originMemory *origin.Memory
	metrics      *metrics
	slotQuotas   *slotQuotas
	overflow     overflowCache
	recentMisses recentMisses
	metadata     *metadataCache
	stamps       *stampTable
	announcer    *announcer

	mu struct {
		sync.Mutex
		stores      map[uint32]*store      // by namespace ID
		origins     map[uint32]namedOrigin // by namespace ID; a namespace can have one without a store
		suspensions map[uint64]suspension
		lastSerial  uint32 // see store.serial
	}
}

// New returns a Service, which the caller must close.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	cfg.OriginBytes = cmp.Or(cfg.OriginBytes, defaultOriginBytes)
	s := &Service{
		cfg:          cfg,
		metadata:     newMetadataCache(),
		originMemory: origin.NewMemory(int64(cfg.OriginBytes)),
		metrics:      newMetrics(cfg.Metrics),
		slotQuotas:   &slotQuotas{limit: int(cfg.Arena.StagingBytes() / 2), held: map[string]int{}},
	}
	s.announcer = &announcer{cfg: &s.cfg, missed: map[recipient]bool{}}
	s.overflow.limit = int(cmp.Or(cfg.OverflowBytes, defaultOverflowBytes))
	var err error
	s.stamps, err = openStampTable(cfg.FS, cfg.DataDir, int(cmp.Or(cfg.StampBytes, defaultStampBytes)/bytesPerStamp))
	if err != nil {
		cfg.Logger.Warn("failed to load the stamps of cached files; the files may be read again", "err", err)
	}
	s.mu.stores = map[uint32]*store{}
	s.mu.origins = map[uint32]namedOrigin{}
	s.mu.suspensions = map[uint64]suspension{}
	registerDiskMetrics(cfg.Metrics, cfg.Disk)
	return s
}

// open authorizes the caller and returns this node's chunk store for a cache namespace.
func (s *Service) open(ctx context.Context, want meta.Right, namespace uint32) (*store, error) {
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Namespaces, want, namespace)
	if err != nil {
		return nil, err
	}
	return s.store(ns)
}

// store returns this node's chunk store for a cache namespace, and opens it on first use.
func (s *Service) store(ns *kvdv1.NamespaceInfo) (*store, error) {
	namespace := ns.GetId()
	if ns.GetOrigin() == "" {
		return nil, errNoOrigin(ns)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if st := s.mu.stores[namespace]; st != nil {
		return st, nil
	}
	o, err := s.originLocked(ns)
	if err != nil {
		return nil, err
	}
	counts := s.metrics.forNamespace(ns.GetName())
	s.applyQuota(ns)
	return s.addStoreLocked(ns, &meteredOrigin{o, counts, s.cfg.Logger}), nil
}

// A namedOrigin is the origin through which a namespace reads.
type namedOrigin struct {
	*origin.Origin
	namespace string
}

// originLocked returns the origin through which a namespace reads, and opens it on first use.
func (s *Service) originLocked(ns *kvdv1.NamespaceInfo) (*origin.Origin, error) {
	if o, ok := s.mu.origins[ns.GetId()]; ok {
		return o.Origin, nil
	}
	o, err := s.OpenOrigin(ns)
	if err == nil {
		s.mu.origins[ns.GetId()] = namedOrigin{Origin: o, namespace: ns.GetName()}
	}
	return o, err
}

func errNoOrigin(ns *kvdv1.NamespaceInfo) error {
	return rpcerr.Invalid("namespace %s has no origin", ns.GetName())
}

// addStoreLocked gives a namespace a new store. The origin is nil if the namespace evicts.
func (s *Service) addStoreLocked(ns *kvdv1.NamespaceInfo, o *meteredOrigin) *store {
	namespace := ns.GetId()
	var counts *namespaceMetrics
	if o != nil {
		counts = o.counts
	} else {
		counts = s.metrics.forNamespace(ns.GetName())
	}
	s.mu.lastSerial++
	st := &store{
		namespace:         namespace,
		scope:             layout.CacheScope{Seed: s.cfg.Cluster.GetHashSeed(), Namespace: namespace},
		origin:            o,
		caching:           lifecycle.NewGate(),
		cluster:           s.cfg.Chunks,
		disk:              s.cfg.Disk,
		memory:            s.cfg.Arena.OpenNamespace(namespace).OpenLocal(),
		counts:            counts,
		log:               s.cfg.Logger,
		owned:             s.cfg.Owned,
		namespaces:        s.cfg.ListNamespaces,
		announcer:         s.announcer,
		serial:            s.mu.lastSerial,
		info:              ns,
		hasPreviousOwners: s.cfg.Chunks.HasPreviousOwners(ns),
		overflow:          &s.overflow,
		metadata:          s.metadata,
		recentMisses:      &s.recentMisses,
		prefetches:        semaphore.NewWeighted(int64(max(s.cfg.ReadRequests, minPrefetches))),
		indexLoads:        semaphore.NewWeighted(maxIndexLoads),
		catalogs:          s.cfg.Catalogs,
	}
	if o != nil {
		st.stamps = s.stamps
	}
	if replaced := s.mu.stores[namespace]; replaced != nil {
		st.missedAnnouncement.Store(replaced.missedAnnouncement.Load())
	}
	st.tagged, _ = lru.New[string, taggedView](maxTaggedViews) // the sizes are positive
	st.versionIDs, _ = lru.New[listedVersion, string](maxVersionIDs)
	if s.isSuspendedLocked(namespace) {
		st.caching.Close()
	}
	s.mu.stores[namespace] = st
	return st
}

// Open opens a cache namespace's chunk store ahead of the first request, so that the arena counts
// the namespace as in use until it is dropped. It ignores errors, which requests will report.
func (s *Service) Open(ns *kvdv1.NamespaceInfo) { _, _ = s.store(ns) }

// Table returns the location of the hash index in which clients look up a namespace's chunks in
// this node's memory, or nil if there is none yet.
func (s *Service) Table(namespace uint32) *kvdv1.IndexTable {
	st := s.openStore(namespace)
	if st == nil {
		return nil
	}
	return st.table()
}

// openStore returns the chunk store of a namespace, or nil if it is not open.
func (s *Service) openStore(namespace uint32) *store {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.stores[namespace]
}

// OpenOrigin returns a new connection to a namespace's origin, which the caller must close, or a
// status error. It performs no I/O.
func (s *Service) OpenOrigin(ns *kvdv1.NamespaceInfo) (*origin.Origin, error) {
	return s.openOrigin(ns, s.originMemory)
}

// OpenForUploads is like [Service.OpenOrigin], but the connection's data in flight counts against
// the given memory limit instead of the one that the cache's reads share. It shares the monitor of
// the namespace's reads, so [Service.OriginFaults] covers it. Close it only once the namespace has
// been dropped or the node stops.
func (s *Service) OpenForUploads(ns *kvdv1.NamespaceInfo, memory *origin.Memory) (*origin.Origin, error) {
	s.mu.Lock()
	reads, err := s.originLocked(ns)
	s.mu.Unlock()
	if err != nil {
		return nil, err
	}
	o, err := s.openOrigin(ns, memory)
	if err != nil {
		return nil, err
	}
	o.ShareMonitor(reads)
	return o, nil
}

func (s *Service) openOrigin(ns *kvdv1.NamespaceInfo, memory *origin.Memory) (*origin.Origin, error) {
	open := origin.Open
	if ns.HasQueue() || meta.IsUnnamed(ns) { // a grant's URL may be empty until its first write
		open = origin.OpenWritable
	}
	o, err := open(s.cfg.Stores, ns.GetOrigin(), memory)
	if err != nil {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED, "node %d: %v", s.cfg.NodeID, err)
	}
	o.LimitConnections(s.cfg.Connections)
	return o, nil
}

// admit applies admission control to a batch request with the given item count and size in bytes.
func (s *Service) admit(ctx context.Context, items, bytes int) (release func(), err error) {
	if items > layout.MaxCacheBatch {
		return nil, rpcerr.Invalid("cache request has %d items; the limit is %d", items, layout.MaxCacheBatch)
	}
	return s.cfg.Limiter.Acquire(auth.FromContext(ctx).Account(), admission.Request(bytes))
}

// Reconcile applies the namespaces' storage quotas, frees the chunks of dropped namespaces, and
// expires the chunks that are kept on the heap. Call it periodically.
func (s *Service) Reconcile(namespaces *meta.Namespaces) {
	s.overflow.expire()
	s.resumeExpired()
	s.saveStamps()
	for _, id := range s.cfg.Disk.NamespaceIDs() {
		if ns := namespaces.ByID(id); ns != nil {
			s.applyQuota(ns)
		} else if namespaces.Dropped(id) {
			s.cfg.Disk.DropNamespace(id)
		}
	}
	for _, st := range s.closeDropped(namespaces) {
		// This call may have to grow the arena, which is slow. It therefore runs without s.mu,
		// which every request needs.
		st.cacheExpiredPrefetches()
	}
}

func (s *Service) saveStamps() {
	if err := s.stamps.save(); err != nil {
		s.cfg.Logger.Warn("failed to save the stamps of cached files; the files may be read again after a restart",
			"err", err)
	}
}

// closeDropped closes the chunk stores and origins of dropped namespaces, and returns the other stores.
func (s *Service) closeDropped(namespaces *meta.Namespaces) (open []*store) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, st := range s.mu.stores {
		if !namespaces.Dropped(id) {
			open = append(open, st)
			continue
		}
		st.close()
		delete(s.mu.stores, id)
	}
	for id, o := range s.mu.origins {
		if namespaces.Dropped(id) {
			_ = o.Close()
			delete(s.mu.origins, id)
		}
	}
	return open
}

// applyQuota limits a namespace's cache on disk to this node's share of its storage quota.
func (s *Service) applyQuota(ns *kvdv1.NamespaceInfo) {
	members, _ := s.cfg.Members.Members()
	var own, total float64
	for _, m := range members {
		total += float64(m.GetCacheWeight())
		if m.GetNodeId() == s.cfg.NodeID {
			own = float64(m.GetCacheWeight())
		}
	}
	quota := float64(ns.GetStorageQuotaBytes())
	if own > 0 {
		quota *= own / total
	}
	if ns.GetEvict() {
		s.cfg.Disk.MarkExclusive(ns.GetId())
		s.claimMemory(ns)
		quota = evictableDiskQuota(quota)
	}
	s.cfg.Disk.SetQuota(ns.GetId(), int64(math.Ceil(min(quota, math.MaxInt64/2))))
}

// ModTime returns the object's modification time in Unix milliseconds, or 0 if the origin reported
// none that can be stored.
func ModTime(o origin.Object) int64 {
	ms := o.ModTime.UnixMilli()
	if o.ModTime.IsZero() || ms < -layout.MaxModTime || ms > layout.MaxModTime {
		return 0
	}
	return ms
}

var originReasons = map[error]kvdv1.ErrorDetail_Reason{
	origin.ErrInvalidKey:    kvdv1.ErrorDetail_REASON_INVALID_KEY,
	origin.ErrChanged:       kvdv1.ErrorDetail_REASON_ORIGIN_CHANGED,
	origin.ErrArchived:      kvdv1.ErrorDetail_REASON_ORIGIN_ARCHIVED,
	origin.ErrDenied:        kvdv1.ErrorDetail_REASON_ORIGIN_DENIED,
	origin.ErrFull:          kvdv1.ErrorDetail_REASON_ORIGIN_FULL,
	origin.ErrMisconfigured: kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED,
}

// ToStatus converts an origin error to a status error and returns other errors unchanged.
func ToStatus(err error) error {
	detail := &kvdv1.ErrorDetail{OriginCredentials: errors.Is(err, origin.ErrCredentials)}
	if errors.Is(err, origin.ErrUnavailable) {
		// During an origin's outage, a node fails requests for it immediately. The error therefore
		// tells clients to wait before they retry, or they would keep the nodes busy in a tight
		// loop.
		detail.Reason = kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE
		detail.OriginOutage = errors.Is(err, origin.ErrOutage)
		detail.RetryAfterMs = uint32(time.Second.Milliseconds())
		return rpcerr.Detailed(detail, "%v", err)
	}
	for class, reason := range originReasons {
		if errors.Is(err, class) {
			detail.Reason = reason
			return rpcerr.Detailed(detail, "%v", err)
		}
	}
	return err
}

// ItemError converts a status error, or an error from an origin, to the form in which a response
// reports the failure of a single item.
func ItemError(err error) *kvdv1.ItemError { return rpcerr.Item(ToStatus(err)) }
