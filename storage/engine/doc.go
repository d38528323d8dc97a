// Package engine keeps a node's durable data in two Pebble stores and a value log:
//
//	Dir/FORMAT    format version
//	Dir/log/      Raft entries and hard states of all groups
//	Dir/state/    applied key-value pairs; the Raft log is their write-ahead log
//	Dir/values/   the data of large entries and values, shared by both stores
//	Dir/incoming/  snapshots being received
//
// The caller must follow these rules:
//
//  1. Truncate a log only up to Group.DurableApplied.
//  2. At startup, raise the hard state's commit index to Meta.Applied if it is lower.
//  3. At startup, if Meta.Applied exceeds LogState.Last, finish the interrupted snapshot
//     installation with LogBatch.Reset.
//  4. After Config.OnFatal, close and reopen the engine. Synced writes are preserved.
//  5. Call Engine.Collect periodically, or the value log never shrinks.
//  6. At startup, migrate the stored data if Engine.Format is not the newest.
//
// DESIGN.md describes the key layout and crash recovery.
//
// This package is not public: it may change in any release.
package engine
