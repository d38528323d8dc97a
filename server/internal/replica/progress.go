package replica

import (
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// LearnerTimeout is how long a move waits for a learner that makes no progress.
const LearnerTimeout = time.Minute
const caughtUpEntries = 256

func CaughtUp(st raft.Status, id uint64) bool {
	for _, f := range st.Followers {
		if uint64(f.Node) == id {
			return f.Active && !f.Snapshot && f.Match > 0 && f.Match+caughtUpEntries >= st.Commit
		}
	}
	return false
}

func BestFollower(st raft.Status) raft.NodeID {
	var best raft.FollowerProgress
	for _, f := range st.Followers {
		if f.Active && !f.Learner && !f.Snapshot && (best.Node == 0 || f.Match > best.Match) {
			best = f
		}
	}
	return best.Node
}

func (r *Replica) Report() *kvdv1.ShardReport {
	st := r.Raft.Status()
	return &kvdv1.ShardReport{
		Shard: r.Number, ConfigId: st.ConfigID, Voters: st.Conf.GetVoters(),
		VotersOutgoing: st.Conf.GetVotersOutgoing(), Learners: st.Conf.GetLearners(),
	}
}
