// Package quota tracks how much each namespace stores, enforces storage quotas and deletes the data
// of dropped namespaces.
//
// A node's view of the usage is current for the shards that it replicates, and up to two Intervals
// old for the others. Quotas are checked before a write is proposed, so concurrent writes can
// exceed them. Keys are deleted only by log entries that name their versions, so all replicas agree
// and a newer write is never removed.
package quota

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
)

// Interval is how often Reconcile should be called.
const Interval = time.Second

// chunkHeadroom is how far any namespace's stored chunks may exceed its quota, if the disks have room.
// It lets a namespace with a small quota replace values faster than their old chunks are collected.
const chunkHeadroom = 16 << 30

// Replicas lists this node's replicas. replica.Manager implements it.
type Replicas interface {
	All() []*replica.Replica
}

// A Remover deletes keys. kv.Shards implements it.
type Remover interface {
	// Remove deletes the keys in op by committing it to a shard that this node leads.
	Remove(ctx context.Context, r *replica.Replica, op *kvdv1.ExpireOp) error
}

// MetaGroup locates the leader of the cluster's metadata, which adds up the usage of all shards.
// cluster.Cluster implements it.
type MetaGroup interface {
	// MetaLeader returns the leader's ID, or 0 if there is no leader.
	MetaLeader() raft.NodeID
}

// Members knows the limits that follow the cluster's size. membership.Manager implements it.
type Members interface {
	WriteLimits(*kvdv1.NamespaceInfo) meta.WriteLimits
}

// Disk measures the volume that holds this node's replicas. datadir.DiskMonitor implements it.
type Disk interface {
	// Available returns the space in bytes into which the replicas can grow.
	Available() uint64
}

// Config configures a Manager. All fields are required.
type Config struct {
	NodeID     uint64
	Shards     int // number of data shards in the cluster
	Namespaces *meta.Namespaces
	Arena      *arena.Arena
	Replicas   Replicas
	Remover    Remover
	Meta       MetaGroup
	Members    Members
	Disk       Disk
	Dialer     peer.Dialer
	Life       *lifecycle.State
	Clock      clock.Clock
}

// Manager tracks the usage of namespaces and enforces their storage quotas. It is safe for
// concurrent use, except that calls to Reconcile must not overlap.
type Manager struct {
	cfg        Config
	view       atomic.Pointer[view]
	aggregator aggregator
	cursors    map[purgeID]*purgeCursor // used only by Reconcile
}

// view holds what is needed to compute cluster-wide usage: the local replicas, and the usage of all
// other shards as of the last Reconcile.
type view struct {
	local  []*replica.Replica
	remote *kvdv1.StoredBytes // usage of the shards without a local replica
	// available is ExchangeUsageResponse.available_bytes. It is unknown if remote is nil.
	available int64
}

// usage returns the sizes of what a namespace stores in all shards.
func (v *view) usage(namespace uint32) fsm.Usage {
	u := usageIn(v.local, namespace)
	u.Bytes += v.remote.GetPhysical()[namespace]
	u.LogicalBytes += v.remote.GetLogical()[namespace]
	u.ChunkBytes += v.remote.GetChunks()[namespace]
	u.UnneededBytes += v.remote.GetUnneeded()[namespace]
	return u
}

// New returns a Manager.
func New(cfg Config) *Manager {
	m := &Manager{cfg: cfg}
	m.view.Store(&view{local: cfg.Replicas.All()})
	return m
}

// limit returns the storage quota that this package enforces for ns, or 0 if there is none. It
// returns 0 for a namespace with an origin, whose quota the disk cache and package writeback
// enforce.
func limit(ns *kvdv1.NamespaceInfo) int64 {
	if ns.GetOrigin() != "" {
		return 0
	}
	return int64(min(ns.GetStorageQuotaBytes(), 1<<60))
}

// neededChunkBytes returns the most bytes of chunks that the values of ns may legitimately occupy,
// or 0 if there is no limit.
func (m *Manager) neededChunkBytes(ns *kvdv1.NamespaceInfo) int64 {
	if ns.HasQueue() {
		return m.cfg.Members.WriteLimits(ns).Hard
	}
	return limit(ns)
}

func usageIn(replicas []*replica.Replica, namespace uint32) (sum fsm.Usage) {
	for _, r := range replicas {
		u := r.Usage(namespace)
		sum.Bytes += u.Bytes
		sum.LogicalBytes += u.LogicalBytes
		sum.ChunkBytes += u.ChunkBytes
		sum.UnneededBytes += u.UnneededBytes
	}
	return sum
}

// Used returns the bytes that count against a namespace's quota.
func (m *Manager) Used(ns *kvdv1.NamespaceInfo) int64 {
	return m.view.Load().usage(ns.GetId()).Bytes
}

func (m *Manager) leading() []*replica.Replica {
	return slices.DeleteFunc(m.cfg.Replicas.All(), func(r *replica.Replica) bool { return r.ServedTerm() == 0 })
}

// Check returns a status error if a write would exceed the namespace's storage quota. Its arguments
// are the sizes in bytes of the new key and value and of the data that they replace.
func (m *Manager) Check(ns *kvdv1.NamespaceInfo, size, replaced int64) error {
	quota := limit(ns)
	if quota == 0 || size <= replaced {
		return nil
	}
	used := m.Used(ns)
	if size > quota || used+size-replaced > quota {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_QUOTA_EXCEEDED,
			"%s uses %s of its %s storage quota and has no room for %s; "+
				"delete keys or run kvctl namespace set %s --storage-quota SIZE",
			objecturl.Describe(ns.GetName()), humanize.IBytes(uint64(used)), humanize.IBytes(uint64(quota)),
			humanize.IBytes(uint64(size)), shellword.Quote(ns.GetName()))
	}
	return nil
}

// CheckChunk returns a status error if the namespace cannot store a chunk that makes a
// blob at least blobBytes long. For a writable namespace, call it on the leader of the shard
// that stores the namespace's writes.
//
// A large value counts against the quota only from its commit to its deletion, and with the size
// that the client states. A client could thus fill the disks with chunks that it never commits or
// whose size it understates. CheckChunk therefore also limits the total size of the stored chunks.
// That limit is well above the quota, to allow for open blobs and uncollected garbage.
func (m *Manager) CheckChunk(ns *kvdv1.NamespaceInfo, blobBytes int64) error {
	quota := m.neededChunkBytes(ns)
	if err := m.Check(ns, blobBytes, 0); err != nil || quota == 0 {
		return err
	}
	v := m.view.Load()
	headroom := int64(chunkHeadroom)
	if replicatesChunks(ns) {
		headroom = min(headroom, m.room(v))
	}
	stored := v.usage(ns.GetId()).ChunkBytes
	if stored < quota+max(2*quota, headroom) {
		return nil
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT, Interval,
		"%s stores %s including open blobs and deleted values, far above its limit of %s; "+
			"retry later or run %s",
		objecturl.Describe(ns.GetName()), humanize.IBytes(uint64(stored)), humanize.IBytes(uint64(quota)),
		meta.RaiseCommand(ns, quota))
}

// Usage returns this node's share of a namespace's memory and replicated data.
func (m *Manager) Usage(ns *kvdv1.NamespaceInfo) *kvdv1.NamespaceUsage {
	st := m.cfg.Arena.OpenNamespace(ns.GetId()).Stats()
	u := &kvdv1.NamespaceUsage{
		NamespaceId: ns.GetId(),
		MemoryBytes: st.UsedBytes,
	}
	for _, r := range m.leading() {
		stored := r.Usage(ns.GetId())
		u.Keys += uint64(stored.Keys)
		u.StoredBytes += uint64(stored.Bytes)
		u.LogicalBytes += uint64(stored.LogicalBytes)
	}
	return u
}

// Reconcile refreshes the usage and deletes the data of dropped namespaces. A later call continues
// any unfinished work.
func (m *Manager) Reconcile(ctx context.Context) error {
	v := &view{local: m.cfg.Replicas.All()}
	reported := slices.DeleteFunc(m.cfg.Namespaces.List(), func(ns *kvdv1.NamespaceInfo) bool {
		return limit(ns) == 0 && !hasChunks(v.local, ns)
	})
	if len(reported) > 0 {
		resp := m.exchange(ctx, reported, v.local)
		v.remote = resp.GetOthers()
		v.available = resp.GetAvailableBytes()
	}
	m.view.Store(v)
	return m.purge(ctx)
}
