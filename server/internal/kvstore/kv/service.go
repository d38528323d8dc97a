// Package kv implements the key-value operations on a node's replicas. It validates requests and
// proposes them to Raft. Package fsm applies them, and has the overviews of deduplication, large
// values, the upload queue and locks. wait.go and lockqueue.go describe how clients wait.
//
// Every operation of [Service] takes an explicit auth.Principal and performs its own authorization
// and admission control, so neither depends on how the request arrived. [Shards] serves the node's
// own components without those checks. Errors are gRPC status errors.
//
// # Writes
//
// A small put costs one log sync and a few wakeups of goroutines and processes, and under load it
// is limited by CPU. With many shards, a Raft group rarely has more than one entry to process, so
// work is batched across groups: [Service.StartPut] adds the puts that arrive together to one
// raft.Batch instead of waiting for each. The leader writes the time and the namespace's settings
// into each entry, so that all replicas compute the same result.
//
// # Linearizable reads
//
// Clients mix reads served here with one-sided reads of the leader's memory, which run no code on
// the server. A linearizable response must therefore never contain a write that is not yet
// published in that memory:
//
//  1. Only the leader serves linearizable reads, after a ReadIndex barrier (readBarrier).
//  2. A replica publishes each write in memory before it commits it to the engine.
//  3. After reading the engine, the replica checks that it still serves the same term
//     (validateRead). A deposed leader may apply an entry before the new leader does.
//
// # Expiry
//
// Reads hide expired keys using the node's clock. Keys are deleted only by log entries that the
// leader proposes, so all replicas delete the same keys at the same index.
package kv

import (
	"cmp"
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/audit"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
	"github.com/kvd-io/kvd/storage/layout"
)

// Quotas enforces storage quotas. quota.Manager implements it. Its errors are status errors.
type Quotas interface {
	// Check returns an error if a write would exceed the namespace's storage quota. size and
	// replaced are the sizes in bytes of the new data and of the data that the write replaces.
	Check(ns *kvdv1.NamespaceInfo, size, replaced int64) error
	// CheckBlob returns an error if the namespace must wait for garbage collection before it opens a blob.
	CheckBlob(ns *kvdv1.NamespaceInfo) error
	// CheckChunk returns an error if the namespace has no space for a chunk that makes a
	// blob at least blobBytes long.
	CheckChunk(ns *kvdv1.NamespaceInfo, blobBytes int64) error
}

// Permits says whether this cluster may accept writes for an origin. state.Service implements it.
type Permits interface {
	// AwaitWritable returns a status error unless a write to the namespace may be acknowledged.
	AwaitWritable(ctx context.Context, namespace uint32) error
	// CheckTimeline returns a status error if a change of clusters has fenced a timeline's clients.
	CheckTimeline(*kvdv1.Timeline) error
	// CheckChange returns a status error if the cluster has a state, but not the lease on it.
	CheckChange() error
	// Generation returns the cluster's position among those that descend from one another.
	Generation() uint64
}

// WriteBack decides whether a write may join a namespace's queue of uploads to its origin, for the
// queues that this node leads. writeback.Service implements it.
type WriteBack interface {
	// CheckLoss returns a status error if a new change would wait for one that has lost its data, and
	// so be discarded by its rollback. It takes ownership of c, which needs only its keys, its
	// directory and whether it is a delete.
	CheckLoss(namespace uint32, c *kvdv1.Change) error
	// CheckLinks returns an error if a symbolic link in the namespace's origin is known to forbid a
	// change of the object with the given name.
	CheckLinks(ctx context.Context, ns *kvdv1.NamespaceInfo, name string, kind origin.ChangeKind) error
	// HasPathConflict calls the method of that name on the namespace's origin.
	HasPathConflict(ctx context.Context, ns *kvdv1.NamespaceInfo, name string, pending origin.PendingChanges) bool
	// BlockedReason says why the uploads of the writers that have declared a directory are blocked,
	// or returns "" if they are not.
	BlockedReason(namespace uint32, directory string) string
	// ClaimRoom returns the number of bytes that a write may add to a namespace, or a status error.
	// The bytes count as used until the caller calls release, which it does once the write has
	// been applied or has failed. queue is the replica that leads the namespace's queue.
	ClaimRoom(ns *kvdv1.NamespaceInfo, queue *replica.Replica, c Claim) (bytes int64, release func(), err error)
}

// Ownership prepares a cache namespace and its readers for a change. ownership.Service implements it.
type Ownership interface {
	// Admit returns once this node may propose a change of the object with the given name, or a status error.
	// The caller calls done when the proposal has ended.
	Admit(ctx context.Context, ns *kvdv1.NamespaceInfo, name string) (done func(), err error)
	// AdmitLocks is like Admit for a proposal that locks or reserves objects.
	AdmitLocks(ctx context.Context, ns *kvdv1.NamespaceInfo, names []string) (done func(), err error)
}

// Pieces knows which nodes have the large values of writable namespaces. pieces.Directory
// implements it.
type Pieces interface {
	// CheckCopies returns a status error unless a write that needs the given pieces may be
	// committed to a shard that this node leads.
	CheckCopies(shard uint32, needed []*kvdv1.Piece) error
	// AnyUnavailable reports whether one of the given pieces is on no node that answers.
	AnyUnavailable([]*kvdv1.Piece) bool
	// CheckQuorum returns a status error if a shard's writes depend on servers that are stopping.
	CheckQuorum(shard uint32) error
}

// Config configures a Service. All fields except PollBytes and Metrics are required.
type Config struct {
	Shards *Shards

	MaxInlineBytes int
	PollBytes      int64 // limits the memory of long polls
	// LockTTL is how long a client's file locks are protected if it does not renew its lease.
	LockTTL time.Duration
	// Stores are the configured object stores, which limit the length of names in writable
	// namespaces.
	Stores []origin.Store

	Namespaces auth.Namespaces
	Router     *router.Router
	Limiter    *admission.Limiter
	Audit      *audit.Log
	Quotas     Quotas
	Evictor    Evictor
	Permits    Permits
	WriteBack  WriteBack
	Ownership  Ownership
	Pieces     Pieces
	Logger     *slog.Logger
	Metrics    prometheus.Registerer
	Traffic    *traffic.Counters
}

// Service serves the key-value operations of clients. It is safe for concurrent use.
type Service struct {
	*Shards
	cfg         Config
	fallbacks   *fallbackCounts
	holds       holdTable
	leaseTimers leaseTimers
	polls       *pollLimiter
	lockQueues  lockQueues
	paths       *pathLatches

	openedWriters atomic.Uint32
}

// New returns a Service that serves clients from the replicas in cfg.Shards.
func New(cfg Config) *Service {
	cfg.Logger = logutil.RateLimited(cfg.Logger)
	return &Service{
		Shards:    cfg.Shards,
		cfg:       cfg,
		polls:     newPollLimiter(cfg.PollBytes),
		paths:     newPathLatches(),
		fallbacks: newFallbackCounts(cfg.Metrics),
	}
}

// admit applies admission control to a request with a payload of the given size. On success, the
// caller must call the release function.
func (s *Service) admit(p auth.Principal, payloadBytes int) (release func(), err error) {
	if !s.life.Ready() {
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
	if err := checkKeyLength(req.GetKey()); err != nil {
		return nil, err
	}
	if want == meta.RightWrite && layout.IsWriteBackKey(req.GetKey()) {
		if err := cmp.Or(checkWriteBackKey(ns, req.GetKey()), p.RequireWriteBack(ns)); err != nil {
			return nil, err
		}
		return ns, nil
	}
	_, isIndex := layout.ParseIndexKey(ns.GetId(), req.GetKey())
	restoresIndex := isIndex && p.IsOperator()
	if want == meta.RightWrite && ns.GetOrigin() != "" && !restoresIndex {
		return nil, errNeedsSDK(ns)
	}
	if want == meta.RightWrite && layout.IsChunkKey(req.GetKey()) {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"keys that start with %d 0xff bytes are reserved", len(layout.ChunkPrefix))
	}
	return ns, nil
}

func checkKeyLength(key []byte) error {
	if len(key) == 0 || len(key) > layout.MaxKeySize {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"key is %d bytes long; it must be 1 to %d bytes", len(key), layout.MaxKeySize)
	}
	return nil
}

// errNeedsSDK refuses a write to a cache namespace whose key is not a layout.WriteBackKey.
func errNeedsSDK(ns *kvdv1.NamespaceInfo) error {
	return rpcerr.Invalid("a write to %s needs the keys that the SDK derives; use the SDK", ns.GetOrigin())
}

func (s *Service) expired(expiryMs int64) bool { return expiryMs != 0 && expiryMs <= s.nowMs() }
