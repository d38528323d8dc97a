// Package evictable keeps the values of namespaces that evict.
//
// Such a value can be computed again, so only its record goes through Raft. A small value is in that record. The
// chunks of a large value are in the memory and disk tier of one node, their owner, and the record is a manifest
// with a receipt for each chunk: the owner's ID, and a nonce that the owner has chosen. A value of more than
// layout.OwnerChunks chunks has an owner for each group of that many.
//
// A node can be an owner, a shard's leader and a namespace's evictor, and each node reports to the evictors (roles.go).
//
// # A put
//
//  1. The client passes the chunks to the best node that takes them. [Service.PutChunks] stores them and returns
//     the receipts. The value is now uncommitted (uncommitted.go). If all hosts put, the best node is the writer's
//     own (share.go).
//  2. The client puts the manifest, with any condition, like a small value.
//  3. If the namespace is now above its limit, [Service.NoteWrite] asks the namespace's evictor to
//     remove other values (report.go, evictor.go, package policy). The put waits for the
//     eviction, but for at most maxEvictionWait. After that time the put is acknowledged even if
//     the namespace is still above its limit.
//  4. The leaders tell the owners to release the chunks of the replaced and removed values (release.go).
//
// A node refuses a value that it could not keep, and the client goes on to the next node. Each owner also removes
// the chunks that no record names, which crashes and absences leave behind (reconcile.go).
//
// # A get
//
// The client reads the record, and then the chunks like any cached ones, except that the receipts name the owners.
// A client that cannot get a chunk calls [Service.ReportMissing] on the key's leader. The leader asks the owner, and
// removes the record if the owner lacks the chunk, has stopped or is silent (loss.go). Only after that does the
// client hear that the value is gone. It reads the record again, and finds none or a newer one. The leader keeps
// that newer value for a minute, so that a slow get ends even if the key is replaced all the time (reread.go).
//
// Suppose that an owner is cut off. The first get of one of its values misses after about three seconds, and later
// gets miss at once. The job puts those values again, on other nodes. The records of the values that nobody requests
// stay (owners.go), so the owner serves those values again when it returns. It also has the old chunks of the
// requested values, but no record names them, so nobody asks for them.
//
// # Room
//
// A node's memory and drives hold the same chunks. Its capacity for a namespace is therefore the
// larger of two amounts: the namespace's fair share of the working drives, and the memory that the
// namespace has or can still get. The evictor keeps a namespace within its quota, within fifteen
// sixteenths of the nodes' total capacity, and within the servers' room for records. In effect,
// a node keeps up to seven eighths of its share.
//
// A node reserves room for a whole value when the first chunk arrives. If there is none, the node
// refuses the value instead of dropping another, and the evictor frees room for that size on each
// node. A value above 64 MiB, or a stream of unknown size, gets its room chunk by chunk, and
// continues on another owner if necessary. A node drops values by itself only if its memory is
// fuller than it had estimated, or if others take space faster than the evictor frees it.
//
// When a record is removed, the owner releases its chunks within two seconds, unless a get has started
// over with the value. Chunks that were never committed are released when their writer aborts, or has not renewed
// them for a minute.
//
// # Invariants
//
//  1. The record alone says which value a key has. An eviction or a loss is a delete of one version in the key's
//     Raft log, so a key is a linearizable register that may be deleted at any time.
//  2. A chunk's name is a hash of its namespace, key, writer, position, size and receipt. Each put gets a new nonce,
//     so no name is stored twice. A reader derives the name from the record, and the checksums of both tiers cover
//     the name, so it gets the bytes for which the receipt was issued, or none.
//  3. Chunks never move, so a change of the members loses none.
//  4. Everything but the records is advisory. A node that restarts forgets which values were in use, and which
//     chunks it had yet to release. That costs hits, or space until their owners next reconcile.
//
// # Rejected alternatives
//
// If the nodes reported missing chunks instead of the client, each shard would get many reports for
// one batch. Block reports, as in HDFS, would make an owner read its drives, because their index
// has no keys. Releases in the Raft log would grow without bound for an absent owner. Without any
// releases, a replaced value would keep its room for hours.
//
// Checksums cannot take the place of nonces, because a writer can forge XXH3, and SHA-256 costs
// more than the transfer. If a leader waited until an owner is known to be dead, readers would
// stall for 30 seconds to save values that take less time to compute.
package evictable
