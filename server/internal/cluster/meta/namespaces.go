package meta

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// DefaultNamespace is the name of the namespace that is created at bootstrap.
const DefaultNamespace = "default"

const (
	defaultNamespaceID = 1
	// MaxNamespaces is a soft limit. It is checked before proposing, so concurrent requests may
	// exceed it.
	MaxNamespaces = 1024
	// minQuotaBytes is the smallest quota allowed. A smaller one is unusable and probably means
	// that the user forgot the unit.
	minQuotaBytes = 1 << 20
)

const (
	// The default dirty limit is 1/dirtyShare of the nodes' drives, so that the two copies of a
	// namespace's dirty data take half of them. It is at least minDefaultDirtyLimit: on small drives,
	// one checkpoint may need all the space, and writes wait when that runs out.
	dirtyShare           = 4
	minDefaultDirtyLimit = 64 << 30
	// maxLimitBytes keeps sums and small multiples of limits from overflowing.
	maxLimitBytes = 1 << 56

	// The hard limit is hardLimitFactor times the dirty limit, but at least minHardLimit bytes.
	hardLimitFactor = 4
	minHardLimit    = 1 << 30
)

// WriteLimits bound the bytes of a writable namespace that its origin does not have yet.
type WriteLimits struct {
	// Dirty is how much may await upload before new writes have to wait.
	Dirty int64
	// Hard limits the completed writes and those in progress together. Unless the storage quota caps
	// it, it is higher than Dirty, so that the writes that have begun can finish.
	Hard int64
}

// WriteLimitsOf returns the limits of a writable namespace in a cluster of the given nodes.
func WriteLimitsOf(ns *kvdv1.NamespaceInfo, nodes []*kvdv1.NodeRecord) WriteLimits {
	dirty := min(ns.GetDirtyLimitBytes(), maxLimitBytes)
	if dirty == 0 {
		dirty = defaultDirtyLimit(nodes)
	}
	hard := max(hardLimitFactor*dirty, minHardLimit)
	return WriteLimits{Dirty: withinQuota(ns, dirty), Hard: withinQuota(ns, hard)}
}

// RaiseCommand returns the kvctl command that an error message should suggest when a write has
// reached the given limit in bytes. The command raises the storage quota if the limit equals that
// quota, and otherwise the limit on bytes that await upload.
func RaiseCommand(ns *kvdv1.NamespaceInfo, limit int64) string {
	flag := "dirty-limit"
	if uint64(limit) == ns.GetStorageQuotaBytes() {
		flag = "storage-quota"
	}
	return fmt.Sprintf("kvctl namespace set %s --%s SIZE", shellword.Quote(ns.GetName()), flag)
}

// defaultDirtyLimit also counts nodes that are down or draining, so that a restart does not lower the
// limit in the middle of a save.
func defaultDirtyLimit(nodes []*kvdv1.NodeRecord) uint64 {
	var limit uint64
	for _, n := range nodes {
		if n.GetState() != Removed {
			limit = min(limit+n.GetCapacity().GetWriteBytes()/dirtyShare, maxLimitBytes)
		}
	}
	return max(limit, minDefaultDirtyLimit)
}

func withinQuota(ns *kvdv1.NamespaceInfo, bytes uint64) int64 {
	return int64(min(bytes, cmp.Or(ns.GetStorageQuotaBytes(), bytes)))
}

// MaxURLBytes is the length of the longest URL, and so of the longest name of a namespace.
const MaxURLBytes = 2048

// namespaceName matches valid namespace names.
var namespaceName = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$`)

// Namespaces is the set of the cluster's namespaces. It also registers each namespace with this
// node's arena.
type Namespaces struct {
	arena *arena.Arena
	known atomic.Pointer[namespaceSet]
}

// NewNamespaces returns an empty set of namespaces whose memory comes from the given arena.
func NewNamespaces(a *arena.Arena) *Namespaces {
	n := &Namespaces{arena: a}
	n.known.Store(newNamespaceSet(0, nil))
	return n
}

// ByID returns the namespace with the given ID, or nil.
func (n *Namespaces) ByID(id uint32) *kvdv1.NamespaceInfo { return n.known.Load().byID[id] }

// ByName returns the namespace with the given name or alias, or nil.
func (n *Namespaces) ByName(name string) *kvdv1.NamespaceInfo {
	return n.known.Load().byName[name]
}

// Dropped reports whether the namespace once existed and was dropped. IDs are never reused, so a
// true result is final even on a lagging replica.
func (n *Namespaces) Dropped(id uint32) bool {
	known := n.known.Load()
	return id <= known.lastID && known.byID[id] == nil
}

// Count returns the number of namespaces.
func (n *Namespaces) Count() int { return len(n.known.Load().byID) }

// List returns all namespaces, sorted by ID.
func (n *Namespaces) List() []*kvdv1.NamespaceInfo { return slices.Clone(n.known.Load().sorted) }

// boundaries returns the boundaries that the namespaces make together with tokens. The namespaces are already in the
// order of their origins, which leaves little to sort.
func (n *Namespaces) boundaries(tokens []*kvdv1.TokenInfo) Boundaries {
	return NewBoundaries(n.known.Load().byOrigin, tokens)
}

func highestID(all []*kvdv1.NamespaceInfo) (id uint32) {
	for _, ns := range all {
		id = max(id, ns.GetId())
	}
	return id
}

// set replaces the namespaces. lastID is a lower bound on the highest ID ever issued.
func (n *Namespaces) set(all []*kvdv1.NamespaceInfo, lastID uint32, drops *kvdv1.NamespaceDrops) {
	next := newNamespaceSet(lastID, drops)
	for _, ns := range all {
		next.add(ns)
		n.registerWithArena(ns)
	}
	n.known.Store(next)
}

func (n *Namespaces) registerWithArena(ns *kvdv1.NamespaceInfo) {
	n.arena.OpenNamespace(ns.GetId()).SetQuota(ns.GetMemoryQuotaBytes())
}

// NamespaceResult is the outcome of a NamespaceOp.
type NamespaceResult struct {
	Info    *kvdv1.NamespaceInfo // nil if the namespace does not exist afterwards
	Existed bool
	// Refused means that a change of ownership had no effect.
	Refused bool

	conflict *conflict // why the namespace was not created
}

func (n *Namespaces) apply(b *engine.Batch, bounds Boundaries, op *kvdv1.NamespaceOp) (any, error) {
	switch {
	case op.GetCreate() != nil:
		return n.create(b, bounds, op.GetCreate())
	case op.GetUpdate() != nil:
		return n.update(b, op.GetUpdate())
	case op.GetOwnership() != nil:
		return n.changeOwnership(b, bounds, op.GetOwnership(), op.GetUnrecorded())
	case op.GetCollection() != nil:
		return n.changeCollection(b, op.GetCollection())
	case op.GetDrop() != 0:
		return n.drop(b, op.GetDrop(), op.GetUnrecorded())
	case op.GetShardLoss() != nil:
		return NamespaceResult{}, n.recordLoss(b, op.GetShardLoss())
	}
	return nil, errUnsupported(op)
}

func (n *Namespaces) create(b *engine.Batch, bounds Boundaries, want *kvdv1.NamespaceInfo) (NamespaceResult, error) {
	if have := n.ByName(want.GetName()); have != nil && !IsUnnamed(want) {
		return NamespaceResult{Info: have, Existed: true}, nil
	}
	var info *kvdv1.NamespaceInfo
	switch have := n.withSameOrigin(want); {
	case have == nil:
		info = proto.CloneOf(want)
		info.Id = n.known.Load().lastID + 1
		inheritRestore(n.List(), info)
		if info.GetWritable() && info.Ownership == nil {
			info.Ownership = &kvdv1.WriteOwnership{Marked: []string{""}}
		}
	case canName(have, want):
		info = withName(have, want)
	default:
		return NamespaceResult{Info: have, Existed: true}, nil
	}
	if c := bounds.checkChange(bounds.withNamespace(info)); c != nil {
		return NamespaceResult{conflict: c}, nil
	}
	return NamespaceResult{Info: info}, n.store(b, info)
}

func (n *Namespaces) update(b *engine.Batch, req *kvdv1.UpdateNamespaceRequest) (NamespaceResult, error) {
	have := n.ByID(req.GetNamespaceId())
	if have == nil {
		return NamespaceResult{}, nil
	}
	info := withUpdate(have, req)
	return NamespaceResult{Info: info, Existed: true}, n.store(b, info)
}

// withUpdate returns a copy of ns with the settings that are present in req.
func withUpdate(ns *kvdv1.NamespaceInfo, req *kvdv1.UpdateNamespaceRequest) *kvdv1.NamespaceInfo {
	ns = proto.CloneOf(ns)
	ns.DefaultTtlMs = *cmp.Or(req.DefaultTtlMs, &ns.DefaultTtlMs)
	ns.MemoryQuotaBytes = *cmp.Or(req.MemoryQuotaBytes, &ns.MemoryQuotaBytes)
	ns.RollbackAfterMs = *cmp.Or(req.RollbackAfterMs, &ns.RollbackAfterMs)
	ns.DirtyLimitBytes = *cmp.Or(req.DirtyLimitBytes, &ns.DirtyLimitBytes)
	ns.StorageQuotaBytes = *cmp.Or(req.StorageQuotaBytes, &ns.StorageQuotaBytes)
	ns.PossibleLoss = *cmp.Or(req.PossibleLoss, &ns.PossibleLoss)
	ns.RolledBack = ns.RolledBack || req.GetRolledBack()
	ns.Restored = ns.Restored || req.GetRestored()
	return ns
}

// recordLoss handles the permanent loss of some shards. Each writable namespace keeps its queue of
// pending uploads in one shard. If that shard is lost, nothing shows which writes were never
// uploaded, so recordLoss sets the namespace's PossibleLoss. Losing a shard that held only the
// contents of a queued write needs no such record, because that upload fails with an error.
func (n *Namespaces) recordLoss(b *engine.Batch, loss *kvdv1.ShardLoss) error {
	for _, ns := range n.List() {
		shard := layout.HashKey(loss.GetHashSeed(), layout.WatermarkKey(ns.GetId())).Shard(loss.GetShardCount())
		if !ns.HasQueue() || !slices.Contains(loss.GetShards(), shard) {
			continue
		}
		if err := n.store(b, withUpdate(ns, &kvdv1.UpdateNamespaceRequest{PossibleLoss: &loss.Cause})); err != nil {
			return err
		}
	}
	return nil
}

func (n *Namespaces) store(b *engine.Batch, info *kvdv1.NamespaceInfo) error {
	next := n.known.Load().without(info.GetId())
	next.add(info)
	n.registerWithArena(info)
	n.known.Store(next)
	return putRecord(b, auxNamespace, uint32Key(info.GetId()), info)
}

// drop removes a namespace. For unrecorded, see the field of kvdv1.NamespaceOp.
func (n *Namespaces) drop(b *engine.Batch, id uint32, unrecorded bool) (NamespaceResult, error) {
	r := NamespaceResult{Existed: n.ByID(id) != nil}
	lastID := n.known.Load().lastID
	if err := putRecord(b, auxLastID, nil, &kvdv1.NamespaceInfo{Id: lastID}); err != nil {
		return r, err
	}
	drops := n.known.Load().drops
	if ns := n.ByID(id); ns.GetWritable() && !IsUnnamed(ns) && !unrecorded {
		drops = withDrop(drops, ns)
		if err := putRecord(b, auxDrops, nil, drops); err != nil {
			return r, err
		}
	}
	next := n.known.Load().without(id)
	next.drops = drops
	n.known.Store(next)
	return r, b.DeleteAux(auxNamespace, uint32Key(id))
}

// StoredName returns the name of a namespace in the meta group's stored state, or "" if it cannot
// be read.
func StoredName(store *engine.Group, id uint32) string {
	value, _, _ := store.GetAux(auxNamespace, uint32Key(id))
	ns, _ := decodeNamespace(nil, value)
	return ns.GetName()
}

func decodeNamespace(_, value []byte) (*kvdv1.NamespaceInfo, error) {
	ns := &kvdv1.NamespaceInfo{}
	if err := proto.Unmarshal(value, ns); err != nil {
		return nil, fmt.Errorf("%w: decode namespace record: %w", engine.ErrCorrupt, err)
	}
	return ns, nil
}
