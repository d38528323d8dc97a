package kvdv1

import "cmp"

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
