// Package fsm implements the replicated state machines that Raft drives. [StateMachine] holds what
// all groups share: the apply lock, the applied index and pending snapshots. An [Applier]
// interprets a group's commands. [Shard] is the Applier for key-value data.
//
// A replica keeps its state in two places. The engine is the store on disk. The arena is memory
// that clients read directly, with RDMA or through shared memory, in a "one-sided" read that runs
// no code on the server. Such a client checks the replica's control record, a block of the arena
// that states the replica's term and applied index.
//
// Besides keys and values, the engine stores auxiliary records, which clients do not see. The
// constants whose names begin with "aux" list their kinds.
//
// # Apply order
//
// A batch of entries is applied in this order:
//
//  1. Each command is evaluated and its effect is published in the arena, where one-sided readers
//     see it. The effect depends only on the log: time and namespace settings are in the entry.
//  2. The control record's applied index and [StateMachine.MaxVisibleIndex] advance.
//  3. The engine commits the keys, the auxiliary records and the applied index atomically.
//  4. [StateMachine.AppliedIndex] advances and the results are returned to the proposers.
//
// Anything that a gRPC response can reveal is therefore already in the arena, which keeps the two
// read paths linearizable with each other. A write never fails because the arena is full: the key
// becomes non-resident and is served from the engine until [Shard.Readmit] brings it back.
//
// Replicas never consult their own clocks. Only log entries remove expired keys, blobs and
// leases, so all replicas remove them at the same index.
//
// # Protocols
//
// Each protocol has an overview at the top of the file that implements it. Later ones in this list
// build on earlier ones, and use the terms that those define.
//
//   - writers.go: write deduplication, which applies a retried write only once.
//   - batch.go: batches and prefix deletes, whose writes share a log entry.
//   - blobs.go: large values, which are written as blobs, shared by reference and collected by
//     package sweeper. references.go and multipart.go add details.
//   - evictable.go: the records of namespaces that evict.
//   - writeback.go: the upload queue, which holds the changes that a bucket has yet to get. It
//     also defines stubs, tombstones and the watermark.
//   - rollback.go: discarding lost changes, and refusing the clients that wrote beside them.
//   - logs.go: the part of a queued log that the origin already has.
//   - losses.go: the record of the discarded keys.
//   - merge.go: logs (files that are appended to), and the merging of queued changes.
//   - servercopy.go: copying and renaming a value that only the bucket has.
//   - pieces.go: pieces and their copies, the files that hold the chunks of queued values.
//   - locks.go: locks, with their leases and fencing.
//   - reservations.go: the exclusive creation of files, under the same leases.
//   - watch.go: notifying the long polls that wait for a key or a lock.
package fsm
