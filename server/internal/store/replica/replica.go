// Package replica manages the Raft replicas of a node. [Manager] opens, creates and removes them;
// [Reconciler] moves shards toward the placement recorded in the meta group.
//
// A replica may be removed and later recreated under the same node ID. These rules make that safe:
//
//  1. Removal preserves the replica's term and vote, so the node cannot vote twice in a term.
//  2. A replica's control record is retired before its data is deleted, so one-sided readers never
//     accept partially deleted state.
//  3. A replica is deleted only on the authority of its shard's leader. The meta group's view of a
//     shard may be stale.
//  4. A durable inventory lists the replicas. The node refuses to start if the inventory and the stored
//     data disagree, rather than treating a lost replica as a new one.
//
// See docs/adr/0007-membership.md for the full argument.
package replica

import (
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
)

// Replica is the local replica of a shard.
type Replica struct {
	*fsm.Shard
	Raft *raft.Group

	opened time.Time
	// createdAt is the ID of the Raft configuration that the shard's leader had when it asked this
	// node to create the replica. It is 0 after a restart. Guarded by Manager.mu.
	createdAt uint64
	// inactiveSince records when each unresponsive learner was first found inactive.
	inactiveSince sync.Map // raft.NodeID -> time.Time
}

// Report returns the shard's configuration as applied by this replica.
func (r *Replica) Report() *kvdv1.ShardReport {
	st := r.Raft.Status()
	return &kvdv1.ShardReport{
		Shard: r.Number, ConfigId: st.ConfigID,
		Voters: st.Conf.GetVoters(), VotersOutgoing: st.Conf.GetVotersOutgoing(), Learners: st.Conf.GetLearners(),
	}
}

// maxLag is the number of committed entries that a follower may lack and still be caught up.
const maxLag = 256

// CaughtUp reports whether the leader with status st considers a follower active and up to date.
func CaughtUp(st raft.Status, node uint64) bool {
	for _, f := range st.Followers {
		if uint64(f.Node) == node {
			return f.Active && !f.Snapshot && f.Match > 0 && f.Match+maxLag >= st.Commit
		}
	}
	return false
}

// BestFollower returns the active voting follower with the longest log, or 0 if there is none.
func BestFollower(st raft.Status) raft.NodeID {
	var best raft.FollowerProgress
	for _, f := range st.Followers {
		if f.Active && !f.Learner && !f.Snapshot && (best.Node == 0 || f.Match > best.Match) {
			best = f
		}
	}
	return best.Node
}
