// Package replica manages the Raft replicas of a node. [Manager] opens, creates and removes them,
// and [Reconciler] moves them between nodes.
//
// # Moving a replica
//
// Replicas move when nodes join, drain or fail. A move must not reduce redundancy, and must survive
// the crash of any node. The meta group, the Raft group that holds the cluster's metadata, only
// records which voters each shard should have. The shard's own Raft configuration decides which it
// has, so no step needs two groups to commit together.
//
// The shard's leader compares the two and takes one step at a time (planMove and Reconciler.move).
// It keeps no record of the move, so a new leader continues where the last one stopped.
//
//  1. The leader has the new node create an empty replica (Manager.ensureEmpty), and adds it as a
//     learner.
//  2. The learner catches up from a snapshot (package snapshot) and the log. One that stays
//     unresponsive is removed, and the move starts over.
//  3. The leader asks the learner how far its log really goes (Reconciler.verifyLearners).
//  4. One joint configuration change promotes the learners and removes the old voters.
//  5. If the leader is among the old voters, it transfers its leadership. The leader then leaves
//     the joint configuration.
//  6. The old node sees in the meta group that its replica is obsolete. It has the shard's leader
//     confirm that (Reconciler.removeIfObsolete), and deletes the replica (Manager.removeLocked).
//
// # Returning to a node
//
// Raft assumes that a member never forgets. But a shard may return to a node, whose new replica
// then has the same ID as the deleted one and lacks the entries that it acknowledged.
//
// For example, node 3 acknowledges entry 100, the message is delayed, and the replica is removed.
// The shard returns to node 3, and the acknowledgment arrives. The leader now believes that the
// empty learner has entry 100, and promoting it would add a voter without the data. Step 3 detects
// this. In addition, a new replica starts in the term of the leader that asked for it, so that it
// rejects a deposed leader's snapshot, and does not vote until it has installed a snapshot.
//
// # Invariants
//
//  1. Removal preserves the replica's term and vote, so the node cannot vote twice in a term.
//  2. A replica's control record, which clients check when they read its memory directly, is
//     retired before its data is deleted. Such readers thus never accept partially deleted state.
//  3. A replica is deleted only on the authority of its shard's leader, because the meta group's
//     view of a shard may be stale.
//  4. A file, the inventory, lists the replicas. The node refuses to start if the inventory and the
//     stored data disagree, because it would otherwise mistake a lost replica for a new one. The
//     inventory also marks replicas that are being created or removed, so that a restart can delete
//     what a crash left of them.
//
// Adding and removing one voter at a time would avoid joint configurations. But a shard of three
// voters would then pass through a state with two, or with four of which two may share a zone. In
// both, the loss of one zone can cost the quorum.
package replica

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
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

// Report returns the shard's Raft membership as applied by this replica.
func (r *Replica) Report() *kvdv1.ShardReport {
	st := r.Raft.Status()
	return &kvdv1.ShardReport{
		Shard: r.Number, ConfigId: st.ConfigID,
		Voters: st.Conf.GetVoters(), VotersOutgoing: st.Conf.GetVotersOutgoing(), Learners: st.Conf.GetLearners(),
	}
}

// CommitWriteBack commits op, which records the progress of a namespace's uploads to its origin. It
// returns nil once op has been applied in the term that it names, and a status error otherwise.
func (r *Replica) CommitWriteBack(
	ctx context.Context, life *lifecycle.State, now time.Time, op *kvdv1.WriteBackOp,
) error {
	cmd := &kvdv1.Command{
		LeaderUnixMs: now.UnixMilli(),
		Op:           &kvdv1.Command_WriteBack{WriteBack: op},
	}
	result, _, err := proposal.Submit(ctx, life, r.Number, r.Raft, cmd)
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN {
		// The proposal may or may not have been committed. Recording the same upload progress twice
		// is harmless, so return an ordinary retryable error.
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY, "%s", rpcerr.Item(err).GetMessage())
	}
	if err != nil {
		return err
	}
	if applied, _ := result.(fsm.WriteResult); applied.Outcome != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return rpcerr.NotLeader(r.Number, r.Raft)
	}
	return nil
}

// A QueueSize describes a namespace's puts and deletes that have yet to reach its origin.
type QueueSize struct {
	Changes int64
	Bytes   int64
	// Oldest is the first queued put or delete, or nil if the queue is empty.
	Oldest *kvdv1.Change
}

// QueueSize describes a namespace's upload queue without reading more than its first change. It
// returns a status error if the replica cannot be read.
func (r *Replica) QueueSize(namespace uint32) (QueueSize, error) {
	usage := r.Usage(namespace)
	size := QueueSize{Changes: usage.DirtyChanges, Bytes: usage.DirtyBytes}
	err := r.Queue(namespace).Scan(0, func(oldest *kvdv1.Change) bool {
		size.Oldest = oldest
		// The in-memory count of queued writes drops before the engine commits a write's removal,
		// so it can be zero although the scan found a write. Report at least one, so that the queue
		// is not called empty while readers can still see a write in it.
		size.Changes = max(size.Changes, 1)
		return false
	})
	if err != nil {
		return QueueSize{}, rpcerr.FromEngine(err)
	}
	if r.Retired() { // a partly deleted replica would seem to have an empty queue
		return QueueSize{}, rpcerr.NoReplica(r.Number)
	}
	return size, nil
}
