package meta

import (
	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// IsSavedInState reports whether a namespace belongs in the state in the bucket, so that a successor
// has it. A replicated namespace does not, because an empty one must not pass for it. A namespace
// that evicts may lose all of its values at any time, so its settings are enough.
func IsSavedInState(ns *kvdv1.NamespaceInfo) bool { return ns.GetOrigin() != "" || ns.GetEvict() }

// generationIndexes is the number of log indexes that each generation of clusters has for a shard.
// The indexes of the first 8,191 generations are below 2^53, and so fit in a JSON number.
const generationIndexes = 1 << 40

// InitialIndex returns the log index at which a group starts in a cluster.
//
// A value's version is the index of the log entry that stored it, and a job can carry a version from
// a cluster to its successor. If both logs started at 1, a put that is conditional on version 7 of a
// lost value could replace an unrelated value that has version 7 in the successor. So the shards of
// each generation start above all indexes of the earlier generations.
//
// Several clusters have the same generation if each was created before another of them took the
// lease on the state. Each cluster therefore starts at a random index in the first half of its
// generation's range. An old version then equals a given new one with a probability of at most
// 2^-39, which also holds if a shard outgrows its range.
//
// The price is that versions have 13 or more digits. A client could refuse old versions by itself,
// but it would miss a version that came from another process. The random part could be left out if
// puts waited for the lease, but that would stall every job.
//
// The meta group's indexes are not versions, and a cluster of generation zero has no predecessor.
func InitialIndex(spec *kvdv1.ClusterSpec, group uint64) uint64 {
	if group == 0 || spec.GetGeneration() == 0 || spec.GetFormat() == kvdv1.SpecFormatIndexOne {
		return 1
	}
	offset := xxh3.HashString(spec.GetClusterId()) % (generationIndexes / 2)
	return spec.GetGeneration()*generationIndexes + offset
}
