package kvdv1

import "cmp"

// The values of ClusterSpec.Format. A node refuses a spec whose format it does not know.
const (
	// SpecFormat is the format of a new cluster's spec.
	SpecFormat = 1
	// SpecFormatIndexOne is like SpecFormat, except that all logs of the cluster have begun at index 1,
	// whatever its generation. Only a migration sets it. It is a format instead of a field, because a
	// build that lacks a field of the spec would take its data directory for damaged.
	SpecFormatIndexOne = 2
)

// Ancestry orders the clusters that descend from each other, through their state or kvd recover.
type Ancestry struct {
	hashSeed      uint64 // the same in all of them
	generation    uint64
	createdUnixMs int64
}

// Ancestry returns that of the cluster.
func (x *ClusterSpec) Ancestry() Ancestry {
	return Ancestry{x.GetHashSeed(), x.GetGeneration(), x.GetCreatedUnixMs()}
}

// Ancestry returns that of the node's cluster.
func (x *SessionOpened) Ancestry() Ancestry {
	return Ancestry{x.GetHashSeed(), x.GetGeneration(), x.GetClusterCreatedUnixMs()}
}

// Succeeds reports whether a's cluster is a successor of b's. Clocks decide only within a generation.
func (a Ancestry) Succeeds(b Ancestry) bool {
	order := cmp.Or(cmp.Compare(a.generation, b.generation), cmp.Compare(a.createdUnixMs, b.createdUnixMs))
	return a.hashSeed == b.hashSeed && order > 0
}
