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
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/base/lifecycle"
	"github.com/kvd-io/kvd/server/internal/base/proposal"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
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

// CommitWriteBack commits a change to a namespace's upload queue, and returns nil once it has been
// applied in the term that op names. Otherwise it returns a status error.
func (r *Replica) CommitWriteBack(
	ctx context.Context, life *lifecycle.State, now time.Time, op *kvdv1.WriteBackOp,
) error {
	cmd := &kvdv1.Command{
		LeaderUnixMs: now.UnixMilli(),
		Format:       fsm.WriteBackFormat,
		Op:           &kvdv1.Command_WriteBack{WriteBack: op},
	}
	result, _, err := proposal.Submit(ctx, life, r.Number, r.Raft, cmd)
	if rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_OUTCOME_UNKNOWN {
		// Repeating a step is harmless, so callers need not know whether this one took effect.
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

// A QueueSize describes the changes in a namespace's upload queue.
type QueueSize struct {
	Changes int64
	Bytes   int64
	// Oldest is the first change, or nil if the queue is empty.
	Oldest *kvdv1.Change
}

// QueueSize describes a namespace's upload queue without reading more than its first change. It
// returns a status error if the replica cannot be read.
func (r *Replica) QueueSize(namespace uint32) (QueueSize, error) {
	usage := r.Usage(namespace)
	size := QueueSize{Changes: usage.DirtyChanges, Bytes: usage.DirtyBytes}
	err := r.Queue(namespace).Scan(0, func(oldest *kvdv1.Change) bool {
		size.Oldest = oldest
		// The usage drops before readers see that a value is clean, so it can be zero too early.
		size.Changes = max(size.Changes, 1)
		return false
	})
	if err != nil {
		return QueueSize{}, rpcerr.FromEngine(err)
	}
	if r.Retired() { // A partly deleted replica would seem to have uploaded everything.
		return QueueSize{}, rpcerr.NoReplica(r.Number)
	}
	return size, nil
}
