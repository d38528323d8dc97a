// Package controller decides where replicas and leaders belong, and implements the operator RPCs
// that influence that.
//
// Keys are divided among Raft groups called shards, whose replicas must move as servers join, fail
// and leave. One node makes these decisions: the leader of the meta group, the Raft group that
// stores the node registry and the shard map (see package meta). Every server runs the three loops
// below, but they act only while it is that leader.
//
// Nodes also store copies of pieces, which are the files of large write-back values (see package
// checkpoint).
//
// # The scheduler
//
//  1. It asks every server for its replicas, their Raft configurations and its free space
//     (Controller.poll).
//  2. It combines the responses with the registry and the shard map (Controller.view), and computes
//     the next steps with a pure function (view.schedule, which uses package placement).
//  3. If there is anything to do, it waits for a read barrier and computes the steps again
//     (scheduleOnce).
//  4. It commits the observed configurations and the new desired placements to the shard map
//     (updateShardMap), and requests the leadership transfers (transferLeaders).
//  5. Each shard's leader sees its desired placement and makes the move itself, by adding a learner
//     and then swapping voters in a joint configuration. Package replica describes that protocol.
//
// A server that misses a poll receives no new replicas or leaders. After Config.ReplaceAfter it
// counts as dead, and its replicas are recreated elsewhere. One that returns receives leaders only
// once it has caught up in all of its shards (poll.catchingUp), although Raft may elect it sooner.
// At most MaxMoves shards with a leader move at once.
//
// For example, the scheduler decides to move a replica from node 2 to node 4, and then the meta
// group's leader crashes. The move continues, because the desired placement is committed and the
// shard's leader executes it. If node 4 fails too, the next scheduler finds it unreachable for
// meta.LearnerTimeout, and cancels the move (cancelStalledMoves). Node 2 has remained a voter
// throughout.
//
// # Drains and decommissioning
//
// Drain and Decommission only change a node's state in the registry (changeState), and the loops do
// the rest. A draining node gives up its leadership and replicas, and can become active again. With
// --leaders-only it keeps its replicas, which suits a restart. A decommissioning node is marked as
// removed for good once it holds nothing and no longer votes in the meta group (view.removable).
//
// # The reconciler
//
// The reconciler moves the meta group's own replicas, one change at a time (reconcileOnce). It adds
// each new server as a learner, marks it active once it has caught up, and chooses an odd number of
// voters, at most five (planMeta). It minimizes the pairs of voters that share a zone, then a rack,
// then a host. Counting distinct zones would not do, because that allows three of five voters in
// one.
//
// # Forgetting cache nodes
//
// Cache nodes have no replicas, so the other two loops ignore them. They are often preempted, and a
// permanent record of each would grow the registry without bound. runCacheNodeCleanup therefore
// deletes the record of one that has been silent for a minute. If the node stores copies of pieces,
// which are written data that may not be in a bucket yet, the deletion waits until they have been
// recreated elsewhere, but at most for Config.ReplaceAfter. A forgotten node may join again under
// its old ID. A decommissioned cache node keeps a record that marks it as removed, so it cannot.
//
// # Invariants
//
//   - The scheduler and the reconciler act only on a result computed after a read barrier. The
//     barrier confirms that this node still leads, and that it has applied the decisions of earlier
//     leaders.
//   - All durable state is in the meta group. A leader change loses only the times at which nodes
//     were last seen, which can delay the replacement of a dead node but never hasten it.
//   - A drain or decommission is rejected if too few active servers would remain for each shard's
//     replicas, because it could never finish. These requests are serialized, since two that are
//     each valid alone may not be valid together.
//   - A server is removed only when every shard's leader has reported that it has no replica there.
//     Removal is final, and a follower may not know the latest configuration.
//
// We rejected making the shard map authoritative for replicas. Each move would then have to commit
// in two Raft groups at once. As it is, the map holds only a goal and an observation, and either
// may be stale.
package controller
