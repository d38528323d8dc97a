package raft

import "slices"

// MaxFollowerLag is the number of committed entries that a follower may lack and still be caught up.
const MaxFollowerLag = 256

// Behind reports whether a replica that has stored or applied the log up to the given index has yet
// to catch up.
func (st Status) Behind(index uint64) bool { return index+MaxFollowerLag < st.PriorCommit }

// CaughtUp reports whether a leader considers a follower active and up to date.
func (st Status) CaughtUp(node uint64) bool {
	for _, f := range st.Followers {
		if uint64(f.Node) == node {
			return f.Active && !f.Snapshot && f.Match > 0 && !st.Behind(f.Match)
		}
	}
	return false
}

// BestFollower returns a leader's active voting follower with the longest log, or 0 if there is none.
func (st Status) BestFollower() NodeID {
	return st.BestFollowerOf(func(uint64) bool { return true })
}

// BestFollowerOf is like BestFollower, but chooses among the nodes that eligible accepts.
func (st Status) BestFollowerOf(eligible func(node uint64) bool) NodeID {
	var best FollowerProgress
	for _, f := range st.Followers {
		canLead := f.Active && !f.Learner && !f.Snapshot && eligible(uint64(f.Node))
		if canLead && (best.Node == 0 || f.Match > best.Match) {
			best = f
		}
	}
	return best.Node
}

// Lagging returns the followers that a leader does not consider caught up.
func (st Status) Lagging() (nodes []uint64) {
	for _, id := range slices.Concat(st.Conf.GetVoters(), st.Conf.GetLearners()) {
		if id != uint64(st.Leader) && !st.CaughtUp(id) {
			nodes = append(nodes, id)
		}
	}
	return nodes
}
