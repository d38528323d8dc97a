package origin

import (
	"context"
	"os"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/base/dirset"
)

// IsHierarchical reports whether the origin at a canonical URL is in a file system. Unlike a bucket, that
// cannot have both of the keys a and a/b, which is called a path conflict.
func IsHierarchical(url string) bool { return strings.HasPrefix(url, "file://") }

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
	d, isDir := o.driver.(*dirDriver)
	if !isDir || o.monitor.inOutage() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	conflict, _ := inRoot(ctx, d, func(root *os.Root) (bool, error) {
		for _, dir := range dirset.Ancestors(key)[1:] {
			if info, err := root.Stat(dir); err != nil || !info.IsDir() {
				return fileRemains(root, strings.TrimSuffix(dir, "/"), pending), nil
			}
		}
		return !IsMarker(key) && dirRemains(root, key, pending), nil
	})
	return conflict
}

// fileRemains reports whether name is something other than a directory, and is not about to be deleted.
func fileRemains(root *os.Root, name string, pending PendingChanges) bool {
	if pending.Deletes(name) {
		return false
	}
	info, err := root.Lstat(name)
	return err == nil && !info.IsDir()
}

// dirRemains reports whether name is a directory that will not disappear with its last object or marker.
func dirRemains(root *os.Root, name string, pending PendingChanges) bool {
	marker := name + "/"
	changing := pending.HasChangesUnder(marker)
	if info, err := root.Lstat(name); err != nil || !info.IsDir() {
		return false
	}
	if !changing || (!pending.Deletes(marker) && isMarked(root, name)) {
		return true
	}
	dir, err := openFile(root, marker+".")
	if err != nil {
		return false
	}
	defer dir.Close()
	children, _ := dir.Readdirnames(0) // the directory may have been removed by now
	return slices.ContainsFunc(children, func(child string) bool {
		return fileRemains(root, marker+child, pending) || dirRemains(root, marker+child, pending)
	})
}
