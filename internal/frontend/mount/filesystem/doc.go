// Package filesystem implements the files, directories and locks of a mount with the client's
// public API. An [FS] answers the requests that package fuseconn delivers. docs/reference/semantics.md
// states the behavior that programs see.
//
// A revision is a fixed version of a dataset. A log is a file that is open for appending.
//
// # Structure
//
// From the cluster to the kernel, the parts are:
//
//   - A tree interprets keys as files, directories and symbolic links.
//   - An inodeTable holds the inodes that the kernel knows, and copies them to the state file.
//   - A file is an open inode. Its uncommitted changes are in a writeBuffer or, if they are only
//     appends, in an appendBuffer.
//   - A handle is the result of one call to open.
//   - A lockTable holds the programs' file locks, and the cluster's locks that cover them.
//
// Seven protocols have an overview at the top of their file: committing and discarding changes in
// handle.go, logs in log.go, direct I/O in directio.go, file locks in locks.go, removing an open file in
// removed.go, the kernel's retry of an open in retry.go, and restoring inodes and handles after a restart
// in restore.go.
//
// Mutexes are acquired in the order FS.names, FS.renames, file.versionMu, file.mu,
// lockTable.updateSem, and then those of the tables, which are never held across a request to the cluster.
//
// # Versions and inodes
//
// Each version of a file has its own inode, so the kernel's page cache cannot mix two versions, and
// an open file keeps reading the version that was opened. A version is identified by its tag, which
// is a hash of its ETag. An open that finds a newer version fails with ESTALE, on which the kernel
// looks the name up again and opens the new inode. An inode moves to another version in only three
// cases: for a change through this mount, as POSIX requires; for another host's append; and when a
// program acquires the file's lock.
//
// The package uses go-fuse's raw API, because go-fuse's own inode tree has no size limit and
// assumes that a name keeps its inode.
//
// A mount of a revision lets the kernel open files without a request. Any other mount needs the
// open and release requests to know which version each open file is reading.
//
// # Directories and attributes
//
// An empty directory is stored as a marker key. The mount removes its marker once the directory has
// entries, so that a dataset written through a mount has the same keys as one that was uploaded. A
// directory's modification time is derived from a bounded number of its keys. A stored time would
// cost a write for each new file, and buckets that other tools fill would have none. Modes and
// owners are not stored, because listings carry no metadata and each name would cost a request.
//
// A mount of a writable namespace does not let the kernel cache that a name is missing, because the
// processes of a job often look for a file just before one of them writes it.
//
// # Without a cluster
//
// Hosts without a cluster share only the origin. The client of a direct mount (Config.Direct) sends
// each change, lookup and listing there, so a job's own barriers order the changes of its hosts.
//
// The client does not repeat a conditional write whose outcome is unknown, but the mount does
// repeat an exclusive create, again on the condition that the file is absent.
//
// If another host appends to a log of 16 MiB or more, this host's writers can still append, but its
// readers must open the log again, and mmap fails.
//
// Locks are leases in the bucket, which have these costs and limits:
//
//   - The client keeps a lease for half a second after the unlock, so a program that locks again at
//     once, as SQLite does, needs no request. A host that keeps doing so lets a waiting host in
//     within about four seconds.
//   - A mount takes one new lease at a time. Before Linux 6.5, each new lease also costs a request
//     for every name that was looked up within the maximum age.
//   - Changes wait once a lease has not been renewed for 12 seconds.
//   - A shared lock does without a lease only if the mount may not write to the directory, or if
//     nobody can get an exclusive lock. If its lease is refused for another reason, as in a full
//     bucket, it fails with EIO.
//   - In a bucket without conditions, the next open of a refused lock file fails too, so that old
//     versions of Python's filelock do not retry forever (lockrefusals.go).
package filesystem
