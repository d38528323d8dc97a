// Package pieces decides where the large values of writable cache namespaces are stored, and keeps
// them there. A piece is a run of consecutive chunks of one upload. A copy of it is a file on one node,
// its holder. Only a record of each piece goes through Raft, in the shard of its upload.
//
// The [Manager] acts on that shard's leader. It opens and seals pieces for writers (write.go), chooses
// holders (placement.go), and finds the pieces that need work (repair.go). One function, ensure, completes
// a sealed piece, replaces lost copies and empties draining nodes. Other nodes reach the records through
// a [Client]. See docs/adr/0049-pieces.md.
//
// # Invariants
//
// Package fsm enforces those that concern only the records.
//
//  1. A copy is committed to its piece's record before its holder is told of it. Copy IDs are never reused.
//  2. Only a holder's answer marks a copy as synced. A writer's word never does.
//  3. The copies of a piece are on different hosts, unless no node on another host can take one.
//  4. A copy that may have data of a queued change is dropped only when the required number of others are
//     synced on nodes that answer.
//  5. A node is told that a file is garbage only if a linearizable read, begun after the node saw the
//     file, finds no such copy.
package pieces
