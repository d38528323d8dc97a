package filesystem

import (
	"log/slog"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Config configures an [FS]. All fields are required unless they say otherwise.
type Config struct {
	// Client selects the namespace. If Client is a view of a revision, the files never change, and
	// the kernel may cache them indefinitely.
	Client *core.Client
	// Prefix selects the keys to show. It is empty or ends in a slash.
	Prefix string
	// ReadOnly forbids writes. It is implied if the namespace or the token does not allow them.
	ReadOnly bool
	// Direct means that Client has no cluster, and writes straight to the bucket.
	Direct bool
	// LocalLocks makes file locks exclude only the programs that use this mount.
	LocalLocks bool

	// MaxAge is how long programs may miss a change that was made elsewhere. Client must keep to its part of
	// that time; see [AgeShares]. Package mount supplies a default for zero.
	MaxAge time.Duration
	// Timeout bounds each request to the cluster. With mount.NoTimeout, calls wait through outages.
	Timeout time.Duration
	// MaxInodes is the number of files and directories above which the kernel is asked to forget
	// some.
	MaxInodes int

	// SpoolDir is a local directory that holds up to SpoolBytes of writes that are not sequential,
	// until their files are committed. It also holds the removed files that are still open,
	// which do not count toward SpoolBytes.
	SpoolDir   string
	SpoolBytes int64

	// FileMode holds the permission bits of all regular files. The bits of directories are derived
	// from it. Zero means 0644.
	FileMode uint32
	// UID and GID own all files.
	UID, GID uint32
	// AnyOwner gives every user with access the rights of the owner. Unless the mount is read-only,
	// all files appear to belong to the user other than root who made the latest request.
	AnyOwner bool

	Logger *slog.Logger
}

// A Kernel invalidates the kernel's caches of a mount. [fuseconn.Conn] implements the interface and
// documents its methods.
type Kernel interface {
	EntryNotify(parent uint64, name string) fuse.Status
	CanExpireEntries() bool
	ExpireEntry(parent uint64, name string) fuse.Status
	InodeNotify(id uint64, off, length int64) fuse.Status
	PruneNotify(ids []uint64) fuse.Status
}
