// Package mount presents a namespace as a Linux file system, using FUSE and the SDK's public API.
//
// Its parts, from the cluster to the kernel:
//
//   - A tree interprets keys as files and directories. It holds no state.
//   - An inodeTable holds the names that the kernel knows. Each version of a file has its own inode,
//     so the kernel's page cache cannot mix versions.
//   - A file is an open inode. Its draft holds the changes that are not committed yet: sequential
//     writes stream to the cluster, and others wait in a spoolFile.
//     What is appended to a log waits in its tail instead, and is committed every few seconds.
//   - A handle is one call to open. It decides which call to close commits the draft.
//   - A lockTable holds the programs' file locks, and the cluster's locks that cover them.
//   - A fileSystem answers the kernel's requests, and a [Mount] attaches it to a directory.
//
// A mount outlives the process that serves it:
//
//   - A [Supervisor], in a process of its own, keeps /dev/fuse and the state file open, and starts one
//     serving process after another.
//   - The state file is shared memory with the unanswered requests and a record of each inode.
//   - A [Session] is a serving process's turn. Its conn reads requests into the state file, and answers
//     for callers that were killed. Everything else may therefore wait for as long as it takes.
//
// Mutexes are acquired in the order fileSystem.renaming, handle.mu, file.moving, file.mu,
// lockTable.turn, and then those of the tables, which are never held across a request to the cluster.
//
// docs/guides/semantics.md states the behavior that programs see.
package mount
