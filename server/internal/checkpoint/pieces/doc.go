// Package pieces decides where the large values of writable namespaces are stored, and replaces the
// copies that are lost.
//
// A checkpoint is too large to pass through a Raft log, and needs the cluster's protection only
// until it has been uploaded. Its bytes are therefore stored as plain files on two nodes, much like
// HDFS blocks. A blob is the chunks of one write. A piece is a run of up to 64 consecutive chunks
// of one blob. A copy of a piece is a file on one node, its holder (see package holder). Only the
// piece's record, which lists its copies and says which are synced, goes through Raft, in the shard
// of its blob (see package fsm). Manifests name blobs and not nodes, so moving a copy changes only
// that record.
//
// # Components
//
// Each node has these components, which act for the shards that the node leads:
//
//   - The [Directory] answers questions: where a piece is, whether it can be read (its
//     [Condition]), and whether a reported copy is still needed. Other nodes reach it through a
//     [Client].
//   - The [Manager] changes pieces. It opens and seals them for writers (write.go), chooses holders
//     (placement.go), and repairs them (repair.go, ensure.go).
//   - A [Monitor] for each namespace translates unavailable pieces into the values that they
//     affect, for the uploader in package writeback.
//
// # Writing a piece
//
//  1. [Manager.Open] chooses two holders (place), commits the piece's record (commitOpen), and has
//     both holders create their files.
//  2. The writer sends its chunks to the first holder, which forwards them to the second. The
//     leader takes no part in that.
//  3. [Manager.Seal] commits the piece's size and checksum, after which its contents never change.
//  4. ensure asks the holders to sync their copies, and commits their answers (confirmCopies). If
//     too few copies are synced, other nodes pull the piece (addCopies). Only then are unneeded
//     copies dropped (dropCopies), and the writer is answered.
//
// A piece thus takes three log entries, which concurrent writers share (leader.commit). By default,
// two synced copies suffice to commit a value. A piece gets a third if its upload is overdue.
//
// # Repair
//
// The leader polls the holders every second (Manager.poll). A holder answers with a generation
// number that changes when it restarts or finds damage. After such a change, and otherwise every
// minute, the leader asks the holder about each of its copies (Manager.audit), so holders need no
// reliable way to report faults. repairShard calls the same ensure for every piece whose holder has
// lost its copy, is being drained, is about to stop, or has been unreachable for
// peerhealth.DeadAfter.
//
// What ensure does depends on the piece's fsm.Use. Dirty pieces are repaired first, then those of
// unfinished writes, then those that a reader holds. Any other piece is only cache. It gives up
// such copies and gets no new ones, unless a write comes to share it ([Directory.CheckCopies]). The
// same classification (status.go) tells health checks and drains which nodes hold what, and a
// node that is shutting down whether it may stop ([Directory.Dependence]). A holder that outlasts
// the servers relies on their last notice instead (notices.go).
//
// Each node also reports its files, like an HDFS block report, and deletes those that are in no
// record (Directory.report). If a record expects a reported copy on a node that is gone, ensure
// confirms the copy where it is now. That is how a node that rejoins under a new ID keeps its
// copies.
//
// For example, suppose that a piece has the holders A and B, and B crashes while it is written. The
// writer seals the piece after the last chunk that both had received, and names B as failed. ensure
// confirms A's copy, commits a new copy on C, has C pull it from A, marks it as synced, and drops
// B's copy. When B restarts and reports its file, the leader tells B to delete it.
//
// # Lost pieces
//
// A piece is unavailable if no reachable node has a synced copy. That is derived from the records
// and the polls and never stored, so it ends when a holder returns. The Monitor counts the piece as
// lost if no member has a copy, or after peerhealth.DeadAfter, which a new leader counts again. If
// the origin has the affected value, the Monitor evicts it, so that readers go to the origin.
// Otherwise it lists the value in its [Report], and the uploader holds back its dependents.
//
// A holder whose drive hangs, or returns an error that is no evidence of damage, cannot say whether
// it still has a copy. The record then calls the copy stalled instead of synced. Repair replaces it
// if it can, but the piece does not count as lost for as long as that holder answers.
//
// # Invariants
//
// Package fsm enforces the invariants that concern only the records.
//
//  1. A copy is committed to its piece's record before its holder is told of it, and copy IDs are
//     never reused. A file that is in no record is therefore garbage for good.
//  2. Only a holder's answer marks a copy as synced. A writer's claim never does, because a faulty
//     client could otherwise make the cluster acknowledge data that no node has.
//  3. The copies of a piece are on different hosts, unless no node on another host can take one,
//     because the nodes of a host fail together.
//  4. A copy that may have data of a queued change is dropped only when the required number of
//     others are synced on reachable nodes. Until then, it may be needed to save an acknowledged
//     write.
//  5. A node is told to delete a file only if a linearizable read, begun after the node saw the
//     file, finds no such copy. A deposed leader might not know of a new copy.
//
// # Rejected alternatives
//
// Replicating the chunks through Raft sends each over the network 3.5 times, cannot use RDMA, and
// needs a quorum in every shard. Acknowledging from the holders' memory would save one sync, but a
// power failure would lose acknowledged writes. Pieces are never rebalanced, because the
// namespace's dirty limit bounds them and they live about as long as a checkpoint.
package pieces
