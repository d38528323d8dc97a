package quota

import (
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Garbage
//
// The chunks of a replaced, deleted, expired or abandoned value stay on disk for a grace period, and
// count against no quota. One writer could fill the disks with this garbage, and so make the writes
// of all namespaces fail. A namespace therefore begins no large value while its garbage exceeds the
// room that is left.
//
// That limit falls as the disks fill, so space remains however many namespaces reach it, and those
// with little garbage never wait (Choudhury and Hahne, "Dynamic Queue Length Thresholds for
// Shared-Memory Packet Switches").
//
// A value that has begun may finish. Until an open blob expires, its chunks cannot be told from those
// of a writer that has crashed, so concurrent writers would otherwise wait for each other.
//
// Counting garbage against the storage quota would stall writers beside empty disks, and miss the
// namespaces without a quota. Values in pieces that nobody reads make way before the limit is reached
// (sweeper/unread.go). The writers of a namespace share its limit, so reconsider the rule if such jobs
// hold each other up.

const (
	// minGarbageLimit is the garbage that is not worth waiting for. On disks that other data has filled,
	// a write thus fails at once, with the right cause.
	minGarbageLimit = 8 << 20
	// spaceAmplification is the disk space that a byte may take until the engine compacts its segment.
	spaceAmplification = 2
	// maxAvailableBytes keeps multiples of a disk's space from overflowing.
	maxAvailableBytes = 1 << 48
)

// CheckGarbage returns a status error if ns must wait before it begins a large value. Both sizes are
// in bytes and before replication: garbage is that of ns, and room is what the cluster can still store.
func CheckGarbage(ns *kvdv1.NamespaceInfo, garbage, room int64) error {
	if garbage <= max(room, minGarbageLimit) {
		return nil
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_GARBAGE_LIMIT, time.Second,
		"%s has %s of replaced, deleted or unfinished values, and the disks have room for only %s more; "+
			"large writes continue once those are freed; to avoid the wait, add disk space",
		objecturl.Describe(ns.GetName()), humanize.IBytes(uint64(garbage)), humanize.IBytes(uint64(room)))
}

// CheckBlob applies CheckGarbage to the chunks that ns stores in the shards.
func (m *Manager) CheckBlob(ns *kvdv1.NamespaceInfo) error {
	if !replicatesChunks(ns) {
		return nil
	}
	v := m.view.Load()
	usage := v.usage(ns.GetId())
	return CheckGarbage(ns, usage.UnneededBytes+usage.RetainedBytes(), m.room(v))
}

// replicatesChunks reports whether the shards store the chunks that clients write to ns.
func replicatesChunks(ns *kvdv1.NamespaceInfo) bool { return ns.GetOrigin() == "" && !ns.GetEvict() }

// hasChunks reports whether replicas store chunks of ns, or values that have some in other shards.
func hasChunks(replicas []*replica.Replica, ns *kvdv1.NamespaceInfo) bool {
	u := usageIn(replicas, ns.GetId())
	return replicatesChunks(ns) && (u.ChunkBytes > 0 || u.UnneededBytes != 0)
}

// Room returns how many more bytes the shards can store, before replication.
func (m *Manager) Room() int64 { return m.room(m.view.Load()) }

// room is like Room for a given view. Without news of the other nodes, it
// assumes that they have as much space as this one.
func (m *Manager) room(v *view) int64 {
	if v.remote != nil {
		return v.available / spaceAmplification
	}
	perShard := m.availableBytes() / int64(max(len(v.local), 1))
	return perShard * int64(m.cfg.Shards) / spaceAmplification
}

func (m *Manager) availableBytes() int64 {
	return int64(min(m.cfg.Disk.Available(), maxAvailableBytes))
}
