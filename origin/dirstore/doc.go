// Package dirstore is the driver for origins that are directories, on a local or a network file system.
//
// An origin whose directory is empty is an error, because a file system that is not mounted looks
// the same. File system calls cannot be canceled, so they run on a bounded number of threads, and a
// call that hangs is abandoned (dir.go). User metadata is kept in an extended attribute, because a
// second file could not be replaced atomically (metadata.go). Writers without a cluster take turns
// by locking a hidden file (lock.go).
//
// A node can read more files than its clients may, so it restricts the symbolic links inside an
// origin (links.go) and above it (open.go). A node that serves a single user follows more links. It
// tells its clients so, so that a mount does not share the origin with other users.
//
// Identifying a granted directory by its inode was rejected, because inodes differ between FUSE
// mounts. So was refusing hard links, which deduplicated datasets use. Only acting as each tenant's
// Unix user would protect completely, and a token has no such user.
//
// This package is not public: it may change in any release.
package dirstore
