// Package fsm implements the replicated state machines that Raft drives. [StateMachine] holds what
// all groups share: the apply lock, the applied index and pending snapshots. An [Applier] interprets
// a group's commands; [Shard] is the one for key-value data.
//
// # Apply order
//
// A batch of entries is applied in this order:
//
//  1. Each command is evaluated and its effect is published in the arena, where one-sided readers
//     see it. The effect depends only on the log: time and namespace settings are in the entry.
//  2. The control record's applied index and [StateMachine.MaxVisibleIndex] advance.
//  3. The engine commits data, writers, expiry index and applied index atomically.
//  4. [StateMachine.AppliedIndex] advances and the results are returned to the proposers.
//
// Anything that a gRPC response can reveal is therefore already in the arena, which keeps the two
// read paths linearizable with each other. A write never fails because the arena is full: the key
// becomes non-resident and is served from the engine until [Shard.Readmit] brings it back.
//
// # Deduplication and expiry
//
// A write may carry a writer ID and a sequence number. The ID is the index of the entry that opened
// the writer, so it is unique within the shard. Results are replicated state, retained until the
// client acknowledges them, so a retry returns the original result on any leader.
//
// Only log entries remove expired keys and idle writers; replicas never consult their own clocks.
//
// # Large values
//
// A large value is uploaded in chunks, and an UploadRecord tracks the upload. The upload is open
// until its manifest is stored under the key, and live while the key holds that manifest. After a
// further grace period the UploadRecord is deleted, which lets package sweeper delete the chunks.
//
// The chunks of a written key are not in the log, which has only a record of each piece. See pieces.go.
//
// # Write-back
//
// The entry that changes a key of a namespace with an origin also adds the change to an upload queue.
// See writeback.go.
//
// # Locks
//
// Clients hold advisory locks under leases. The entry of a put or delete checks that its client has
// not lost them. See locks.go.
package fsm
