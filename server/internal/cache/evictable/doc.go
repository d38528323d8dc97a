// Package evictable keeps the values of namespaces that evict.
//
// Such a value can be computed again, so only its record goes through Raft. A small value is in that record. The
// chunks of a large one are each in the memory and disk tier of one node, their owner, and the record is a manifest
// with a receipt for each: the owner's ID, and a nonce that the owner has chosen.
//
// # A put
//
//  1. The client passes each chunk to the best node that it can reach. [Service.PutChunks] stores it and returns
//     the receipt. The value is now uncommitted (uncommitted.go).
//  2. The client puts the manifest, with any condition, like a small value.
//  3. If the namespace is now above its limit, [Service.NoteWrite] has the namespace's evictor remove other values
//     before the put is acknowledged (report.go, evictor.go, policy.go).
//  4. The leaders tell the owners to release the chunks of the replaced and removed values (release.go).
//
// # A get
//
// The client reads the record, and then the chunks like any cached ones, except that the receipts name the owners.
// A node that is asked for a chunk and cannot get it calls [Service.ConfirmLoss]. The key's leader then asks the
// owner, and removes the record if the owner lacks the chunk or is dead (loss.go). Only after that does the client
// hear that the value is gone. It reads the record again, and finds none or a newer one.
//
// Suppose that an owner is cut off. Gets of its values wait or time out. After peerhealth.DeadAfter they miss, and
// the job puts the values again, on other nodes. The owner then returns with its old chunks, but no record names
// them, so nobody asks for them.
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
//     chunks it had yet to release. That costs hits, or space until the tiers evict those chunks.
package evictable
