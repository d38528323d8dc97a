// Package mount presents a namespace as a Linux file system, using FUSE and the SDK's public API.
//
// Its parts, from the cluster to the kernel:
//
//   - A tree interprets keys as files and directories. It holds no state.
//   - An inodeTable holds the names that the kernel knows. Each version of a file has its own inode,
//     so the kernel's page cache cannot mix versions.
//   - A file is an open inode. Its draft holds the changes that are not committed yet: sequential
//     writes stream to the cluster, and others wait in a stagingFile.
//   - A handle is one call to open. It decides which call to close commits the draft.
//   - A fileSystem answers the kernel's requests, and a [Mount] attaches it to a directory.
//
// Locks are acquired in the order fileSystem.renaming, handle.mu, file.mu, and then those of the
// tables, which are never held across a request to the cluster.
//
// docs/guides/semantics.md states the behavior that programs see.
package mount
