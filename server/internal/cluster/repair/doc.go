// Package repair takes a damaged node out of service and rebuilds it from its peers.
//
// A node is damaged if it may have lost something that it acknowledged: a checksum fails, a file is
// missing, or its data directory was restored from an older snapshot ([IsDamage]). Raft is unsafe
// if such a node continues as before, because it could vote twice in a term, or help to elect a
// leader that lacks a committed entry. A failed checksum alone does not make a node forget a vote,
// so a running node that finds one keeps voting for as long as a quorum needs it, and then stops
// (see package integrity). This package handles what follows, in the same way for every kind of
// damage.
//
// # Steps
//
//  1. The node durably records the damage, its identity and the addresses of the other servers
//     ([Mark]), and then restarts. It moves no files yet, because the storage engine may be open.
//  2. On its next start, it moves its files into a subdirectory, the quarantine
//     (datadir.Dir.MoveToQuarantine). Its data directory is now empty.
//  3. It joins the cluster as a new member, and names its previous identity
//     (membership.Manager.Join). The cluster decommissions that identity.
//  4. The scheduler recreates the old member's replicas as it would for any dead node, and then
//     marks that member as removed (see package controller).
//  5. The [Cleaner] deletes the quarantined files.
//
// A crash at any point is harmless. The record of step 1 stays until step 2 is complete, and a
// repeated join gets the same ID.
//
// For example, node 3 of three finds a corrupt block, restarts and joins as node 4. Suppose that
// node 2 now loses its disk before the rebuild is done. The shards that have not moved yet have no
// quorum, so node 3 is never marked as removed and its quarantined files stay. A write that only
// nodes 2 and 3 had acknowledged is still in those files, where the command kvd recover looks for
// it.
//
// # Invariants
//
//   - A damaged node never returns under its old ID. With a new ID, whatever votes and entries it
//     has forgotten no longer count.
//   - A node is marked only if the cluster keeps at least three replicas, or if it is a cache node,
//     which has none. Otherwise there is no quorum to rebuild it from, and its files stay in place.
//   - A node with quarantined data never creates a cluster, because an empty cluster would hide the
//     loss.
//   - A server's quarantined data is deleted only after every shard has shown that it has a quorum
//     without that data, which may otherwise be the last record of a write. Normally the proof is
//     the removal of the old member. If the rebuild needs the disk space, it suffices that every
//     shard has a leader, because a leader has all committed entries.
//   - Recovery from the loss of a quorum is manual. It can lose writes, and only an operator knows
//     that the missing nodes will not return.
//
// # Alternatives
//
// The whole node is replaced because all its replicas share one log store and one state store, so
// damage can rarely be confined to a shard. Repairing single entries, as in "Protocol-Aware
// Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018), would transfer less data and
// tolerate damage on several nodes at once, but would need changes to Raft.
//
// Reconsider that choice if servers come to hold so much data that a second one is likely to be
// damaged during a rebuild.
//
// Distrusting a node's log after every crash was rejected too, because two nodes could then not
// resume without the third.
package repair
