// Package membership establishes a node's identity and tracks the other nodes of its cluster.
//
// Raft assumes that each member is one process that never forgets a vote or an acknowledged entry.
// Operators break that assumption: disks get wiped, data directories get copied or restored from
// snapshots, and addresses get reused. This package lets every node run the same command on every
// start, and still keeps such a node from voting under an identity that it is not entitled to.
//
// A node is either a server, which runs Raft replicas, or a cache node, which runs none. The
// registry is the list of all nodes, stored by the meta group (see package meta). The seeds are the
// nodes that --join names. Three numbers identify a node:
//
//   - The node ID is assigned by the cluster, and never given to another data directory.
//   - The incarnation is random and belongs to one data directory.
//   - The boot ID is random and belongs to one process.
//
// An address identifies nothing, so a peer's message counts only if its cluster ID, node ID and
// incarnation match the registry (CheckPeer, IsMember).
//
// A boot is one run of a node's process. A cluster's spec is its ID, founding members and settings.
//
// # Joining
//
//  1. A node with an empty directory stores a new incarnation and sends it to the seeds
//     (Manager.Join).
//  2. A seed forwards the request to the meta group's leader (Registrar.Join). The leader checks
//     that the node responds at its address, and assigns the next ID (Registrar.admit). An
//     incarnation that is already registered gets the same ID again, so the node can retry after a
//     crash.
//  3. The node stores the registry and then its identity (completeJoin). It starts to serve once
//     its own replica or mirror of the meta group lists it (AwaitRegistered).
//
// A server that has lost its data has a new incarnation, so it cannot return under its old ID and
// vote twice in one term. It joins as a new member, and the leader decommissions the member whose
// address it has or that it names as its previous identity (decommissionIfReplaced).
//
// The record of a silent cache node is deleted (see package controller). That node may return under
// its old ID (Registrar.Rejoin), which is safe because it has never voted.
//
// # Forming a cluster
//
//  1. A seed that has no cluster answers a join request by describing itself (answerJoin).
//  2. Once a node has such an answer from every seed, it nominates the one with the lowest
//     incarnation as the coordinator (bootstrap). Cache nodes take no part.
//  3. When all have nominated it, the coordinator stores the cluster's spec, which lists the
//     incarnations of the founding nodes (createCluster). That write is the only commit point.
//  4. The other founders receive the spec with their next join request. One that has lost its
//     directory in the meantime is not in the spec, and joins as a new member.
//
// The danger is a second cluster that writes to the same buckets as the first. Three rules prevent
// it:
//
//   - Every seed must respond, not only a majority, because a silent seed may belong to an existing
//     cluster. This assumes that --join names the same nodes everywhere.
//   - The seeds first wait for Config.BootstrapDelay, and for as long as a server of any cluster
//     keeps contacting them (checkNoExistingCluster). All seeds may have lost their disks while
//     other servers still run. Those servers retry their lost peers anyway, so no new message is
//     needed.
//   - A node that was started without --join admits no others, because after losing its disk it
//     would create a new cluster instead of rejoining them.
//
// A server that is partitioned from the seeds during that delay goes unnoticed. Then only the lease
// of package state keeps both clusters from uploading. We rejected a flag that means "create the
// cluster now": it is correct only once, and creates a second cluster when its node loses a disk.
//
// # Duplicate nodes
//
// A process that starts on a copy of a data directory has the original's ID and incarnation. Its
// memory does not reflect the original's votes, so clients that read it over RDMA could get stale
// data.
//
//  1. Every node keeps a stream open to every server, even an idle one (ConnectPeers).
//  2. A node accepts streams from only one boot ID per node ID. It prefers the process that
//     responds at the member's address, and otherwise the first to connect (Manager.admit).
//  3. A starting node asks the servers, and whatever listens at its registered address, whether
//     another process has its identity (Verify). It does not start while one does.
//  4. A running node whose stream is rejected closes its client sessions at once (beginConflict),
//     and stops if the conflict lasts for Config.DuplicateTimeout (StreamEnded).
//
// A duplicate is not detected while it can reach neither the original nor any server.
//
// # Rolled-back nodes
//
// A directory that is restored from a disk snapshot is consistent in itself, so only other nodes
// can know that it has forgotten something. They remember each node's boots and its progress, which
// is the sequence number of its log store: every synced write raises it, and no crash lowers it.
//
//  1. Before it writes to its log, a starting node stores its boot ID and the progress with which
//     its previous boot ended (RecordBoot).
//  2. A peer stores that boot ID before it accepts the node's Raft messages (RecordPeerBoot).
//  3. The messages carry the sender's progress, which the peer saves up to ten times per second
//     (RunProgressSaver).
//  4. A node whose history lacks a boot or progress that a peer has seen is rejected by that peer,
//     and treats its own directory as damaged (checkNotRolledBack). Package repair then rebuilds
//     it.
//
// For example, node 3 is snapshotted at progress 100 of its fifth boot, acknowledges entries up to
// progress 140, and is then restored. Its sixth boot records that the fifth ended at 100. Node 1
// reports that it saw 140, so node 3 stops instead of helping to elect a leader without those
// entries.
//
// A rollback is missed if no reachable peer remembers the lost progress. Saving a peer's progress
// before counting its acknowledgment would narrow that window, but would add a sync to every write.
//
// # The cluster's clock
//
// Keys and tokens expire by wall-clock time, so one clock that jumps ahead could delete data. Each
// stream carries the sender's time once per second, and Manager.Clock shows the median of the
// clocks whenever the local one differs from it by more than clock.MaxSkew. A server compares the
// clocks of all nodes, and a cache node its own and the servers'. We do not stop a node whose clock
// is wrong, as CockroachDB does. That costs a replica, and kvd's consistency does not depend on
// wall clocks.
//
// With a single server there is no majority of clocks, so a cache node refuses a token that has
// expired by either its own clock or the server's.
package membership
