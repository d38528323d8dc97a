// Package kv implements the key-value operations on a node's replicas.
//
// Every operation takes an explicit auth.Principal and performs its own authorization and admission
// control, so neither depends on how the request arrived. Errors are gRPC status errors.
//
// # Linearizable reads
//
// Clients mix reads served here with one-sided reads of the leader's memory, so a linearizable
// response must never contain a write that is not yet published in that memory. Therefore:
//
//  1. Only the leader serves linearizable reads, after a ReadIndex barrier.
//  2. A replica publishes each write in memory before it commits it to the engine.
//  3. After reading the engine, the replica checks that it still serves the same term. A deposed
//     leader may apply an entry before the new leader does.
//
// # Expiry
//
// Reads hide expired keys using the node's clock. Keys are deleted only by log entries that the
// leader proposes, so all replicas delete the same keys at the same index.
package kv

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/store/replica"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// Replicas provides access to the node's shard replicas.
type Replicas interface {
	// Get returns nil if the node has no replica of the shard.
	Get(shard uint32) *replica.Replica
	All() []*replica.Replica
}

// Disk reports whether there is enough free space for writes.
type Disk interface {
	// ReadOnlyReason explains why puts must be rejected. It is empty if they are allowed.
	ReadOnlyReason() string
	// Critical reports whether disk space is so low that even deletes must be rejected.
	Critical() bool
}

// Config configures a Service. All fields except Metrics are required.
type Config struct {
	Spec *kvdv1.ClusterSpec
	// BootID identifies this run of the node. It tells clients which process's memory the value
	// locations in responses refer to.
	BootID         uint64
	MaxInlineBytes int
	ArenaBytes     uint64
	// UploadTTL is how long an upload stays open, or a replaced value readable, without being
	// renewed.
	UploadTTL time.Duration
	// LockTTL is how long a lease protects its locks without being renewed.
	LockTTL time.Duration
	// CheckQuota returns an error if a write would exceed the namespace's storage quota. Its
	// arguments are the sizes in bytes of the new data and of the data that the write replaces.
	CheckQuota func(ns *kvdv1.NamespaceInfo, size, replaced int64) error
	// CheckChunk is like CheckQuota for a chunk that makes its upload at least uploadBytes long.
	CheckChunk func(ns *kvdv1.NamespaceInfo, uploadBytes int64) error
	// MaxNameSize returns the length in bytes of the longest name that a namespace's origin accepts.
	MaxNameSize func(ns *kvdv1.NamespaceInfo) int
	// UploadsBlocked says why a queue that this node leads is not moving, or returns "".
	UploadsBlocked func(namespace uint32) string
	// CheckLoss returns a status error while such a queue has a change that has lost its data.
	CheckLoss func(namespace uint32) error
	// Unserved reports whether no node that answers has a piece of a shard that this node leads.
	Unserved func(*kvdv1.Piece) bool
	// AwaitWritable returns a status error unless the cluster may take writes for a namespace's origin.
	AwaitWritable func(ctx context.Context, namespace uint32) error

	Replicas   Replicas
	Namespaces auth.Namespaces
	Disk       Disk
	Limiter    *admission.Limiter
	Life       *lifecycle.State
	Clock      clock.Clock
	Logger     *slog.Logger
	Metrics    prometheus.Registerer
}

// Service serves key-value operations. It is safe for concurrent use.
type Service struct {
	cfg       Config
	fallbacks *fallbackCounts
	getBytes  *prometheus.CounterVec
	putBytes  *prometheus.CounterVec
	holds     holdTable
	silences  silenceTable
	claims    claimTable
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{
		cfg:       cfg,
		claims:    claimTable{pending: map[uint32]int64{}, waited: map[uint32]time.Time{}},
		fallbacks: newFallbackCounts(cfg.Metrics),
		getBytes: promauto.With(cfg.Metrics).NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_get_bytes_total", Help: "Bytes of replicated values read over gRPC.",
		}, []string{"namespace"}),
		putBytes: promauto.With(cfg.Metrics).NewCounterVec(prometheus.CounterOpts{
			Name: "kvd_put_bytes_total", Help: "Bytes of values that clients wrote through this node.",
		}, []string{"namespace"}),
	}
}

// ShardOf returns the shard that stores key.
func (s *Service) ShardOf(key []byte) uint32 {
	return layout.HashKey(s.cfg.Spec.GetHashSeed(), key).Shard(s.cfg.Spec.GetShards())
}

// admit applies admission control to a request with a payload of the given size. On success, the
// caller must call the release function.
func (s *Service) admit(p auth.Principal, payloadBytes int) (release func(), err error) {
	if !s.cfg.Life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return s.cfg.Limiter.Acquire(p.Account(), admission.Request(payloadBytes))
}

type keyRequest interface {
	GetNamespaceId() uint32
	GetKey() []byte
}

// checkKey authorizes access to a request's key, validates the key and returns its namespace.
func (s *Service) checkKey(
	ctx context.Context, p auth.Principal, want meta.Right, req keyRequest,
) (*kvdv1.NamespaceInfo, error) {
	ns, err := p.AuthorizeID(ctx, s.cfg.Namespaces, want, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if n := len(req.GetKey()); n == 0 || n > layout.MaxKeySize {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"key is %d bytes long; it must be 1 to %d bytes", n, layout.MaxKeySize)
	}
	if want == meta.RightWrite && layout.IsWrittenKey(req.GetKey()) {
		if err := checkWrittenKey(ns, req.GetKey()); err != nil {
			return nil, err
		}
		return ns, s.cfg.AwaitWritable(ctx, ns.GetId())
	}
	_, isIndex := layout.ParseIndexKey(ns.GetId(), req.GetKey())
	restoresIndex := isIndex && p.IsOperator()
	if want == meta.RightWrite && ns.GetOrigin() != "" && !restoresIndex {
		return nil, errReadOnlyCache(ns)
	}
	if want == meta.RightWrite && layout.IsChunkKey(req.GetKey()) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"keys that start with %d 0xff bytes are reserved", len(layout.ChunkPrefix))
	}
	return ns, nil
}

// errReadOnlyCache rejects a write to a namespace with an origin, other than that of a written key.
func errReadOnlyCache(ns *kvdv1.NamespaceInfo) error {
	if ns.GetWritable() {
		return rpcerr.Invalid("namespace %s writes to origin %s, which needs the keys that the SDK derives; use the SDK",
			ns.GetName(), ns.GetOrigin())
	}
	return rpcerr.Invalid(
		"namespace %s is a read-only cache of origin %s; change the object in the origin, then run kvctl refresh",
		ns.GetName(), ns.GetOrigin())
}

func (s *Service) replica(shard uint32) (*replica.Replica, error) {
	r := s.cfg.Replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	return r, nil
}

func (s *Service) location(l arena.Location) *kvdv1.Location {
	return &kvdv1.Location{
		BootId: s.cfg.BootID, LayoutGen: l.LayoutGen,
		Region: l.Place.Region, Offset: l.Place.Offset, Length: uint32(l.Length),
	}
}

func (s *Service) nowMs() int64 { return s.cfg.Clock.Now().UnixMilli() }

// deadlineMs returns the time at which ttlMs milliseconds have passed on every clock that may be
// right; see clock.Cluster.
func (s *Service) deadlineMs(ttlMs int64) int64 { return clock.Latest(s.cfg.Clock).UnixMilli() + ttlMs }

func (s *Service) expired(expiryMs int64) bool { return expiryMs != 0 && expiryMs <= s.nowMs() }
