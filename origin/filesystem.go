package origin

import (
	"context"
	"errors"
	"strings"
	"time"
)

// A FileSystem is a Driver for a directory. Package dirstore has the implementation.
type FileSystem interface {
	Driver
	// These three configure the driver, before its first request. See the methods of Store and Origin with
	// similar names.
	Unconfine()
	KeepPrivate()
	UseWithoutCluster()

	// RealPath returns the absolute path of the directory, without symbolic links.
	RealPath(context.Context) (string, error)
	// These two are documented at Origin.
	CheckLinks(ctx context.Context, key string, kind ChangeKind) error
	HasPathConflict(ctx context.Context, key string, pending PendingChanges) bool
}

var (
	// ErrNoDir is a case of ErrMisconfigured in which the directory of an origin does not exist.
	ErrNoDir = errors.New("is not a directory; check its spelling, and create or mount it on every node")
	// ErrEmptyDir is the case in which that directory is empty, as a mount point is without its file system.
	ErrEmptyDir = errors.New("is empty; mount it on every node, or add files to it")
)

// IsHierarchical reports whether the origin at a canonical URL is in a file system. Unlike a bucket, that
// cannot have both of the keys a and a/b, which is called a path conflict.
func IsHierarchical(url string) bool { return strings.HasPrefix(url, "file://") }

// Unconfined returns a store whose directories also follow links that leave the origin, for reading only.
// An origin in it may itself be behind links. It is for a node that only its own user can reach.
func (s Store) Unconfined() Store {
	s.unconfined = strings.HasPrefix(s.URL, "file://")
	open := s.Open
	s.Open = func(path string) (Driver, error) {
		driver, err := open(path)
		if d, ok := driver.(FileSystem); ok {
			d.Unconfine()
		}
		return driver, err
	}
	return s
}

// IsUnconfined reports whether reads of the origin at a canonical URL follow links that leave it.
func IsUnconfined(stores []Store, url string) bool {
	s, _ := storeOf(stores, url)
	return s.unconfined
}

// KeepPrivate denies other users access to the files and directories that the origin creates, whatever
// the umask. It has no effect in a bucket. Call it before any other method.
func (o *Origin) KeepPrivate() {
	if d, isDir := o.driver.(FileSystem); isDir {
		d.KeepPrivate()
	}
}

// A ChangeKind says what a change does to its key.
type ChangeKind uint8

const (
	PutChange    ChangeKind = iota // creates or replaces the object
	DeleteChange                   // removes the object
)

// checkTimeout limits how long a file system that hangs can delay CheckLinks or HasPathConflict.
const checkTimeout = time.Second

// CheckLinks returns [ErrInvalidKey] if a symbolic link forbids a change of key: a delete below a
// link to a directory, or any change below one that is absolute or leads outside. It lets a
// cluster refuse a change that it could never upload.
//
// Changes are accepted during an outage, so CheckLinks returns nil if the file system does not answer.
// Only the check of the change itself protects the link's target.
func (o *Origin) CheckLinks(ctx context.Context, key string, kind ChangeKind) error {
	d, isDir := o.driver.(FileSystem)
	if !isDir || o.monitor.inOutage() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return d.CheckLinks(ctx, key, kind)
}

// PendingChanges describes the changes that an origin has yet to receive. A change must count as pending
// until after the origin has it.
type PendingChanges interface {
	// Deletes reports whether the last pending change of a key is a delete.
	Deletes(key string) bool
	// HasChangesUnder reports whether a change is pending under a directory, which ends in a slash.
	HasChangesUnder(dir string) bool
}

// HasPathConflict reports whether a file has the name of one of key's directories, or a directory has the
// name of key, and the pending changes will not remove it. Like [Origin.CheckLinks], it finds nothing if the
// file system does not answer.
//
// It asks about the pending changes of a name before it looks at the file system. In the opposite order, it
// would miss a delete that completes in between.
func (o *Origin) HasPathConflict(ctx context.Context, key string, pending PendingChanges) bool {
	d, isDir := o.driver.(FileSystem)
	if !isDir || o.monitor.inOutage() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return d.HasPathConflict(ctx, key, pending)
}
