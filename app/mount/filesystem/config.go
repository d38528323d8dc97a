package filesystem

import (
	"log/slog"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/app/mount/control"
	"github.com/kvd-io/kvd/client"
)

// Config configures an [FS]. All fields are required unless they say otherwise.
type Config struct {
	// Client selects the namespace. If it is a view of a revision, the mount never changes, and the
	// kernel caches all of it.
	Client *client.Client
	// Prefix selects the keys to show. It is empty or ends in a slash.
	Prefix string
	// ReadOnly forbids writes. It is implied if the namespace or the token does not allow them.
	ReadOnly bool
	// WriteThrough makes each change return only once the origin has it, and fail if the origin
	// refuses it. No other mount or program may write to the namespace, because refused changes are
	// discarded.
	WriteThrough bool
	// Control, if set, tells kvctl how to reach a node that only this mount uses.
	Control *control.Address

	// TTL is how long the kernel may answer stat without asking. Opening a file always asks. The
	// default is [DefaultTTL].
	TTL time.Duration
	// Timeout bounds each request to the cluster. Pass [NoTimeout] to wait through outages.
	Timeout time.Duration
	// MaxInodes is the number of files and directories above which the kernel is asked to forget
	// some.
	MaxInodes int

	// SpoolDir holds up to SpoolBytes of writes that are not sequential.
	SpoolDir   string
	SpoolBytes int64

	// UID and GID own all files.
	UID, GID uint32
	// AnyOwner gives every user with access the rights of the owner. Unless the mount is read-only,
	// all files appear to belong to the user who made the latest request.
	AnyOwner bool

	Logger *slog.Logger
}

// A Kernel invalidates the kernel's caches of a mount. [fuseconn.Conn] implements the interface and
// documents its methods.
type Kernel interface {
	EntryNotify(parent uint64, name string) fuse.Status
	InodeNotify(id uint64, off, length int64) fuse.Status
	PruneNotify(ids []uint64) fuse.Status
}
