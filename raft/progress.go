package raft

import "slices"

// MaxFollowerLag is the number of committed entries that a follower may lack and still be caught up.
const MaxFollowerLag = 256

// CaughtUp reports whether a leader considers a follower active and up to date.
func (st Status) CaughtUp(node uint64) bool {
	for _, f := range st.Followers {
		if uint64(f.Node) == node {
			return f.Active && !f.Snapshot && f.Match > 0 && f.Match+MaxFollowerLag >= st.Commit
		}
	}
	return false
}

// BestFollower returns a leader's active voting follower with the longest log, or 0 if there is none.
func (st Status) BestFollower() NodeID {
	var best FollowerProgress
	for _, f := range st.Followers {
		if f.Active && !f.Learner && !f.Snapshot && (best.Node == 0 || f.Match > best.Match) {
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
